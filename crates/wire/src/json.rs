//! Lossless handling of user JSON in requests and replies. A `serde_json::Value` would round long numbers and turn
//! `4.20` into `4.2`.

use serde::{Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value};
use std::collections::HashMap;

/// A JSON document that serializes, compact or pretty, with its numbers exactly as they were written.
#[derive(Debug)]
pub struct ExactJson<'a> {
    /// The document's source text, which preserves the spelling of its numbers.
    text: &'a RawValue,
    value: Value,
}

impl<'a> ExactJson<'a> {
    /// Parses a document.
    ///
    /// # Errors
    /// Fails if the input is not JSON, or exceeds `serde_json`'s recursion limit.
    pub fn parse(json: &'a [u8]) -> serde_json::Result<Self> {
        Ok(Self { value: serde_json::from_slice(json)?, text: serde_json::from_slice(json)? })
    }
}

impl Serialize for ExactJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        JsonNode(&self.value, self.text).serialize(serializer)
    }
}

/// A value and its source text. The value determines the key order, and bounds the recursion.
struct JsonNode<'a>(&'a Value, &'a RawValue);

impl Serialize for JsonNode<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, text) = self;
        match value {
            Value::Number(_) => text.serialize(serializer),
            Value::Array(items) => {
                let texts: Vec<&RawValue> = serde_json::from_str(text.get()).map_err(serde::ser::Error::custom)?;
                serializer.collect_seq(items.iter().zip(texts).map(|(item, text)| JsonNode(item, text)))
            }
            Value::Object(fields) => serialize_object(fields, text, serializer),
            _ => value.serialize(serializer),
        }
    }
}

fn serialize_object<S: Serializer>(
    fields: &Map<String, Value>,
    text: &RawValue,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let texts: HashMap<String, &RawValue> = serde_json::from_str(text.get()).map_err(serde::ser::Error::custom)?;
    serializer.collect_map(fields.iter().filter_map(|(key, value)| Some((key, JsonNode(value, texts.get(key)?)))))
}

/// Embeds bytes in a JSON document: valid JSON as it is, and other text as a string. Returns `None` for binary data.
pub fn embed(bytes: &[u8]) -> Option<Box<RawValue>> {
    let text = str::from_utf8(bytes).ok()?;
    ExactJson::parse(bytes).and_then(|json| to_raw_value(&json)).or_else(|_| to_raw_value(text)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_preserved_in_compact_and_pretty_output() {
        let text = b" {\"z\": [89014103211118510720123,\n 4.20, -0, 1E3], \"a\\n\": \"\\u00e9 \", \"e\": {}}\n";
        let compact = serde_json::to_string(&ExactJson::parse(text).unwrap()).unwrap();
        assert_eq!(compact, r#"{"z":[89014103211118510720123,4.20,-0,1E3],"a\n":"é ","e":{}}"#);
        assert_eq!(serde_json::to_string_pretty(&ExactJson::parse(b"[0.10]").unwrap()).unwrap(), "[\n  0.10\n]");
        assert!(ExactJson::parse(("[".repeat(100_000) + &"]".repeat(100_000)).as_bytes()).is_err());
    }
}
