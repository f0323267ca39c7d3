//! Forwards callers' streams to local TCP ports. Only ports listed in `worker.forward` are allowed, and the default is
//! none.

use super::advice::{NOT_CONFIGURABLE, configure_command};
use crate::descriptors::ConnectionDescriptor;
use crate::fence::WorkerName;
use crate::services::provider::loopback;
use longshore_transport::{Stream, splice_connection};
use longshore_wire::worker::Forward;
use longshore_wire::{Code, Failure};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Handles `longshore forward` streams.
pub(super) struct PortForwarder {
    /// Used in error messages.
    worker_name: WorkerName,
    is_configurable: bool,
    /// The local TCP ports to which streams may be forwarded.
    allowed: Vec<u16>,
    max_connections: usize,
    /// One permit for each forwarded connection.
    permits: Semaphore,
}

impl PortForwarder {
    pub(super) fn new(worker_name: WorkerName, options: &crate::options::Options) -> Self {
        let (allowed, max_connections) = (options.forward.clone(), options.max_connections as usize);
        let is_configurable = options.settings.changes.is_some();
        Self { worker_name, is_configurable, allowed, max_connections, permits: Semaphore::new(max_connections) }
    }

    /// Copies data between the stream and a local port until both directions are closed.
    pub(super) async fn serve(&self, request: Forward, mut stream: Stream) {
        let allowed = self.check_allowed(request.port);
        let who = &request.caller;
        let port = request.port;
        if !request.only_check {
            tracing::info!(target: "longshore::audit", who, port, allowed = allowed.is_ok(), "audit: forward");
        }
        if let Err(failure) = allowed {
            return stream.reset(failure);
        }
        if request.only_check {
            // The caller may have disconnected.
            let _ = stream.shutdown().await;
            return;
        }
        let _admission = match self.admit() {
            Ok(admission) => admission,
            Err(failure) => return stream.reset(failure),
        };
        let mut connection = match loopback::connect(loopback::IPV6_FIRST, port, &self.worker_name).await {
            Ok(connection) => connection,
            Err(failure) => return stream.reset(failure),
        };
        // Until the copy has finished, closing the socket resets the connection, even if this process is killed. The
        // local server then cannot mistake truncated data for complete data.
        let _ = connection.set_zero_linger();
        // The server is not probed: `forward --stdio` and released clients would report its close as a failure.
        match splice_connection(stream, &mut connection, None).await {
            Ok(()) => drop(rustix::net::sockopt::set_socket_linger(&connection, None)),
            Err(failure) => tracing::debug!(port, %failure, "a forwarded connection was interrupted"),
        }
    }

    /// Reserves what one more connection needs, or explains which limit is reached.
    fn admit(&self) -> Result<(SemaphorePermit<'_>, ConnectionDescriptor), Failure> {
        let busy = |count: usize, remedy: &str| {
            let message = format!(
                "worker '{}' already has {count} forwarded connections, which is the limit; close unused connections, or {remedy}",
                self.worker_name
            );
            Failure::new(Code::Busy, message)
        };
        let open = self.max_connections - self.permits.available_permits();
        let Ok(permit) = self.permits.try_acquire() else {
            return Err(busy(self.max_connections, "raise its worker.max_connections"));
        };
        let Some(descriptor) = ConnectionDescriptor::reserve() else {
            return Err(busy(open, "raise its limit of open files (LimitNOFILE= in the systemd unit, or ulimit -Hn)"));
        };
        Ok((permit, descriptor))
    }

    fn check_allowed(&self, port: u16) -> Result<(), Failure> {
        if self.allowed.contains(&port) {
            return Ok(());
        }
        let ports: Vec<_> = self.allowed.iter().chain([&port]).map(ToString::to_string).collect();
        let (name, command) = (&self.worker_name, configure_command(&self.worker_name, "worker.forward", &ports));
        let advice = if self.is_configurable { format!("allow them with {command}") } else { NOT_CONFIGURABLE.into() };
        let message = format!("worker '{name}' does not allow connections to port {port}; {advice}");
        Err(Failure::new(Code::Forbidden, message))
    }
}
