//! Converts between HTTP headers and values, and selects the codec for a content type.

pub(crate) mod client;
mod flush_tracker;
pub(crate) mod retry;

use crate::connectors::ConnectorSettings;
use crate::event::Event;
use crate::format::{Format, MAX_MESSAGE_BYTES, NamedConfig};
use crate::hub::{Context, Outlet};
use crate::prelude::*;
use crate::troy::parse_json;
use anyhow::{Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use std::collections::BTreeMap;

const ANY_TYPE: &str = "*/*";
const BINARY_TYPE: &str = "application/octet-stream";
/// Content types and their codecs. The first type listed for a codec is the one that is sent.
const BUILTIN_TYPES: &[(&str, &str)] = &[
    ("application/json", "json"),
    ("application/msgpack", "msgpack"),
    ("application/vnd.msgpack", "msgpack"),
    ("application/x-msgpack", "msgpack"),
    ("application/yaml", "yaml"),
    (BINARY_TYPE, "binary"),
    ("text/csv", "csv"),
    ("text/plain", "string"),
    ("text/html", "string"),
    ("text/syslog", "syslog"),
];

/// The `mime_mapping` setting.
pub(crate) type MimeMapping = BTreeMap<String, NamedConfig>;

/// The format (codec and processors) for each HTTP content type.
pub(crate) struct MimeFormats {
    /// Always contains [`ANY_TYPE`].
    by_type: BTreeMap<String, Format>,
    /// Sent if no header sets a content type.
    default_type: HeaderValue,
}

impl MimeFormats {
    /// The `codec` setting acts as the mapping for `*/*`. The built-in types apply only if `*/*` is not mapped.
    pub(crate) fn new(settings: &ConnectorSettings, configured: &MimeMapping) -> Result<Self> {
        let fallback_codec = configured.get(ANY_TYPE).or(settings.codec.as_ref());
        let mut mapping: MimeMapping = match fallback_codec {
            Some(codec) => [(ANY_TYPE.to_owned(), codec.clone())].into(),
            None => {
                let known = BUILTIN_TYPES.iter().chain(&[(ANY_TYPE, "binary")]);
                known
                    .map(|&(content_type, codec)| (content_type.to_owned(), NamedConfig::Plain(codec.to_owned())))
                    .collect()
            }
        };
        mapping.extend(configured.clone());
        let default_codec = fallback_codec.map_or("json", NamedConfig::name);
        let mut types = configured
            .iter()
            .map(|(content_type, codec)| (content_type.as_str(), codec.name()))
            .chain(BUILTIN_TYPES.iter().copied());
        let default_type = types
            .find(|&(content_type, codec)| content_type != ANY_TYPE && codec == default_codec)
            .map_or(BINARY_TYPE, |(content_type, _)| content_type);
        let formats =
            mapping.iter().map(|(content_type, codec)| Ok((content_type.to_lowercase(), settings.format_with(codec)?)));
        Ok(Self { by_type: formats.collect::<Result<_>>()?, default_type: default_type.parse()? })
    }

    /// Returns the format for the `Content-Type` header, or else the fallback format.
    pub(crate) fn for_headers(&self, headers: &HeaderMap) -> &Format {
        let header = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or(ANY_TYPE);
        let content_type = header.split(';').next().unwrap_or(header).trim().to_lowercase();
        self.by_type.get(&content_type).unwrap_or(&self.by_type[ANY_TYPE])
    }

    /// Encodes values and their metadata as a body. Sets the content type if it is missing.
    pub(crate) async fn encode_body(
        &self,
        headers: &mut HeaderMap,
        elements: &[(&Value<'_>, &Value<'_>)],
    ) -> Result<Vec<u8>> {
        headers.entry(CONTENT_TYPE).or_insert(self.default_type.clone());
        let mut encoder = self.for_headers(headers).encoder()?;
        let mut body = Vec::new();
        for (value, meta) in elements {
            encoder.encode(value, meta, &mut body).await?;
        }
        encoder.finish(&mut body)?;
        Ok(body)
    }
}

pub(crate) async fn read_body(body: impl Body<Error: std::error::Error + Send + Sync + 'static>) -> Result<Bytes> {
    let collected = Limited::new(body, MAX_MESSAGE_BYTES).collect().await;
    Ok(collected
        .map_err(|error| anyhow!("cannot read the body (at most {MAX_MESSAGE_BYTES} bytes): {error}"))?
        .to_bytes())
}

/// Converts headers to a record that maps each name to a list of strings.
pub(crate) fn headers_to_value(headers: &HeaderMap) -> Value<'static> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    headers.keys().map(|name| (name.to_string(), headers.get_all(name).iter().map(text).collect::<Vec<_>>())).collect()
}

/// Parses the `headers` setting.
pub(crate) fn headers_from_config(headers: &serde_json::Map<String, serde_json::Value>) -> Result<HeaderMap> {
    headers_from_value(Some(&parse_json(serde_json::to_vec(headers)?)?))
}

/// Parses headers from a record that maps each name to a value or a list of values.
pub(crate) fn headers_from_value(record: Option<&Value>) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, values) in record.and_then(Value::as_object).into_iter().flatten() {
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            let text = value.as_str().map_or_else(|| value.encode(), str::to_owned);
            // As text, a value could only be ASCII.
            headers.append(name.parse::<HeaderName>()?, text.into_bytes().try_into()?);
        }
    }
    // A Content-Length that a script copied from another message would be wrong.
    headers.remove(hyper::header::CONTENT_LENGTH);
    Ok(headers)
}

/// Creates the outlet for the reply to `request`, and copies the request's `$correlation` metadata to it.
pub(crate) fn reply_outlet<'a>(context: Context<'a>, origin: EventOriginUri, request: &Event) -> Outlet<'a> {
    let mut outlet = Outlet::new(context, origin).replying_to(&request.watchers);
    if let Some(correlation) = request.elements().next().and_then(|(_, meta)| meta.get("correlation")) {
        outlet.meta.try_insert("correlation", correlation.clone_static());
    }
    outlet
}

#[cfg(test)]
mod tests {
    use super::*;
    use tremor_value::literal;

    #[test]
    fn header_value_may_be_any_text_but_not_a_second_line() {
        let headers = headers_from_value(Some(&literal!({"x-site": "Köln"}))).unwrap();
        assert_eq!(headers_to_value(&headers), literal!({"x-site": ["Köln"]}));
        assert!(headers_from_value(Some(&literal!({"x-site": "a\r\nb: c"}))).is_err());
    }
}
