//! `POST /v1/topics/T/records`: appends a raw body as one record, or an NDJSON body as a batch.

use super::{Store, unexpected_reply};
use crate::kv::{request_id, write_id};
use crate::{Input, Problem, Reply};
use axum::extract::State;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use longshore_api::Json;
use longshore_api::kv::Encoding;
use longshore_api::topics::{self as api, AppendQuery, Appended, Buffered, NDJSON};
use longshore_wire::topic::{
    Append, MAX_BATCH_BYTES, MAX_BATCH_RECORDS, NewRecord, OffsetRange, TopicReply, TopicRequest,
};
use longshore_wire::{Code, Failure};

/// Maximum body size. It allows for a full batch of base64 or escaped values.
pub(super) const MAX_BODY_BYTES: usize = 4 * MAX_BATCH_BYTES;

/// Handles the request that appends one record, or a batch of JSON lines, to a topic.
pub(super) async fn append<S: Store>(
    State(store): State<S>,
    input: Input<1, AppendQuery, Bytes>,
) -> Result<Reply<Json<Appended>>, Problem> {
    let Input { path: [topic], query, body, parts } = input;
    let records = if is_batch(&parts.headers) {
        parse_batch(body, &query)?
    } else {
        check_size("record", body.len())?;
        vec![NewRecord { key: query.key, value: body.into(), partition: query.partition }]
    };
    if query.buffer {
        let buffered = Buffered { topic: topic.clone(), count: records.len() as u64 };
        store.buffer(request_id(&parts.headers)?, Append { topic, records }).await?;
        return Ok(Reply::accepted(&buffered));
    }
    let request = TopicRequest::Append(Append { topic: topic.clone(), records });
    match store.request(write_id(&parts.headers)?, request).await? {
        TopicReply::Appended(ranges) => Ok(Reply::json(&describe_appended(topic, &ranges))),
        _ => Err(unexpected_reply().into()),
    }
}

/// Builds the response to an append from the offset ranges that were written in each partition.
pub(crate) fn describe_appended(topic: String, ranges: &[OffsetRange]) -> Appended {
    let (partition, offset) = ranges.first().map(|first| (first.partition, first.offset)).unwrap_or_default();
    let convert =
        |&OffsetRange { partition, offset, count }| api::OffsetRange { partition, offset, count: count.into() };
    let ranges: Vec<_> = ranges.iter().map(convert).collect();
    Appended { topic, partition, offset, count: ranges.iter().map(|range| range.count).sum(), ranges }
}

/// Converts a record from the API's type. A string value is stored as its content, and other JSON as it is.
pub(crate) fn parse_record(record: api::NewRecord) -> Result<NewRecord, String> {
    let json = record.value.get();
    let text =
        || serde_json::from_str::<String>(json).map_err(|_| "the record's value is not a valid string".to_owned());
    let value = if record.encoding == Encoding::Base64 {
        Encoding::Base64.decode(text()?).ok_or("the value is not base64 (RFC 4648 §4, with padding)")?
    } else if json.starts_with('"') {
        text()?.into_bytes()
    } else {
        json.into()
    };
    Ok(NewRecord { key: record.key, value, partition: record.partition })
}

/// Whether the request's content type is JSON lines, which makes the body a batch of records.
fn is_batch(headers: &HeaderMap) -> bool {
    let media = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    let names = [NDJSON, "application/ndjson", "application/jsonl", "application/jsonlines", "application/x-jsonlines"];
    media.is_some_and(|media| names.iter().any(|name| name.eq_ignore_ascii_case(media.trim())))
}

/// Parses a body of JSON lines into records. `defaults` supplies the key and partition that a record omits.
fn parse_batch(body: Bytes, defaults: &AppendQuery) -> Result<Vec<NewRecord>, Problem> {
    let text = longshore_input::decode(&body).map_err(|error| Problem::invalid(format!("invalid batch: {error}")))?;
    let mut records = Vec::new();
    let mut bytes = 0;
    for (number, line) in (1_u64..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty()) {
        let invalid = |reason| {
            let example = r#"{"key": "k", "value": "v"}"#;
            Problem::invalid(format!("line {number} of the batch is not a record such as {example}: {reason}"))
        };
        let mut record = parse_line(line).map_err(invalid)?;
        record.key = record.key.or_else(|| defaults.key.clone());
        record.partition = record.partition.or(defaults.partition);
        bytes += record.key.as_ref().map_or(0, String::len) + record.value.len();
        check_size("batch", bytes)?;
        if records.len() == MAX_BATCH_RECORDS {
            let message = format!("the batch is too large: the limit is {MAX_BATCH_RECORDS} records");
            return Err(Failure::new(Code::TooLarge, message).into());
        }
        records.push(record);
    }
    Ok(records)
}

/// Parses one JSON line of a batch into a record.
fn parse_line(line: &str) -> Result<NewRecord, String> {
    // serde would also accept an array of the field values.
    if !line.starts_with('{') {
        return Err("expected a JSON object".to_owned());
    }
    parse_record(
        serde_json::from_str(line).map_err(|error| format!("{:.200}", error.to_string().replace("line 1 ", "")))?,
    )
}

/// Checks the size limit here as well as in the cluster, because a larger request might not fit into a worker's
/// message.
fn check_size(what: &str, bytes: usize) -> Result<(), Failure> {
    if bytes > MAX_BATCH_BYTES {
        let message = format!("the {what} is too large: the limit is {MAX_BATCH_BYTES} bytes of keys and values");
        return Err(Failure::new(Code::TooLarge, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_accepts_text_json_and_base64_in_any_text_encoding() {
        let lines =
            [r#"{"key":"a","value":"x\n"}"#, "", r#"{"value":{"z":1.10}}"#, r#"{"value":"/w==","encoding":"base64"}"#];
        let record =
            |key: &str, value: &[u8]| NewRecord { key: Some(key.into()), value: value.into(), partition: None };
        let windows = format!("\u{feff}{}\r\n", lines.join("\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for body in [lines.join("\n").into(), windows.into(), utf16.into()] {
            let records = parse_batch(body, &AppendQuery { key: Some("k".into()), ..AppendQuery::default() }).unwrap();
            assert_eq!(records, [record("a", b"x\n"), record("k", br#"{"z":1.10}"#), record("k", b"\xff")]);
        }
    }

    #[test]
    fn line_that_is_not_a_record_is_rejected() {
        for line in
            ["text", "{", "{}", r#"["k","v"]"#, r#"{"value":1,"kee":"k"}"#, r#"{"value":1,"encoding":"base64"}"#]
        {
            assert!(parse_line(line).is_err(), "{line}");
        }
    }
}
