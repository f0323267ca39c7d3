//! Converts between HTTP headers and values, and selects the codec for a content type.

use crate::connectors::Settings;
use crate::format::{Format, MAX_MESSAGE_BYTES, Named};
use crate::prelude::*;
use anyhow::{Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use std::collections::BTreeMap;

const ANY: &str = "*/*";
const BINARY: &str = "application/octet-stream";
/// Content types and their codecs. The first type listed for a codec is the one that is sent.
const KNOWN: &[(&str, &str)] = &[
    ("application/json", "json"),
    ("application/msgpack", "msgpack"),
    ("application/vnd.msgpack", "msgpack"),
    ("application/x-msgpack", "msgpack"),
    ("application/yaml", "yaml"),
    (BINARY, "binary"),
    ("text/csv", "csv"),
    ("text/plain", "string"),
    ("text/html", "string"),
    ("text/syslog", "syslog"),
];

/// The `mime_mapping` setting.
pub(crate) type Mapping = BTreeMap<String, Named>;

pub(crate) struct Formats {
    /// Always contains [`ANY`].
    by_type: BTreeMap<String, Format>,
    /// Sent if no header sets a content type.
    default_type: HeaderValue,
}

impl Formats {
    /// The `codec` setting acts as the mapping for `*/*`. The built-in types apply only if `*/*` is not mapped.
    pub(crate) fn new(settings: &Settings, given: &Mapping) -> Result<Self> {
        let general = given.get(ANY).or(settings.codec.as_ref());
        let mut mapping: Mapping = match general {
            Some(codec) => [(ANY.to_owned(), codec.clone())].into(),
            None => {
                let known = KNOWN.iter().chain(&[(ANY, "binary")]);
                known.map(|&(kind, codec)| (kind.to_owned(), Named::Plain(codec.to_owned()))).collect()
            }
        };
        mapping.extend(given.clone());
        let sent = general.map_or("json", Named::name);
        let mut types = given.iter().map(|(kind, codec)| (kind.as_str(), codec.name())).chain(KNOWN.iter().copied());
        let default_type = types.find(|&(kind, codec)| kind != ANY && codec == sent).map_or(BINARY, |(kind, _)| kind);
        let formats = mapping.iter().map(|(kind, codec)| Ok((kind.to_lowercase(), settings.format_with(codec)?)));
        Ok(Self { by_type: formats.collect::<Result<_>>()?, default_type: default_type.parse()? })
    }

    pub(crate) fn of(&self, headers: &HeaderMap) -> &Format {
        let header = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or(ANY);
        let kind = header.split(';').next().unwrap_or(header).trim().to_lowercase();
        self.by_type.get(&kind).unwrap_or(&self.by_type[ANY])
    }

    /// Encodes values and their metadata as a body. Sets the content type if it is missing.
    pub(crate) async fn body(&self, headers: &mut HeaderMap, elements: &[(&Value<'_>, &Value<'_>)]) -> Result<Vec<u8>> {
        headers.entry(CONTENT_TYPE).or_insert(self.default_type.clone());
        let mut encoder = self.of(headers).encoder()?;
        let mut body = Vec::new();
        for (value, meta) in elements {
            encoder.encode(value, meta, &mut body).await?;
        }
        encoder.finish(&mut body)?;
        Ok(body)
    }
}

pub(crate) async fn read_body(body: impl Body<Error: std::error::Error + Send + Sync + 'static>) -> Result<Bytes> {
    let whole = Limited::new(body, MAX_MESSAGE_BYTES).collect().await;
    Ok(whole.map_err(|error| anyhow!("cannot read the body (at most {MAX_MESSAGE_BYTES} bytes): {error}"))?.to_bytes())
}

/// Converts headers to a record that maps each name to a list of strings.
pub(crate) fn headers_to_value(headers: &HeaderMap) -> Value<'static> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    headers.keys().map(|name| (name.to_string(), headers.get_all(name).iter().map(text).collect::<Vec<_>>())).collect()
}

/// Parses headers from a record that maps each name to a value or a list of values.
pub(crate) fn headers_from_value(record: Option<&Value>) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, values) in record.and_then(Value::as_object).into_iter().flatten() {
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            let text = value.as_str().map_or_else(|| value.encode(), str::to_owned);
            headers.append(name.parse::<HeaderName>()?, text.parse()?);
        }
    }
    // A Content-Length that a script copied from another message would be wrong.
    headers.remove(hyper::header::CONTENT_LENGTH);
    Ok(headers)
}
