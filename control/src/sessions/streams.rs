//! Serves an API connection that was upgraded from HTTP, and carries streams to one worker's ports and files.
//!
//! The session needs no handshake, because the HTTP request was authenticated with a token.

use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::workers::{Hop, WorkerRouter};
use bytes::Bytes;
use longshore_state::NewEvent;
use longshore_transport::{
    AuthenticatedLink, Head, Io, RejectAll, Session, SessionHandler, SessionOptions, Stream, splice,
};
use longshore_wire::file::FileRead;
use longshore_wire::worker::Forward;
use longshore_wire::{Code, DecodeError, Failure, NodeId, Role, class, decode, encode, shorten};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use ulid::Ulid;

/// Paths in log messages are truncated to this length.
const MAX_LOGGED_PATH_BYTES: usize = 512;
/// Linux's limit for a path.
const PATH_MAX: usize = 4096;

/// Handles the streams of one API connection.
#[derive(Debug)]
pub(crate) struct WorkerStreams {
    pub(crate) worker: NodeId,
    /// The worker's name, for the log.
    pub(crate) worker_name: String,
    /// The caller's identity, for audit records.
    pub(crate) caller: String,
    pub(crate) router: WorkerRouter,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) group: Group,
    /// Whether the caller may read files as well as connect to ports.
    pub(crate) allows_files: bool,
    /// The ports that already have an audit record. One `forward` may carry thousands of connections to a port.
    pub(crate) audited_ports: Mutex<BTreeSet<u16>>,
}

/// A stream to open on the worker: the message class that selects its handler, the request body with the caller filled
/// in, and a description for the log.
type StreamRequest = (&'static str, Vec<u8>, String);

impl WorkerStreams {
    /// Serves the connection until the caller disconnects, or until `close_reason` resolves.
    pub(crate) async fn serve(
        self,
        io: Box<dyn Io>,
        options: SessionOptions,
        close_reason: impl Future<Output = Failure>,
    ) {
        let link = AuthenticatedLink::over_http(io, NodeId::from(Ulid::generate()), Role::Client);
        let session = Session::start(link, options, Arc::new(self));
        tokio::select! {
            _ = session.closed() => {}
            failure = close_reason => session.close(failure),
        }
    }

    /// Decodes a request to open a stream, and records it for the audit log. Returns `None` for an unsupported class.
    fn decode_and_audit(&self, class: &str, body: &[u8]) -> Option<Result<StreamRequest, DecodeError>> {
        let caller = self.caller.clone();
        Some(match class {
            class::FORWARD => decode::<Forward>(body).map(|forward| {
                let description = format!("port {}", forward.port);
                if self.audited_ports.lock().unwrap_or_else(PoisonError::into_inner).insert(forward.port) {
                    let event = NewEvent::action("forward", format!("requested a connection to {description}"));
                    self.group.record_request(&caller, &event.with("port", forward.port), &[self.worker]);
                }
                (class::FORWARD, encode(&Forward { caller, ..forward }), description)
            }),
            class::FILE_READ => decode::<FileRead>(body).map(|file_read| {
                let description = shorten(format!("file {}", file_read.path), MAX_LOGGED_PATH_BYTES);
                let event = NewEvent::action("file.fetch", format!("requested a download of {description}"));
                let event = event.with("path", shorten(file_read.path.clone(), PATH_MAX));
                self.group.record_request(&caller, &event, &[self.worker]);
                (class::FILE_READ, encode(&FileRead { caller, ..file_read }), description)
            }),
            _ => return None,
        })
    }
}

impl SessionHandler for WorkerStreams {
    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        if head.class == class::FILE_READ && !self.allows_files {
            let reason = format!("the token '{}' has the scope forward; reading files needs admin", self.caller);
            tracing::info!(target: "longshore::audit", who = self.caller, why = reason, "audit: refused");
            return stream.reset(Failure::new(Code::Forbidden, reason));
        }
        let (class, body, to) = match self.decode_and_audit(head.class, &body) {
            Some(Ok(request)) => request,
            Some(Err(error)) => return stream.reset(Failure::new(Code::Unsupported, error.to_string())),
            None => return RejectAll.open(session, head, body, stream),
        };
        let who = &self.caller;
        let worker = &self.worker_name;
        tracing::info!(target: "longshore::audit", who, worker, to, "audit: a stream to a worker");
        let router = self.router.clone();
        let worker = self.worker;
        let group = self.group.clone();
        self.lifecycle.spawn_task(async move {
            group.audit().queue.wait_until_saved().await;
            match router.open(worker, class, body, Hop::Allowed).await {
                Ok(to_worker) => splice(stream, to_worker).await,
                Err(failure) => stream.reset(failure),
            }
        });
    }
}
