//! Errors as HTTP responses: `application/problem+json` (RFC 9457) with `code`, `detail` and `outcome`.

use crate::convert;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use longshore_api::{Danger, ProblemReason, Refusal};
use longshore_wire::{Code, Failure};

const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";
/// Maximum size of an error text from axum that is passed on to the client.
const MAX_ERROR_TEXT_BYTES: usize = 4096;

/// An HTTP error response in the `application/problem+json` format (RFC 9457).
#[derive(Debug)]
pub struct Problem {
    /// The error's code, message and outcome.
    failure: Failure,
    status: StatusCode,
    /// A machine-readable reason that is more specific than the error code.
    reason: Option<ProblemReason>,
    dangers: Vec<Danger>,
}

impl Problem {
    /// Creates the error for a request that is malformed or invalid.
    pub fn invalid(detail: impl Into<String>) -> Self {
        Failure::new(Code::Invalid, detail).into()
    }

    /// Creates the error for a request that this release does not support.
    pub fn unsupported(detail: impl Into<String>) -> Self {
        Failure::new(Code::Unsupported, detail).into()
    }

    /// Creates the error for a path that exists but does not support the method.
    pub fn method_not_allowed() -> Self {
        let failure = Failure::new(Code::Unsupported, "method not allowed for this path");
        Self { status: StatusCode::METHOD_NOT_ALLOWED, ..failure.into() }
    }

    pub(crate) fn key_not_found(key: &str) -> Self {
        let failure = Failure::new(Code::NotFound, format!("there is no key '{key}'"));
        Self { reason: Some(ProblemReason::KeyNotFound), ..failure.into() }
    }

    /// Returns the HTTP status of the response.
    pub const fn status(&self) -> StatusCode {
        self.status
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        let status = StatusCode::from_u16(failure.code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { failure, status, reason: None, dangers: Vec::new() }
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let message = format!("{refusal}, or the header `X-Longshore-Consent: {}`", refusal.missing_consents());
        Self { dangers: refusal.dangers().to_vec(), ..Failure::new(Code::Conflict, message).into() }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = longshore_api::Problem {
            kind: "about:blank".to_owned(),
            title: self.status.canonical_reason().unwrap_or("Error").to_owned(),
            status: self.status.as_u16(),
            code: convert::code(self.failure.code),
            reason: self.reason,
            detail: self.failure.message,
            outcome: convert::outcome(self.failure.outcome),
            dangers: self.dangers,
        };
        let mut response = (self.status, axum::Json(body)).into_response();
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
        if self.failure.code == Code::Busy {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// Converts a client error from axum, such as an invalid query or an oversized body, to a problem. Returns all other
/// responses unchanged.
pub async fn convert_rejection(response: Response) -> Response {
    let status = response.status();
    let is_problem = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == PROBLEM_MEDIA_TYPE);
    if is_problem || !status.is_client_error() {
        return response;
    }
    let code = match status {
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::PAYLOAD_TOO_LARGE => Code::TooLarge,
        StatusCode::METHOD_NOT_ALLOWED => Code::Unsupported,
        _ => Code::Invalid,
    };
    let text = axum::body::to_bytes(response.into_body(), MAX_ERROR_TEXT_BYTES).await.unwrap_or_default();
    let detail = if text.is_empty() { status.to_string() } else { String::from_utf8_lossy(&text).into_owned() };
    Problem { status, ..Failure::new(code, detail).into() }.into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn problem_has_code_detail_and_outcome() {
        let response = Problem::from(Failure::unknown(Code::Timeout, "late")).into_response();
        assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(response.headers()[header::CONTENT_TYPE], PROBLEM_MEDIA_TYPE);
        let body = axum::body::to_bytes(response.into_body(), 4096).await.unwrap();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            (&body["code"], &body["detail"], &body["outcome"]),
            (&"timeout".into(), &"late".into(), &"unknown".into())
        );
    }

    #[tokio::test]
    async fn axum_rejection_becomes_a_problem() {
        let response =
            convert_rejection((StatusCode::PAYLOAD_TOO_LARGE, "length limit exceeded").into_response()).await;
        assert_eq!(response.headers()[header::CONTENT_TYPE], PROBLEM_MEDIA_TYPE);
        assert_eq!(convert_rejection(StatusCode::NO_CONTENT.into_response()).await.status(), StatusCode::NO_CONTENT);
    }

    #[test]
    fn only_busy_sets_retry_after() {
        let retry_after = |code| {
            let response = Problem::from(Failure::new(code, "x")).into_response();
            response.headers().get(header::RETRY_AFTER).cloned()
        };
        assert_eq!(retry_after(Code::Busy).unwrap(), "1");
        assert_eq!(retry_after(Code::Conflict), None);
    }
}
