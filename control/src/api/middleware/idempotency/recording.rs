//! The stored form of a response.
//!
//! A response may contain a new token or a command's output, so it is encrypted with a key derived from the request.
//! The cluster stores only a hash of the request id.

use crate::api::middleware::site::Site;
use axum::http::response::Parts;
use axum::response::Response;
use longshore_http::BufferedRequest;
use longshore_state::ResponseCommand;
use longshore_transport::SessionKey;
use longshore_wire::{Code, Digest, Failure, RequestId, decode, encode};
use sha2::{Digest as _, Sha256};

/// Maximum size of a stored body, so that one large response cannot evict thousands of others.
const MAX_STORED_BODY_BYTES: usize = 256 * 1024;

/// The lookup key and the cipher that a request shares with its retries.
pub(super) struct RequestIdentity {
    /// The hash of the request id, under which the response is stored.
    pub(super) key: Digest,
    /// Encrypts the stored response. Its key is derived from the whole request.
    cipher: SessionKey,
}

/// Status, headers and body of a stored response. The body is a string because all writes respond with text.
type StoredResponse = (u16, Vec<(String, String)>, Option<String>);

/// Captures a response while it is being sent.
pub(super) struct Recording {
    status: u16,
    headers: Vec<(String, String)>,
    /// `None` if the body is too large or incomplete.
    body: Option<Vec<u8>>,
}

impl RequestIdentity {
    pub(super) fn new(id: RequestId, BufferedRequest { request, bytes }: &BufferedRequest) -> Self {
        let target = request.uri().path_and_query().map_or("", |target| target.as_str());
        // The cipher depends on the site, so that a site token cannot replay the response to another site's request.
        let site =
            request.extensions().get().and_then(Site::selector).map(|site| format!(" {site}")).unwrap_or_default();
        let secret = Sha256::new_with_prefix(format!("longshore response {id} {} {target}{site}\n", request.method()));
        Self {
            key: Digest(Sha256::digest(format!("longshore request {id}")).into()),
            cipher: SessionKey::new(secret.chain_update(bytes).finalize().into()),
        }
    }

    /// Returns the command that settles the claim: it stores the response, or releases the id if a retry should run.
    pub(super) fn finish_command(&self, recording: Recording) -> ResponseCommand {
        if recording.is_retryable() {
            return ResponseCommand::Release { key: self.key };
        }
        let stored: StoredResponse =
            (recording.status, recording.headers, recording.body.and_then(|body| String::from_utf8(body).ok()));
        ResponseCommand::Finish { key: self.key, response: self.cipher.seal(&encode(&stored)) }
    }

    /// Decrypts a stored response. Fails with `Conflict` if it belongs to a different request with the same id.
    pub(super) fn replay(&self, sealed: &[u8]) -> Result<Response, Failure> {
        let reused = "this request id was used for a different request; a retry needs the same method, path and body";
        let plain = self.cipher.open(sealed).ok_or_else(|| Failure::new(Code::Conflict, reused))?;
        let corrupt = || Failure::unknown(Code::Internal, "the stored response cannot be read");
        let (status, headers, body): StoredResponse = decode(&plain).map_err(|_| corrupt())?;
        let message = format!(
            "the first request with this id got status {status}, but its response was truncated or too large to store"
        );
        let body = body.ok_or_else(|| Failure::unknown(Code::Forgotten, message))?;
        let response =
            headers.into_iter().fold(Response::builder(), |response, (name, value)| response.header(name, value));
        response.status(status).body(body.into()).map_err(|_| corrupt())
    }
}

impl Recording {
    pub(super) fn new(head: &Parts) -> Self {
        let headers =
            head.headers.iter().filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));
        Self { status: head.status.as_u16(), headers: headers.collect(), body: Some(Vec::new()) }
    }

    /// Appends a chunk of the body. Discards the whole body once it exceeds the size limit.
    pub(super) fn push(&mut self, chunk: &[u8]) {
        match &mut self.body {
            Some(body) if body.len() + chunk.len() <= MAX_STORED_BODY_BYTES => body.extend_from_slice(chunk),
            _ => self.body = None,
        }
    }

    /// Discards the recorded body, because the response was interrupted.
    pub(super) fn into_incomplete(self) -> Self {
        Self { body: None, ..self }
    }

    /// Whether the request had no effect and no final result: the cluster was unavailable, or the request was
    /// malformed, for example an interrupted upload.
    fn is_retryable(&self) -> bool {
        let problem = || serde_json::from_slice::<longshore_api::Problem>(self.body.as_ref()?).ok();
        match self.status {
            400 | 422 | 500.. => problem().is_some_and(|problem| problem.outcome == longshore_api::Outcome::NotDone),
            // The retry of a refused request may carry its consent.
            409 => problem().is_some_and(|problem| !problem.dangers.is_empty()),
            _ => false,
        }
    }
}
