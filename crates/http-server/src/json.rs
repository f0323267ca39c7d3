//! Parses JSON request bodies.

use crate::Problem;
use bytes::Bytes;
use serde::de::DeserializeOwned;

/// Parses a body that holds a JSON object. An empty body is treated as `{}`.
///
/// # Errors
/// Fails if the body is not a JSON object of type `T`.
pub fn json<T: DeserializeOwned>(body: &Bytes) -> Result<T, Problem> {
    let body = longshore_input::decode(if body.is_empty() { b"{}" } else { body }).map_err(invalid_body)?;
    // serde would also accept an array of the field values.
    if body.trim_start().starts_with('[') {
        return Err(Problem::invalid("invalid request body: expected a JSON object, not an array"));
    }
    serde_json::from_str(&body).map_err(invalid_body)
}

fn invalid_body(error: impl std::fmt::Display) -> Problem {
    Problem::invalid(format!("invalid request body: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sample request body with one known field.
    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Body {
        #[serde(default)]
        name: String,
    }

    #[test]
    fn body_must_be_an_object_with_known_fields() {
        assert_eq!(json::<Body>(&Bytes::from_static(b"")).unwrap().name, "");
        assert_eq!(json::<Body>(&Bytes::from_static(b"{\"name\":\"a\"}")).unwrap().name, "a");
        assert_eq!(json::<Body>(&Bytes::from("\u{feff}{\"name\":\"a\"} \r\n")).unwrap().name, "a");
        for invalid in ["nonsense", "{\"nam\":\"a\"}", "[]", "{} {}"] {
            assert!(json::<Body>(&Bytes::from_static(invalid.as_bytes())).is_err(), "{invalid}");
        }
    }
}
