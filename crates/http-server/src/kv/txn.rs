//! `POST /v1/kv/txn`: parses a transaction from JSON and executes it.
//!
//! ```text
//! {"if":   [{"key": "a", "revision": 7}, {"key": "b", "absent": true},
//!           {"key": "c", "exists": true}, {"key": "d", "value": "x"}],
//!  "then": [{"put": "a", "value": "y", "lease": 12}, {"delete": "d"}, {"get": "c"}],
//!  "else": [{"get": "a"}]}
//! ```
//!
//! A binary value needs `"encoding": "base64"`.

use super::{REVISION, Store, api_entry, unexpected_reply, write_id};
use crate::topics::{describe_appended, parse_record};
use crate::{Input, Problem, Reply, convert};
use axum::extract::State;
use longshore_api::kv::{self as api, Encoding, KeyAbsent, KeyDeleted, KeyWritten, TxnResponse, TxnResult};
use longshore_api::topics::TopicCommitted;
use longshore_api::{Consistency, Json};
use longshore_wire::kv::{Compare, Condition, KvReply, KvRequest, MAX_TXN_BYTES, Txn, TxnOp, TxnReply};
use longshore_wire::topic::{Append, Commit, CommitOffset, NewRecord};

/// Maximum body size. It allows for base64 or escaped values, and for the JSON structure around them.
pub(super) const MAX_BODY_BYTES: usize = 4 * MAX_TXN_BYTES;

/// Executes a transaction, and returns the result of each operation in the branch that ran.
pub(super) async fn txn<S: Store>(
    State(store): State<S>,
    input: Input<0, (), api::Txn>,
) -> Result<Reply<Json<TxnResponse>>, Problem> {
    let id = write_id(&input.parts.headers)?;
    let consistency = input.body.consistency;
    let txn = parse_txn(input.body)?;
    let keys = |ops: &[TxnOp]| ops.iter().map(|op| key_or_topic(op).to_owned()).collect::<Vec<_>>();
    let then = keys(&txn.then);
    let otherwise = keys(&txn.otherwise);
    let is_read =
        txn.compare.is_empty() && otherwise.is_empty() && txn.then.iter().all(|op| matches!(op, TxnOp::Get { .. }));
    let request = match consistency {
        None => KvRequest::Txn(txn),
        Some(consistency @ (Consistency::Linearizable | Consistency::Local)) if is_read => {
            KvRequest::GetMany { keys: then.clone(), consistency: convert::consistency(consistency) }
        }
        Some(_) => {
            let message =
                "`consistency` must be `linearizable` or `local`, and needs a transaction that only gets keys";
            return Err(Problem::invalid(message));
        }
    };
    let TxnReply { revision, unmet, results } = match store.request(id, request).await? {
        KvReply::Txn(reply) => reply,
        other => return Err(unexpected_reply(&other)),
    };
    let keys = if unmet.is_none() { then } else { otherwise };
    let results = keys.into_iter().zip(results).map(|(key, reply)| txn_result(key, reply)).collect();
    Ok(Reply::json(&TxnResponse { succeeded: unmet.is_none(), unmet, revision, results }).header(REVISION, revision))
}

fn parse_txn(body: api::Txn) -> Result<Txn, Problem> {
    Ok(Txn {
        compare: body.compare.into_iter().map(parse_compare).collect::<Result<_, _>>()?,
        then: body.then.into_iter().map(parse_op).collect::<Result<_, _>>()?,
        otherwise: body.otherwise.into_iter().map(parse_op).collect::<Result<_, _>>()?,
    })
}

fn parse_compare(body: api::Compare) -> Result<Compare, Problem> {
    let api::Compare { key, absent, exists, revision, value, encoding } = body;
    let condition = match (absent, exists, revision, value) {
        (Some(true), None, None, None) => Condition::Absent,
        (None, Some(true), None, None) => Condition::Exists,
        (None, None, Some(revision), None) => Condition::Revision(revision),
        (None, None, None, Some(text)) => Condition::Value(decode_value(&key, text, encoding)?),
        _ => {
            let choices = "one of \"absent\": true, \"exists\": true, \"revision\": N, \"value\": TEXT";
            return Err(Problem::invalid(format!(
                "invalid transaction: the comparison for key '{key}' must have {choices}"
            )));
        }
    };
    Ok(Compare { key, condition })
}

/// Parses an operation. Each kind takes its own fields out of `body`; if any field remains, the operation is rejected.
fn parse_op(mut body: api::TxnOp) -> Result<TxnOp, Problem> {
    let op = if let Some(key) = body.put.take() {
        let value = decode_value(&key, body.value.take().ok_or_else(invalid_op)?, body.encoding)?;
        TxnOp::Put { key, value, lease: body.lease.take() }
    } else if let Some(key) = body.delete.take() {
        TxnOp::Delete { key }
    } else if let Some(key) = body.get.take() {
        TxnOp::Get { key }
    } else if let Some(topic) = body.append.take() {
        TxnOp::Append(Append { records: take_records(&topic, &mut body)?, topic })
    } else {
        let (topic, offset) = body.commit.take().zip(body.offset.take()).ok_or_else(invalid_op)?;
        let offset = CommitOffset {
            partition: body.partition.take().unwrap_or(0),
            offset,
            expect: body.expect.take(),
            last_seek: None,
        };
        TxnOp::Commit(Commit {
            topic,
            group: body.group.take().unwrap_or_default(),
            offsets: vec![offset],
            ..Commit::default()
        })
    };
    match body {
        api::TxnOp {
            put: None,
            delete: None,
            get: None,
            value: None,
            encoding: _,
            lease: None,
            append: None,
            key: None,
            records: None,
            commit: None,
            group: None,
            partition: None,
            offset: None,
            expect: None,
        } => Ok(op),
        _ => Err(invalid_op()),
    }
}

