//! The provider's side of a connection to a service: chooses a task of this worker, checks the caller's right, and
//! connects to the task's port. Local, direct and relayed connections all end here.

pub(crate) mod loopback;
mod rotation;

pub(super) use rotation::Rotation;

use super::directory::Directory;
use super::{LocalProvider, LocalProviders, socket_owner};
use crate::background::Background;
use crate::descriptors::ConnectionDescriptor;
use crate::fence::WorkerName;
use bytes::Bytes;
use longshore_transport::{ProbedTcp, Session, Stream, splice_connection};
use longshore_wire::service::{CONNECTED, Connect, ServiceCaller, ServiceDirectory};
use longshore_wire::{Code, Failure, TaskId};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Connects callers to the services that this worker's tasks offer. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Providers(Arc<Inner>);

struct Inner {
    /// Used in error messages.
    worker_name: WorkerName,
    max_connections: usize,
    /// One permit for each connection.
    permits: Arc<Semaphore>,
    table: LocalProviders,
    directory: Directory,
    rotation: Rotation,
}

/// An established connection to a provider's port.
pub(crate) struct ProviderConnection {
    pub(crate) tcp: TcpStream,
    /// Must be kept for as long as `tcp`.
    pub(crate) grant: Grant,
}

/// The permission for one connection, and its share of the worker's limits.
pub(crate) struct Grant {
    task: TaskId,
    service: String,
    caller: ServiceCaller,
    table: LocalProviders,
    directory: watch::Receiver<Arc<ServiceDirectory>>,
    /// The worker's and the provider's address, if the kernel can describe their sockets.
    addresses: Option<(SocketAddr, SocketAddr)>,
    _reservation: Reservation,
}

/// One connection's share of `worker.max_connections` and of the file descriptors.
type Reservation = (OwnedSemaphorePermit, ConnectionDescriptor);

impl Providers {
    pub(crate) fn new(
        worker_name: WorkerName,
        max_connections: u32,
        table: LocalProviders,
        directory: Directory,
    ) -> Self {
        let max_connections = max_connections as usize;
        let permits = Arc::new(Semaphore::new(max_connections));
        Self(Arc::new(Inner { worker_name, max_connections, permits, table, directory, rotation: Rotation::default() }))
    }

    /// Connects to one of this worker's providers of the service. The reach and `request.node` are not checked.
    ///
    /// # Errors
    /// Returns `not_found` if there is none, `forbidden` without a right, `unavailable` if none is ready or accepts the
    /// connection, and `busy` at a limit.
    pub(crate) async fn connect(&self, request: &Connect) -> Result<ProviderConnection, Failure> {
        let service = &request.upstream.service;
        let (mut candidates, mut failure) = self.candidates(request);
        self.0.rotation.rotate(service, &mut candidates);
        for provider in candidates {
            let reservation = self.reserve()?;
            match self.connect_to_port(&provider).await {
                Ok(tcp) => {
                    let grant = Grant {
                        task: provider.task,
                        service: service.clone(),
                        caller: request.caller.clone(),
                        table: self.0.table.clone(),
                        directory: self.0.directory.subscribe(),
                        addresses: observable_addresses(&tcp),
                        _reservation: reservation,
                    };
                    return Ok(ProviderConnection { tcp, grant });
                }
                Err(refused) => {
                    failure = Some(Failure::new(refused.code, format!("service '{service}': {}", refused.message)));
                }
            }
        }
        Err(failure.unwrap_or_else(|| {
            let message = format!("no task on worker '{}' serves '{service}'", self.0.worker_name);
            Failure::new(Code::NotFound, message)
        }))
    }

    async fn connect_to_port(&self, provider: &LocalProvider) -> Result<TcpStream, Failure> {
        let unavailable = |reason| Failure::new(Code::Unavailable, reason);
        provider.check_port().map_err(unavailable)?;
        let tcp = loopback::connect(loopback::IPV4_FIRST, provider.port, &self.0.worker_name).await?;
        provider.check_connection(&tcp).map_err(unavailable)?;
        Ok(tcp)
    }

    /// Returns the providers that would take the connection, and why one of the others would not.
    fn candidates(&self, request: &Connect) -> (Vec<LocalProvider>, Option<Failure>) {
        let Connect { upstream, caller, .. } = request;
        let directory = self.0.directory.get();
        let is_requested = |provider: &&LocalProvider| {
            provider.service == upstream.service
                && upstream.instance.as_ref().is_none_or(|name| *name == provider.instance)
        };
        let mut candidates = Vec::new();
        let mut failure = None;
        for provider in self.0.table.borrow().iter().filter(is_requested) {
            match (check_right(provider, &directory, caller), &provider.refusal) {
                (Ok(()), None) => candidates.push(provider.clone()),
                (Ok(()), Some(refusal)) => {
                    let message = format!(
                        "the provider of '{}' on worker '{}' takes no connections: {refusal}",
                        provider.service, self.0.worker_name
                    );
                    failure = Some(Failure::new(Code::Unavailable, message));
                }
                // A provider that the caller may use says more about the problem than one that it may not.
                (Err(denied), _) => failure = failure.or(Some(denied)),
            }
        }
        (candidates, failure)
    }

