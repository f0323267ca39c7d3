//! Relays one interactive command between an upgraded API connection and a worker, and audits its start and end.
//!
//! Input and output are never recorded, because they may contain secrets.

use crate::consensus::Group;
use crate::workers::{Hop, WorkerRouter};
use bytes::Bytes;
use longshore_state::NewEvent;
use longshore_transport::{
    AuthenticatedLink, Head, Io, MessageReader, MessageWriter, RejectAll, Session, SessionHandler, SessionOptions,
    Stream,
};
use longshore_wire::shell::{ShellInput, ShellOutput, ShellRequest};
use longshore_wire::{Code, Failure, NodeId, Role, TaskId, class, decode, encode, shorten};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::timeout;
use ulid::Ulid;

/// How long a caller may keep its session without a command, before it has opened the stream or after a failure.
const UNUSED_SESSION_TIMEOUT: Duration = Duration::from_secs(60);
/// A recorded command or reason is truncated to this length.
const MAX_RECORDED_BYTES: usize = 16 * 1024;

/// The caller and the target of one session, as the HTTP request has authorized them.
pub(crate) struct ShellRelay {
    pub(crate) group: Group,
    pub(crate) router: WorkerRouter,
    pub(crate) caller: String,
    pub(crate) worker: NodeId,
    pub(crate) task: Option<TaskId>,
}

impl ShellRelay {
    /// Serves the connection until the command has exited, the caller disconnects, or `revoked` resolves.
    pub(crate) async fn serve(self, io: Box<dyn Io>, options: SessionOptions, revoked: impl Future<Output = Failure>) {
        let link = AuthenticatedLink::over_http(io, NodeId::from(Ulid::generate()), Role::Client);
        let (sender, opened) = oneshot::channel();
        let session = Session::start(link, options, Arc::new(SingleStream(Mutex::new(Some(sender)))));
        let mut audit = ShellAudit { relay: &self, started: None };
        let serving = async {
            let Ok(Ok((body, mut stream))) = timeout(UNUSED_SESSION_TIMEOUT, opened).await else { return };
            if let Err(failure) = self.relay(&body, &mut stream, &mut audit).await {
                audit.record_end(Err(if session.is_closed() { "the caller disconnected" } else { &failure.message }));
                stream.reset(failure);
                // The caller closes the session once it has read the failure.
                let _ = timeout(UNUSED_SESSION_TIMEOUT, session.closed()).await;
            }
        };
        let revoking = async {
            let failure = revoked.await;
            // Close before the stream is dropped, so that the caller learns this reason.
            session.close(failure.clone());
            failure
        };
        tokio::select! {
            biased;
            failure = revoking => audit.record_end(Err(&failure.message)),
            () = serving => {}
        }
    }

    async fn relay(&self, body: &[u8], stream: &mut Stream, audit: &mut ShellAudit<'_>) -> Result<(), Failure> {
        let request: ShellRequest = decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let request = ShellRequest { caller: self.caller.clone(), task: self.task.clone(), ..request };
        request.validate()?;
        audit.record_start(&request);
        self.group.audit().queue.wait_until_saved().await;
        let (mut from_caller, mut to_caller) = stream.messages();
        let mut worker_stream = self.router.open(self.worker, class::SHELL, encode(&request), Hop::Allowed).await?;
        let (mut from_worker, mut to_worker) = worker_stream.messages();
        let code = tokio::select! {
            biased;
            code = relay_output(&mut from_worker, &mut to_caller) => code?,
            failure = relay_input(&mut from_caller, &mut to_worker) => return Err(failure),
        };
        drop((from_worker, to_worker));
        drop(worker_stream);
        audit.record_end(Ok(code));
        to_caller.send(&ShellOutput::Exit(code)).await?;
        from_caller.discard_until_closed().await;
        Ok(())
    }
}

/// Relays the command's output, and returns its exit code.
async fn relay_output(
    from: &mut MessageReader<'_, ShellOutput>,
    to: &mut MessageWriter<'_, ShellOutput>,
) -> Result<u8, Failure> {
    loop {
        match from.recv().await? {
            ShellOutput::Exit(code) => return Ok(code),
            output => to.send(&output).await?,
        }
    }
}

/// Relays input until either stream ends.
async fn relay_input(from: &mut MessageReader<'_, ShellInput>, to: &mut MessageWriter<'_, ShellInput>) -> Failure {
    loop {
        let relayed = match from.recv().await {
            Ok(input) => tokio::select! {
                sent = to.send(&input) => sent,
                failure = from.broken() => Err(failure),
            },
            Err(failure) => Err(failure),
        };
        if let Err(failure) = relayed {
            return failure;
        }
    }
}

/// Accepts a session's first `shell` stream, and rejects everything else.
struct SingleStream(Mutex<Option<oneshot::Sender<(Bytes, Stream)>>>);

impl SessionHandler for SingleStream {
    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        if head.class != class::SHELL {
            return RejectAll.open(session, head, body, stream);
        }
        match self.0.lock().unwrap_or_else(PoisonError::into_inner).take() {
            Some(sender) => drop(sender.send((body, stream))),
            None => stream.reset(Failure::new(Code::Conflict, "each command needs a connection of its own")),
        }
    }
}

/// Pairs the record of a start with exactly one record of the end.
struct ShellAudit<'a> {
    relay: &'a ShellRelay,
    /// The id that links the two records, and the start time. Set while the end is unrecorded.
    started: Option<(String, Instant)>,
}

impl ShellAudit<'_> {
    fn record_start(&mut self, request: &ShellRequest) {
        let ShellRelay { group, caller, worker, task, .. } = self.relay;
        let action_id = Ulid::generate().to_string();
        let line = request.command.join(" ");
        let quoted = if line.is_empty() { String::new() } else { format!(" (`{line}`)") };
        let event = NewEvent::action("shell.started", format!("requested {}{quoted}", self.subject()));
        let event = if line.len() > MAX_RECORDED_BYTES {
            event.with("command", [shorten(line, MAX_RECORDED_BYTES)]).with("truncated", true)
        } else {
            event.with("command", &request.command)
        };
        let event = event.with("action", &action_id).with("task", task).with("terminal", request.terminal.is_some());
        group.record_request(caller, &event, &[*worker]);
        self.started = Some((action_id, Instant::now()));
    }

    /// Records the exit code, or why there is none.
    fn record_end(&mut self, result: Result<u8, &str>) {
        let Some((action_id, started_at)) = self.started.take() else { return };
        let ShellRelay { group, caller, worker, task, .. } = self.relay;
        let ending = result.map_or_else(|_| "without an exit code".to_owned(), |code| format!("with exit code {code}"));
        let event = NewEvent::action("shell.ended", format!("ended {} {ending}", self.subject()))
            .with("action", action_id)
            .with("task", task)
            .with("duration_ms", started_at.elapsed().as_millis())
            .with("exit_code", result.ok())
            .with("reason", result.err().map(|reason| shorten(reason.to_owned(), MAX_RECORDED_BYTES)));
        group.record(caller, event.on_nodes(&[group.state().nodes().node_name(*worker)]).with_node_ids(&[*worker]));
    }

    fn subject(&self) -> String {
        self.relay.task.as_ref().map_or_else(|| "a shell".to_owned(), |task| format!("a command in task {task}"))
    }
}

impl Drop for ShellAudit<'_> {
    fn drop(&mut self) {
        self.record_end(Err("the control node stopped"));
    }
}
