//! The caller's side of a connection to a service: accepts it from the task, checks its user, and copies its data.

use super::copy::{Metered, close_cleanly, copy_both, either_closed, reset_on_close};
use super::dial::Dialed;
use super::provider::ProviderConnection;
use super::usage::{Meter, OpenConnection, lock};
use super::{RunCgroup, Services, fin_filter, socket_owner};
use crate::descriptors::ConnectionDescriptor;
use longshore_transport::{ProbedTcp, set_tcp_options, splice_connection};
use longshore_wire::service::{Connect, ServiceCaller, Upstream};
use longshore_wire::{Code, Failure, TaskId};
use rustix::net::{RecvFlags, recv};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How long a connection may still deliver what the task wrote before it exited. Buffers hold several megabytes, which
/// take minutes on a slow link.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay after `accept` has failed, as it does while the worker has no free descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The process of a task, on whose behalf connections are opened.
pub(super) struct Caller {
    pub(super) task: TaskId,
    pub(super) app: String,
    pub(super) uid: u32,
    pub(super) cgroup: RunCgroup,
    /// Counts the connections whose data was discarded because their user was unknown.
    pub(super) discarded: Arc<AtomicU64>,
    pub(super) uses: BTreeMap<String, Upstream>,
    /// Carries lines to the task's log.
    pub(super) log: mpsc::Sender<String>,
    /// Cancelled when the process has exited.
    pub(super) exited: CancellationToken,
}

/// A task's current process, if it has one. Its listeners and its app socket share this.
pub(super) type CurrentCaller = Arc<Mutex<Option<Arc<Caller>>>>;

/// One connection of a task, from before it has a provider.
pub(super) struct Call {
    services: Arc<Services>,
    caller: Arc<Caller>,
    /// The `NAME` of `uses.NAME`.
    name: String,
    pub(super) meter: Arc<Meter>,
    pub(super) request: Connect,
}

/// A connection that a provider has accepted, with its share of the worker's limits.
pub(super) struct Established {
    dialed: Dialed,
    _open: OpenConnection,
    _reservation: (OwnedSemaphorePermit, ConnectionDescriptor),
}