/// Takes the records of an append operation out of `body`: either its `records` list or its single `value`.
fn take_records(topic: &str, body: &mut api::TxnOp) -> Result<Vec<NewRecord>, Problem> {
    if let Some(records) = body.records.take_if(|_| body.encoding == Encoding::Utf8) {
        return records.into_iter().map(|record| parse_record(record).map_err(Problem::invalid)).collect();
    }
    let value = decode_value(topic, body.value.take().ok_or_else(invalid_op)?, body.encoding)?;
    Ok(vec![NewRecord { key: body.key.take(), value, partition: body.partition.take() }])
}

/// The error for a transaction operation that has none of the valid forms.
fn invalid_op() -> Problem {
    Problem::invalid(concat!(
        r#"an operation must be {"put": KEY, "value": TEXT}, with or without a lease, {"delete": KEY}, {"get": KEY}, "#,
        r#"{"append": TOPIC, "key": KEY, "value": TEXT}, {"append": TOPIC, "records": […]} or "#,
        r#"{"commit": TOPIC, "group": GROUP, "partition": N, "offset": N}"#,
    ))
}

fn decode_value(key: &str, text: String, encoding: Encoding) -> Result<Vec<u8>, Problem> {
    encoding
        .decode(text)
        .ok_or_else(|| Problem::invalid(format!("the value of '{key}' is not base64 (RFC 4648 §4, with padding)")))
}

/// The key or topic that a transaction operation refers to.
fn key_or_topic(op: &TxnOp) -> &str {
    op.key().or(op.topic()).unwrap_or_default()
}

/// Converts the store's reply to one transaction operation to the HTTP API's type.
fn txn_result(key: String, reply: KvReply) -> TxnResult {
    match reply {
        KvReply::Written { revision, created } => TxnResult::Written(KeyWritten { key, revision, created }),
        KvReply::Deleted { revision, existed } => TxnResult::Deleted(KeyDeleted { key, revision, existed }),
        KvReply::Entry(Some(entry)) => TxnResult::Found(api_entry(entry)),
        KvReply::Appended(ranges) => TxnResult::Appended(describe_appended(key, &ranges)),
        KvReply::Committed => TxnResult::Committed(TopicCommitted { topic: key, committed: true }),
        _ => TxnResult::Absent(KeyAbsent { key, absent: true }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a transaction from its JSON request body.
    fn parse(text: &str) -> Result<Txn, Problem> {
        parse_txn(crate::json(&text.to_owned().into())?)
    }

    #[test]
    fn transaction_is_parsed_from_json() {
        let text = r#"{"if": [{"key": "a", "revision": 7}, {"key": "b", "absent": true}, {"key": "c", "exists": true},
            {"key": "d", "value": "//4=", "encoding": "base64"}],
            "then": [{"put": "a", "value": "", "lease": 12}, {"delete": "d"}], "else": [{"get": "a"}]}"#;
        let txn = parse(text).unwrap();
        let conditions: Vec<_> = txn.compare.into_iter().map(|compare| compare.condition).collect();
        let value = Condition::Value(vec![0xff, 0xfe]);
        assert_eq!(conditions, [Condition::Revision(7), Condition::Absent, Condition::Exists, value]);
        let put = TxnOp::Put { key: "a".to_owned(), value: vec![], lease: Some(12) };
        assert_eq!(txn.then, [put, TxnOp::Delete { key: "d".to_owned() }]);
        assert_eq!(txn.otherwise, [TxnOp::Get { key: "a".to_owned() }]);
        assert_eq!(parse("{}").unwrap(), Txn::default());
    }

    #[test]
    fn ambiguous_transaction_is_rejected() {
        for invalid in [
            r#"{"if": [{"key": "a"}]}"#,
            r#"{"if": [{"key": "a", "absent": false}]}"#,
            r#"{"if": [{"key": "a", "absent": true, "revision": 1}]}"#,
            r#"{"then": [{"put": "a"}]}"#,
            r#"{"then": [{"put": "a", "value": "b", "encoding": "hex"}]}"#,
            r#"{"then": [{"put": "a", "value": "b", "encoding": "base64"}]}"#,
            r#"{"then": [{"get": "a", "value": "b"}]}"#,
            r#"{"then": [{"put": "a", "value": "b", "delete": "c"}]}"#,
            r#"{"then": [{"append": "t"}]}"#,
            r#"{"then": [{"append": "t", "value": "b", "records": []}]}"#,
            r#"{"then": [{"commit": "t", "group": "g"}]}"#,
            r#"{"then": [{"put": "a", "value": "b", "offset": 1}]}"#,
            r#"{"do": []}"#,
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
