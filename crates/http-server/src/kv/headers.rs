//! The headers of a write: its precondition, and the request id that makes retries safe.

use crate::Problem;
use axum::http::{HeaderMap, HeaderName, header};
use longshore_wire::RequestId;
use longshore_wire::kv::{Condition, WriteId};
use ulid::Ulid;

/// The id of a write, a ULID or a UUID. A retry with the same id returns the original outcome.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-longshore-request-id");
/// The header with a Raft log index from an earlier response (`X-Longshore-Index`). A client sends it together with the
/// request id, unchanged in every retry.
const SINCE: HeaderName = HeaderName::from_static("x-longshore-since");

/// Parses the precondition of a write (RFC 9110 §13.1): `If-Match: 17`, with or without quotes, or `If-None-Match: *`.
pub(super) fn parse_condition(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    match (single_header(headers, &header::IF_MATCH)?, single_header(headers, &header::IF_NONE_MATCH)?) {
        (None, None) => Ok(None),
        (Some(revision), None) => parse_revision(revision).map(Some),
        (None, Some("*")) => Ok(Some(Condition::Absent)),
        (None, Some(_)) => Err(Problem::invalid("If-None-Match: only * is supported (write when the key is absent)")),
        (Some(_), Some(_)) => {
            Err(Problem::invalid("If-Match and If-None-Match are mutually exclusive; send one of them"))
        }
    }
}

/// Parses the value of `If-Match` into the condition that the key has this revision.
fn parse_revision(text: &str) -> Result<Condition, Problem> {
    let unquoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    // `parse` alone would accept a sign.
    let is_digits = unquoted.bytes().all(|byte| byte.is_ascii_digit());
    let revision = if is_digits { unquoted.parse().ok() } else { None };
    let invalid = || Problem::invalid(format!("If-Match: '{text}' is not a revision (expected an integer)"));
    revision.map(Condition::Revision).ok_or_else(invalid)
}

/// Parses the id of a write. Returns `None` if the client sent none.
///
/// # Errors
/// Fails if a header is malformed, or only one of the two is present.
pub fn write_id(headers: &HeaderMap) -> Result<Option<WriteId>, Problem> {
    let (id, since) = match (request_id(headers)?, single_header(headers, &SINCE)?) {
        (None, None) => return Ok(None),
        (Some(id), Some(since)) => (id, since),
        _ => {
            let message = format!(
                "{REQUEST_ID} and {SINCE} must be sent together; {SINCE} is the X-Longshore-Index of any earlier \
                 response, and must be the same in every retry"
            );
            return Err(Problem::invalid(message));
        }
    };
    let since = since.parse().map_err(|_| Problem::invalid(format!("{SINCE}: '{since}' is not a Raft log index")))?;
    Ok(Some(WriteId { id, since }))
}

/// Parses the request id alone.
pub(crate) fn request_id(headers: &HeaderMap) -> Result<Option<RequestId>, Problem> {
    let Some(id) = single_header(headers, &REQUEST_ID)? else { return Ok(None) };
    let invalid = || Problem::invalid(format!("{REQUEST_ID}: '{id}' is neither a ULID nor a UUID"));
    id.parse().ok().or_else(|| parse_uuid(id)).map(Some).ok_or_else(invalid)
}

/// A UUID has the same 128 bits as a ULID.
fn parse_uuid(text: &str) -> Option<RequestId> {
    let has_groups = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    let digits = text.replace('-', "");
    let is_valid = has_groups && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    u128::from_str_radix(&digits, 16).ok().filter(|_| is_valid).map(|bits| Ulid(bits).into())
}

/// Fills in a missing `X-Longshore-Since`, as for a first attempt. `index` must be a committed log index.
pub fn default_since(headers: &mut HeaderMap, index: u64) {
    if headers.contains_key(REQUEST_ID) {
        headers.entry(SINCE).or_insert(index.into());
    }
}

/// Returns the trimmed value of a header that must occur at most once.
fn single_header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, Problem> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Problem::invalid(format!("the header {name} occurs more than once")));
    }
    let text = value
        .to_str()
        .map_err(|_| Problem::invalid(format!("the header {name} contains characters other than printable ASCII")))?;
    Ok(Some(text.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    /// Builds a header map from pairs of name and value.
    fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn conditions_are_parsed_strictly() {
        let parse = |pairs: &[_]| parse_condition(&headers(pairs)).map_err(|problem| problem.status().as_u16());
        assert_eq!(parse(&[]), Ok(None));
        for revision in ["17", " 17 ", "\"17\""] {
            assert_eq!(parse(&[(header::IF_MATCH, revision)]), Ok(Some(Condition::Revision(17))));
        }
        assert_eq!(parse(&[(header::IF_NONE_MATCH, "*")]), Ok(Some(Condition::Absent)));
        for malformed in ["", "*", "+1", "-1", "1, 2", "\"", "99999999999999999999"] {
            assert_eq!(parse(&[(header::IF_MATCH, malformed)]), Err(400), "{malformed}");
        }
        assert_eq!(parse(&[(header::IF_NONE_MATCH, "1")]), Err(400));
        assert_eq!(parse(&[(header::IF_MATCH, "1"), (header::IF_NONE_MATCH, "*")]), Err(400));
        let mut twice = headers(&[(header::IF_MATCH, "1")]);
        twice.append(header::IF_MATCH, HeaderValue::from_static("2"));
        assert!(parse_condition(&twice).is_err());
    }

    #[test]
    fn write_ids_are_parsed_strictly() {
        /// A valid request id (ULID).
        const ID: &str = "01J8ZJ3V5T0000000000000000";
        let id = ID.parse().unwrap();
        assert_eq!(write_id(&headers(&[])).unwrap(), None);
        let both = write_id(&headers(&[(REQUEST_ID, ID), (SINCE, "7")])).unwrap();
        assert_eq!(both, Some(WriteId { id, since: 7 }));
        let uuid = request_id(&headers(&[(REQUEST_ID, "00000000-0000-0000-0000-0000000001aF")])).unwrap();
        assert_eq!(uuid.map(RequestId::as_u128), Some(0x1af));
        for malformed in [
            &[(REQUEST_ID, ID)][..],
            &[(REQUEST_ID, "+0000000-0000-0000-0000-000000000001"), (SINCE, "7")],
            &[(SINCE, "7")],
            &[(REQUEST_ID, "1"), (SINCE, "7")],
            &[(REQUEST_ID, ID), (SINCE, "-1")],
        ] {
            assert!(write_id(&headers(malformed)).is_err(), "{malformed:?}");
        }
    }
}