    /// Reserves what one more connection needs, or explains which limit is reached.
    fn reserve(&self) -> Result<Reservation, Failure> {
        let Inner { worker_name, max_connections, permits, .. } = &*self.0;
        let open = max_connections - permits.available_permits();
        let busy = |remedy: &str| {
            let message = format!(
                "worker '{worker_name}' already has {open} connections to its services, which is the limit; close unused connections, or {remedy}"
            );
            Failure::new(Code::Busy, message)
        };
        let permit = Arc::clone(permits).try_acquire_owned();
        let permit = permit.map_err(|_| busy("raise its worker.max_connections"))?;
        let descriptor = ConnectionDescriptor::reserve()
            .ok_or_else(|| busy("raise its limit of open files (LimitNOFILE= in the systemd unit, or ulimit -Hn)"))?;
        Ok((permit, descriptor))
    }

    /// Serves a service stream in the background. That keeps `session` open, even if the worker's owner changes.
    pub(crate) fn spawn_stream(&self, request: Connect, session: &Session, stream: Stream, background: &Background) {
        let (providers, session) = (self.clone(), session.clone());
        let serving = async move {
            tokio::select! {
                () = providers.serve(&request, stream) => {}
                // The copy does not notice this while it waits for a provider that has stopped reading.
                _ = session.closed() => {}
            }
        };
        background.spawn_task(serving);
    }

    /// Connects to a provider, and copies data until both directions are closed or the right is revoked.
    async fn serve(&self, request: &Connect, mut stream: Stream) {
        let service = &request.upstream.service;
        let connected = self.connect(request).await;
        if let ServiceCaller::Operator(who) = &request.caller {
            tracing::info!(target: "longshore::audit", who, service, connected = connected.is_ok(), "audit: forward");
        }
        let ProviderConnection { mut tcp, mut grant } = match connected {
            Ok(connection) => connection,
            Err(failure) => return stream.reset(failure),
        };
        // Until the copy has finished, closing the socket resets the connection, even if this process is killed. The
        // provider then cannot mistake truncated data for complete data.
        let _ = tcp.set_zero_linger();
        if stream.send(Bytes::from_static(&[CONNECTED])).await.is_err() {
            return;
        }
        let probed = ProbedTcp::new(&mut tcp);
        let result = tokio::select! {
            biased;
            failure = grant.revoked() => Err(failure),
            result = splice_connection(stream, &probed, Some(&probed)) => result,
        };
        match result {
            Ok(()) => drop(rustix::net::sockopt::set_socket_linger(&tcp, None)),
            Err(failure) => tracing::debug!(service, %failure, "a connection to a service was interrupted"),
        }
    }
}

impl Grant {
    /// Resolves with the reason when the caller has lost its right, or the task no longer serves the service. A task
    /// that only stops taking new connections keeps this one, and what an exited task has written is still delivered.
    /// Cancel safe.
    pub(crate) async fn revoked(&mut self) -> Failure {
        loop {
            match self.check() {
                Ok(()) => {}
                Err(failure) if failure.code == Code::NotFound && self.is_closed_by_provider() => {}
                Err(failure) => return failure,
            }
            let changed = tokio::select! {
                changed = self.table.changed() => changed,
                changed = self.directory.changed() => changed,
            };
            if changed.is_err() {
                return Failure::new(Code::Unavailable, "the provider's worker has stopped");
            }
        }
    }

    /// The task's exit does not imply this, because the port may belong to a daemon of the machine.
    fn is_closed_by_provider(&self) -> bool {
        self.addresses.is_some_and(|(worker, provider)| socket_owner::is_closed_by_server(worker, provider))
    }

    fn check(&mut self) -> Result<(), Failure> {
        let directory = Arc::clone(&self.directory.borrow_and_update());
        let table = self.table.borrow_and_update();
        match table.iter().find(|provider| provider.task == self.task && provider.service == self.service) {
            Some(provider) => check_right(provider, &directory, &self.caller),
            None => {
                Err(Failure::new(Code::NotFound, format!("task {} no longer serves '{}'", self.task, self.service)))
            }
        }
    }
}

/// Returns a connection's local and remote address, unless the kernel lacks `tcp_diag`: every socket then seems closed.
fn observable_addresses(tcp: &TcpStream) -> Option<(SocketAddr, SocketAddr)> {
    let local = tcp.local_addr().ok()?;
    let remote = tcp.peer_addr().ok()?;
    socket_owner::of_client(local, remote).ok()?.map(|_| (local, remote))
}

/// Checks that both the provider's running version and the newest deployed version allow the caller.
fn check_right(provider: &LocalProvider, directory: &ServiceDirectory, caller: &ServiceCaller) -> Result<(), Failure> {
    let ServiceCaller::Task { app, .. } = caller else { return Ok(()) };
    let LocalProvider { service, app: provider_app, .. } = provider;
    let Some(allowed) = directory.rights.get(service) else {
        let message = format!(
            "the newest version of app '{provider_app}' that the provider's worker knows does not serve '{service}'"
        );
        return Err(Failure::new(Code::NotFound, message));
    };
    let remedy = if !allowed.contains(app) {
        format!("add it to the service's `allow` in the app.toml of '{provider_app}', and deploy that app")
    } else if !provider.allow.contains(app) {
        let task = &provider.task;
        format!("only the newest version of '{provider_app}' has it in `allow`; upgrade task {task} to that version")
    } else {
        return Ok(());
    };
    Err(Failure::new(Code::Forbidden, format!("app '{app}' may not connect to '{service}'; {remedy}")))
}
