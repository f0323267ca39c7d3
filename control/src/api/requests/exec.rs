//! `/v1/exec`: runs a program on workers.
//!
//! Each line is JSON: `{node, node_name, stdout}` or `{…, stderr}` with what the program writes, and at the end of each worker
//! `{…, outcome, exit_code}` or `{…, outcome, error}`. Output that is not UTF-8 is also in `stdout_base64` or `stderr_base64`.

use super::targets::{self, Targets, Timeout};
use super::{add_failure, answer_lines};
use crate::api::access::CallerName;
use crate::api::read::json;
use crate::api::{Answer, Api};
use crate::workers::{Answer as Part, Event, Question};
use axum::extract::Extension;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::StreamExt as _;
use longshore_http::Problem;
use longshore_wire::ask::{ExecInput, ExecOutput, ExecRequest, service};
use longshore_wire::file::FileContent;
use longshore_wire::{Code, Digest, Failure, NodeId, decode_all, encode, shorten};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};

/// Bytes of a command, and of the selector, that the log shows.
const MAX_SHOWN: usize = 512;
/// Workers that download a large input at a time, unless the caller sets `batch`.
const DOWNLOADS: usize = 128;

/// Body of the request.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Exec {
    #[serde(rename = "where")]
    selector: Option<String>,
    #[serde(default)]
    nodes: Vec<String>,
    /// Most workers at a time: a number, or a part of all as `10%`.
    batch: Option<Value>,
    #[serde(default, alias = "timeout_ms")]
    timeout: Timeout,
    /// The program and its arguments.
    command: Vec<String>,
    stdin_base64: Option<String>,
    /// For input that does not fit into the body.
    stdin_file: Option<Uploaded>,
}

/// What `PUT /v1/files` has answered.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Uploaded {
    sha256: Digest,
    size: u64,
    holder: NodeId,
}

pub(in crate::api) async fn exec(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    body: Bytes,
) -> Answer {
    let Exec { selector, nodes, batch, timeout: Timeout(timeout), command, stdin_base64, stdin_file } = json(&body)?;
    if command.is_empty() {
        return Err(Problem::invalid("command: write the program and its arguments, for example [\"uptime\"]"));
    }
    let shown = shorten(command.join(" "), MAX_SHOWN);
    let to = shorten(selector.clone().unwrap_or_else(|| nodes.join(" ")), MAX_SHOWN);
    let state = api.read_newest().await;
    let targets = Targets { selector, nodes, task: None }.find(&state)?;
    let (input, kept) = match (stdin_base64, stdin_file) {
        (None, None) => (None, None),
        (Some(text), None) => {
            let bytes =
                BASE64_STANDARD.decode(text).map_err(|error| Problem::invalid(format!("stdin_base64: {error}")))?;
            (Some(ExecInput::Inline(bytes)), None)
        }
        (None, Some(Uploaded { sha256, size, holder })) => {
            let content = FileContent { digest: sha256, holder, rate: None };
            let kept = api.files.get(content).await?;
            (Some(ExecInput::File { content: FileContent { holder: api.me, ..content }, size }), Some(kept))
        }
        (Some(_), Some(_)) => return Err(Problem::invalid("send either stdin_base64 or stdin_file, not both")),
    };
    tracing::info!(target: "longshore::audit", who = caller, command = shown, to, workers = targets.len(), "audit: exec");
    let answers = api.fan_out.ask(Question {
        workers: targets.iter().map(|(id, _)| *id).collect(),
        service: if input.is_some() { service::EXEC_WITH_INPUT } else { service::EXEC },
        body: encode(&ExecRequest { command, input }),
        caller,
        timeout,
        batch: targets::batch(batch, targets.len())?.or(kept.is_some().then_some(DOWNLOADS)),
        away: None,
    })?;
    let (count, names) = (targets.len(), targets.into_iter().collect::<HashMap<NodeId, String>>());
    let mut ended = HashSet::new();
    let lines = answers.map(move |part| {
        let _kept = &kept;
        lines(&part, names.get(&part.worker).map(String::as_str), &mut ended)
    });
    Ok(answer_lines(&api, count, lines))
}

/// The lines for a part of a worker's answer. `ended` holds the workers whose last line was given.
fn lines(part: &Part, name: Option<&str>, ended: &mut HashSet<NodeId>) -> String {
    let line = || json!({"node": part.worker, "node_name": name});
    let no_code = || Failure::unknown(Code::Internal, "the worker's answer has no exit code");
    let (bytes, failure) = match &part.event {
        Event::Part(bytes) => (Some(bytes), None),
        Event::End(Ok(bytes)) => (Some(bytes), Some(no_code())),
        Event::End(Err(failure)) => (None, Some(failure.clone())),
    };
    let mut text = String::new();
    for output in decode_all::<ExecOutput>(bytes.map_or(&[][..], |bytes| &bytes[..])).unwrap_or_default() {
        let mut line = line();
        match output {
            ExecOutput::Stdout(bytes) => add_output(&mut line, "stdout", &bytes),
            ExecOutput::Stderr(bytes) => add_output(&mut line, "stderr", &bytes),
            ExecOutput::Exit(code) => {
                (line["outcome"], line["exit_code"]) = ("done".into(), code.into());
                ended.insert(part.worker);
            }
        }
        text.push_str(&format!("{line}\n"));
    }
    // What fails after the exit code has come changes nothing.
    if let Some(failure) = failure
        && ended.insert(part.worker)
    {
        let mut end = line();
        add_failure(&mut end, &failure);
        text.push_str(&format!("{end}\n"));
    }
    text
}

fn add_output(line: &mut Value, stream: &str, bytes: &[u8]) {
    line[stream] = String::from_utf8_lossy(bytes).into();
    if str::from_utf8(bytes).is_err() {
        line[format!("{stream}_base64")] = BASE64_STANDARD.encode(bytes).into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines for the parts of one worker.
    fn shown(events: Vec<Event>) -> Vec<Value> {
        let mut ended = HashSet::new();
        let parts = events.into_iter().map(|event| Part { worker: NodeId::from_u128(7), event });
        let text: String = parts.map(|part| lines(&part, Some("w1"), &mut ended)).collect();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn bytes(outputs: &[ExecOutput]) -> Bytes {
        outputs.iter().flat_map(encode).collect::<Vec<u8>>().into()
    }

    #[test]
    fn each_worker_has_one_line_with_its_end_whatever_the_parts() {
        let (out, err) = (ExecOutput::Stdout(b"a\n".to_vec()), ExecOutput::Stderr(b"b\n".to_vec()));
        let all = [out, err, ExecOutput::Exit(3)];
        let whole = shown(vec![Event::End(Ok(bytes(&all)))]);
        assert_eq!((&whole[0]["stdout"], &whole[1]["stderr"]), (&json!("a\n"), &json!("b\n")));
        assert_eq!((&whole[2]["outcome"], &whole[2]["exit_code"]), (&json!("done"), &json!(3)));
        let lost = Failure::unknown(Code::Unavailable, "lost after the last word");
        for end in [Ok(Bytes::new()), Err(lost)] {
            let parts = vec![Event::Part(bytes(&all[..2])), Event::Part(bytes(&all[2..])), Event::End(end)];
            assert_eq!(shown(parts), whole);
        }
        let failed = shown(vec![Event::End(Err(Failure::new(Code::Forbidden, "no")))]);
        assert_eq!((&failed[0]["outcome"], &failed[0]["error"]["code"]), (&json!("not_done"), &json!("forbidden")));
        assert_eq!(shown(vec![Event::End(Ok(Bytes::new()))])[0]["outcome"], "unknown");
    }
}
