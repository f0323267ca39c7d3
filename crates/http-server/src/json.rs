//! Reads JSON bodies.

use crate::Problem;
use bytes::Bytes;
use serde::de::DeserializeOwned;

/// A JSON object as body. An empty body means `{}`.
///
/// # Errors
/// When the body is something else.
pub fn json<T: DeserializeOwned>(body: &Bytes) -> Result<T, Problem> {
    let body: &[u8] = if body.is_empty() { b"{}" } else { longshore_input::without_bom(body) };
    // serde would accept an array of the fields.
    if body.trim_ascii_start().first() == Some(&b'[') {
        return Err(Problem::invalid("the body: a JSON object is expected, not an array"));
    }
    serde_json::from_slice(body).map_err(|error| Problem::invalid(format!("the body: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Body {
        #[serde(default)]
        name: String,
    }

    #[test]
    fn bodies_are_strict() {
        assert_eq!(json::<Body>(&Bytes::from_static(b"")).unwrap().name, "");
        assert_eq!(json::<Body>(&Bytes::from_static(b"{\"name\":\"a\"}")).unwrap().name, "a");
        assert_eq!(json::<Body>(&Bytes::from("\u{feff}{\"name\":\"a\"} \r\n")).unwrap().name, "a");
        for wrong in ["nonsense", "{\"nam\":\"a\"}", "[]", "{} {}"] {
            assert!(json::<Body>(&Bytes::from_static(wrong.as_bytes())).is_err(), "{wrong}");
        }
    }
}
