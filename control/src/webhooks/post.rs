//! Makes one attempt to send a message, signed according to the Standard Webhooks specification.

use super::service::{Service, is_early_discord_api};
use super::{Message, parse_url};
use crate::clock::now_ms;
use crate::secret_keys::SecretKeys;
use axum::http::{HeaderMap, Method, Request, StatusCode, header};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use httpdate::parse_http_date;
use longshore_http::client::{self, Response, Url};
use longshore_state::{StoredTarget, WebhookTarget};
use longshore_transport::DialOptions;
use longshore_wire::decode;
use sha2::Sha256;
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

/// Timeout for a whole attempt. It is below the CLI's timeout, so that `webhook test` can report what failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response that is searched for an error.
const MAX_RESPONSE_BYTES: usize = 16 * 1024;
/// A receiver may never end the body of its response, and has still accepted the message.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// A failed attempt to send a message. `status` is `None` if there was no HTTP response.
#[derive(Debug)]
pub(crate) struct PostError {
    pub(crate) reason: String,
    pub(crate) status: Option<StatusCode>,
    /// The delay that the receiver requested with `Retry-After`.
    pub(crate) retry_after: Option<Duration>,
}

impl PostError {
    fn without_response(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), status: None, retry_after: None }
    }
}

/// Posts a message. The response body is never reported, because error pages often contain the URL.
pub(crate) async fn post(
    options: &DialOptions,
    keys: &SecretKeys,
    target: &StoredTarget,
    message: &Message,
) -> Result<StatusCode, PostError> {
    let attempt = async {
        let target = unseal(keys, target).await.map_err(PostError::without_response)?;
        let url = parse_url(&target.url).map_err(|failure| PostError::without_response(failure.message))?;
        if message.must_be_split(Service::of(&url)) {
            let reason = "the message exceeds the size limit of Teams, and is being split".to_owned();
            return Err(PostError { reason, status: Some(StatusCode::PAYLOAD_TOO_LARGE), retry_after: None });
        }
        let response = send_request(options, &url, &target.key, message).await?;
        check_response(&url, message.has_no_events(), response).await
    };
    let timed_out = |_| PostError::without_response(format!("no response within {ATTEMPT_TIMEOUT:?}"));
    timeout(ATTEMPT_TIMEOUT, attempt).await.map_err(timed_out)?
}

/// Parses `Retry-After`, which is a number of seconds or a date (RFC 9110, section 10.2.3). A date is compared with the
/// response's `Date` if there is one, because the receiver's clock may differ from this node's.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let value = text(header::RETRY_AFTER)?;
    if let Ok(seconds) = value.parse() {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    let now = text(header::DATE).and_then(|date| parse_http_date(date).ok()).unwrap_or(now);
    Some(parse_http_date(value).ok()?.duration_since(now).unwrap_or_default())
}

/// Decrypts a webhook's URL and signing key, after fetching any missing secret keys.
async fn unseal(keys: &SecretKeys, target: &StoredTarget) -> Result<WebhookTarget, &'static str> {
    let sealed = match target {
        StoredTarget::Plain(target) => return Ok(target.clone()),
        StoredTarget::Sealed(sealed) => sealed,
    };
    keys.fetch_missing().await;
    let missing_key = "the webhook's secret key is missing; run `longshore secret key load FILE`, or \
                   remove the webhook and add it again";
    keys.unseal(sealed).and_then(|plain| decode(&plain).ok()).ok_or(missing_key)
}

async fn send_request(options: &DialOptions, url: &Url, key: &[u8], message: &Message) -> Result<Response, PostError> {
    let timestamp = now_ms() / 1000;
    let body = message.body(Service::of(url));
    let request = Request::builder()
        .method(Method::POST)
        .header(header::CONTENT_TYPE, "application/json")
        .header("webhook-id", &message.id)
        .header("webhook-timestamp", timestamp)
        .header("webhook-signature", signature(key, &message.id, timestamp, &body));
    client::send(options, url, request, body).await.map_err(PostError::without_response)
}

/// Returns the status of a response, or the error that it stands for. `is_probe` is set for a heartbeat or a test.
async fn check_response(url: &Url, is_probe: bool, response: Response) -> Result<StatusCode, PostError> {
    let (mut status, mut retry_after) = (response.status, retry_after(&response.headers, SystemTime::now()));
    if is_early_discord_api(url) {
        retry_after = retry_after.map(|delay| delay / 1000);
    }
    if status.is_success() && (Service::of(url) == Service::Teams || is_probe) {
        let body = timeout(BODY_TIMEOUT, response.bytes(MAX_RESPONSE_BYTES)).await;
        let body = body.ok().and_then(Result::ok).unwrap_or_default();
        status = error_in_body(&String::from_utf8_lossy(&body)).unwrap_or(status);
    }
    if status.is_success() {
        return Ok(status);
    }
    Err(PostError { reason: client::describe_status(status), status: Some(status), retry_after })
}

/// Teams and Healthchecks answer 200 even if they discard a message, and say so only in the body.
fn error_in_body(body: &str) -> Option<StatusCode> {
    match body.trim() {
        "OK (not found)" => Some(StatusCode::NOT_FOUND),
        "OK (rate limited)" => Some(StatusCode::TOO_MANY_REQUESTS),
        other => {
            let (_, cause) = other.split_once("Webhook message delivery failed")?;
            let status = cause.split_once("HTTP error ").and_then(|(_, rest)| rest.get(..3)?.parse().ok());
            Some(status.unwrap_or(StatusCode::BAD_GATEWAY))
        }
    }
}

/// Computes the value of the `webhook-signature` header.
fn signature(key: &[u8], id: &str, timestamp: u64, body: &[u8]) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.update(format!("{id}.{timestamp}.").as_bytes());
    mac.update(body);
    format!("v1,{}", BASE64_STANDARD.encode(mac.finalize().into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_in_a_successful_response_is_the_status() {
        for (body, status) in [
            ("Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 429", Some(429)),
            ("Webhook message delivery failed with error: timeout", Some(502)),
            ("OK (not found)", Some(404)),
            ("OK (rate limited)", Some(429)),
            ("OK", None),
            ("", None),
        ] {
            assert_eq!(error_in_body(body).map(|status| status.as_u16()), status, "{body}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_by_the_receivers_clock() {
        let now = parse_http_date("Tue, 01 Jan 2030 08:00:00 GMT").unwrap();
        for (value, date, millis) in [
            ("120", None, Some(120_000)),
            ("1.5", None, Some(1500)),
            ("Tue, 01 Jan 2030 08:00:30 GMT", None, Some(30_000)),
            ("Tue, 01 Jan 2030 07:00:30 GMT", Some("Tue, 01 Jan 2030 07:00:00 GMT"), Some(30_000)),
            ("Tue, 01 Jan 2030 07:00:30 GMT", None, Some(0)),
            ("-1", None, None),
            ("soon", None, None),
        ] {
            let mut headers = HeaderMap::from_iter([(header::RETRY_AFTER, value.parse().unwrap())]);
            headers.extend(date.map(|date| (header::DATE, date.parse().unwrap())));
            assert_eq!(retry_after(&headers, now), millis.map(Duration::from_millis), "{value}");
        }
    }
}