/// Accepts the connections to one upstream of a task, until the future is dropped.
pub(super) async fn accept(listener: TcpListener, name: String, current: CurrentCaller, services: Arc<Services>) {
    loop {
        let Ok((connection, client)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        reset_on_close(&connection);
        let Ok(call) = Call::new(&services, &current, &name) else { continue };
        match call.check_user(&connection, client) {
            Ok(()) => {
                fin_filter::detach(&connection, client, call.meter.address);
                services.spawn(call.serve(connection));
            }
            Err(reason) => call.log(&format!("refused a connection: {reason}")),
        }
    }
}

impl Call {
    /// Begins a connection to an upstream of the task's current process.
    pub(super) fn new(services: &Arc<Services>, current: &CurrentCaller, name: &str) -> Result<Self, Failure> {
        let not_declared = || {
            let message = format!("this task's flow does not use a service as '{name}'; add `uses.{name}` to app.toml");
            Failure::new(Code::NotFound, message)
        };
        let caller = lock(current).clone().ok_or_else(not_declared)?;
        let upstream = caller.uses.get(name).ok_or_else(not_declared)?.clone();
        let meter = services.usage.find(&caller.task, name).ok_or_else(not_declared)?;
        let origin = ServiceCaller::Task { task: caller.task.clone(), app: caller.app.clone() };
        let request = Connect { upstream, caller: origin, node: None };
        Ok(Self { services: Arc::clone(services), caller, name: name.to_owned(), meter, request })
    }

    pub(super) fn task(&self) -> &TaskId {
        &self.caller.task
    }

    /// Checks that the connecting socket belongs to the task's user.
    fn check_user(&self, connection: &TcpStream, client: SocketAddr) -> Result<(), String> {
        let reason = match socket_owner::of_client(client, self.meter.address) {
            Ok(Some(uid)) if uid == self.caller.uid => return Ok(()),
            Ok(Some(uid)) => return Err(format!("it is from uid {uid}, and the task runs as uid {}", self.caller.uid)),
            Ok(None) if self.is_from_cgroup_of_run(client) => return Ok(()),
            Ok(None) => "it was closed before its user could be checked, or the kernel lacks tcp_diag".to_owned(),
            Err(error) => format!("cannot check its user with sock_diag(7): {error}"),
        };
        // This was probably the task, which sees no error if it has closed its socket.
        self.meter.record_failure(&Failure::new(Code::Unauthenticated, format!("refused a connection: {reason}")));
        let has_received = matches!(recv(connection, &mut [0; 1], RecvFlags::DONTWAIT), Ok((1, _)));
        if has_received || socket_owner::has_unsent_data(client, self.meter.address) {
            self.caller.discarded.fetch_add(1, Ordering::Relaxed);
        }
        Err(reason)
    }

    fn is_from_cgroup_of_run(&self, client: SocketAddr) -> bool {
        self.caller.cgroup.id().is_some_and(|id| socket_owner::cgroup_of_client(client, self.meter.address) == Some(id))
    }

    /// Serves a connection from the listener. Unless both directions finish, it is reset.
    async fn serve(self, mut connection: TcpStream) {
        let _ = set_tcp_options(&connection);
        // The box frees the large future once the connection is established.
        let Ok(established) = Box::pin(self.establish()).await else { return };
        let probed = ProbedTcp::new(&mut connection);
        if self.copy(established, &mut &probed, Some(&probed)).await.is_ok() {
            close_cleanly(connection);
        }
    }

    /// Connects to a provider, and records the result.
    pub(super) async fn establish(&self) -> Result<Established, Failure> {
        let attempt = async {
            let _reservation = self.reserve()?;
            let dialed = self.services.dial(&self.request).await?;
            let (path, direct_error) = dialed.path();
            Ok(Established { dialed, _open: self.meter.record_connection(path, direct_error), _reservation })
        };
        attempt.await.inspect_err(|failure: &Failure| {
            self.meter.record_failure(failure);
            let summary = match failure.code {
                Code::NotFound => " (no provider)",
                Code::Forbidden => " (permission denied)",
                _ => "",
            };
            let service = &self.request.upstream.service;
            let advice = match failure.code {
                Code::NotFound | Code::Unavailable => format!("; see `longshore service show {service}`"),
                _ => String::new(),
            };
            self.log(&format!("cannot connect to '{service}'{summary}: {}{advice}", failure.message));
        })
    }

    /// Reserves what one more connection needs, or explains which limit is reached.
    fn reserve(&self) -> Result<(OwnedSemaphorePermit, ConnectionDescriptor), Failure> {
        let Services { name, max_connections, permits, .. } = &*self.services;
        let open = max_connections - permits.available_permits();
        let busy = |remedy: &str| {
            let message = format!(
                "the tasks of worker '{name}' already have {open} connections to services, which is the limit; close unused connections, or {remedy}"
            );
            Failure::new(Code::Busy, message)
        };
        let permit = Arc::clone(permits).try_acquire_owned();
        let permit = permit.map_err(|_| busy("raise its worker.max_connections"))?;
        let descriptor = ConnectionDescriptor::reserve()
            .ok_or_else(|| busy("raise its limit of open files (LimitNOFILE= in the systemd unit, or ulimit -Hn)"))?;
        Ok((permit, descriptor))
    }

    /// Copies data until both directions have finished, or one end is gone. `probed` is the socket behind `connection`.
    ///
    /// # Errors
    /// Fails if the connection breaks, the right is revoked or the task exits. The provider then gets a reset.
    pub(super) async fn copy(
        &self,
        established: Established,
        connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
        probed: Option<&ProbedTcp<'_>>,
    ) -> Result<(), Failure> {
        let Established { dialed, _open, _reservation } = established;
        let drained = async {
            self.caller.exited.cancelled().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        let result = tokio::select! {
            biased;
            failure = self.services.right_revoked(&self.request) => Err(failure),
            result = copy_dialed(dialed, Metered { connection, meter: &self.meter }, probed) => result,
            () = drained => Err(Failure::new(Code::Unavailable, "the calling task has exited")),
        };
        // Programs reset connections routinely, so only a revoked right is worth logging.
        if let Err(Failure { code: Code::Forbidden, message, .. }) = &result {
            self.log(&format!("closed a connection (permission denied): {message}"));
        }
        result
    }

    fn log(&self, text: &str) {
        self.meter.log().write(&self.caller.log, format!("uses.{}: {text}", self.name), Instant::now());
    }
}

/// Copies data on any path. Dropping the future resets the provider's end.
async fn copy_dialed(
    dialed: Dialed,
    connection: impl AsyncRead + AsyncWrite,
    probed: Option<&ProbedTcp<'_>>,
) -> Result<(), Failure> {
    match dialed {
        Dialed::Local(provider) => {
            let ProviderConnection { mut tcp, mut grant } = *provider;
            reset_on_close(&tcp);
            let provider = ProbedTcp::new(&mut tcp);
            let copied = tokio::select! {
                biased;
                failure = grant.revoked() => return Err(failure),
                copied = copy_both(connection, &provider) => copied,
                closed = either_closed(probed, &provider) => closed,
            };
            copied.map_err(|error| Failure::unknown(Code::Unavailable, format!("the connection failed: {error}")))?;
            close_cleanly(tcp);
            Ok(())
        }
        Dialed::Direct(stream) => splice_connection(stream, connection, probed).await,
        Dialed::Relayed { stream, session: _session, .. } => splice_connection(stream, connection, probed).await,
    }
}
