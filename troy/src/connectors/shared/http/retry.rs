//! Classifies the failures of HTTP requests for the hub's delivery policy, and waits for an unavailable server.
//!
//! | failure | classified as |
//! |---|---|
//! | no connection; 401, 407, 408, 429, 503, 507 | unavailable |
//! | a disconnect or timeout during the request; 502, 504 | unavailable; the event is suspected if it keeps happening |
//! | any other status except 2xx | refused: even 400 and 404 can come from a proxy, for every request |

use crate::hub::{Context, Retry};
use hyper::header::RETRY_AFTER;
use hyper::http::response::Parts;
use std::time::{Duration, SystemTime};

/// After this many ambiguous failures in a row, the request itself may be their cause.
const MAX_AMBIGUOUS_FAILURES: u32 = 6;
/// Caps `Retry-After`, so that a misconfigured server cannot stop a flow for hours.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// A failure after which the same request is sent again.
pub(crate) struct Unavailable {
    pub(crate) error: anyhow::Error,
    /// The delay that the server has asked for.
    retry_after: Duration,
    /// Whether the request could have caused the failure, for example by crashing its handler.
    is_ambiguous: bool,
}

impl Unavailable {
    /// A failure that does not depend on the request.
    pub(crate) fn outage(error: anyhow::Error) -> Self {
        Self { error, retry_after: Duration::ZERO, is_ambiguous: false }
    }

    /// A failure that is usually an outage, but that the request could have caused.
    pub(crate) fn ambiguous(error: anyhow::Error) -> Self {
        Self { error, retry_after: Duration::ZERO, is_ambiguous: true }
    }

    /// Classifies a response with an error status. Returns `error` itself if the status is a refusal.
    pub(crate) fn from_status(head: &Parts, error: anyhow::Error) -> Result<Self, anyhow::Error> {
        if !is_unavailable(head.status) {
            return Err(error);
        }
        let is_ambiguous = matches!(head.status.as_u16(), 502 | 504);
        Ok(Self { error, retry_after: retry_after(head).unwrap_or_default().min(MAX_RETRY_AFTER), is_ambiguous })
    }
}

/// Whether a status says that the server cannot take any request now.
pub(crate) fn is_unavailable(status: hyper::StatusCode) -> bool {
    matches!(status.as_u16(), 401 | 407 | 408 | 429 | 502 | 503 | 504 | 507)
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after(head: &Parts) -> Option<Duration> {
    let text = head.headers.get(RETRY_AFTER)?.to_str().ok()?;
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok(),
    }
}

/// Why the events of a request were not delivered.
pub(crate) enum DeliveryError {
    /// The event cannot be encoded, or the server has named it as invalid.
    Invalid(anyhow::Error),
    /// The server did not accept the event, and either of them may be at fault.
    Refused(anyhow::Error),
    /// The request keeps failing in a way that usually is an outage.
    Suspected(anyhow::Error),
    /// The `reconnect` setting allows no more attempts.
    Unreachable(anyhow::Error),
}

/// The retry loop of one request.
pub(crate) struct RequestRetry<'a> {
    context: Context<'a>,
    retry: Retry<'a>,
    ambiguous_failures: u32,
}

impl<'a> RequestRetry<'a> {
    pub(crate) fn new(context: Context<'a>) -> Self {
        Self { context, retry: context.retry(), ambiguous_failures: 0 }
    }

    /// Waits until the next attempt is due, or returns why there is none.
    pub(crate) async fn back_off(&mut self, failure: Unavailable) -> Result<(), DeliveryError> {
        self.ambiguous_failures = if failure.is_ambiguous { self.ambiguous_failures + 1 } else { 0 };
        // An explicit `reconnect` decides alone how often a request is repeated.
        if self.ambiguous_failures >= MAX_AMBIGUOUS_FAILURES && self.context.connector().reconnect.is_none() {
            return Err(DeliveryError::Suspected(failure.error));
        }
        self.retry.back_off_at_least(failure.retry_after, failure.error).await.map_err(DeliveryError::Unreachable)
    }
}
