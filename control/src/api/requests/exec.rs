//! `/v1/exec`: runs a command on workers.

use super::lines::{Streamed, done, failed, pending, stream_lines};
use super::parse;
use super::targets::{self, Targets};
use crate::api::Api;
use crate::api::access::CallerName;
use crate::api::site::Site;
use crate::workers::{Answer as Part, Event, Question};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::StreamExt as _;
use longshore_api::files::UploadedFile;
use longshore_api::requests::{Exec, ExecLine};
use longshore_http::{Input, Problem};
use longshore_wire::ask::{ExecInput, ExecOutput, ExecRequest, service};
use longshore_wire::file::FileContent;
use longshore_wire::{Code, Failure, NodeId, decode_all, encode, shorten};
use std::collections::{HashMap, HashSet};

/// The audit log truncates the command and the selector to this many bytes.
const MAX_SHOWN: usize = 512;
/// Number of workers that download a large standard input concurrently, unless the client sets `batch`.
const DOWNLOADS: usize = 128;

pub(super) async fn exec(api: Api, input: Input<0, (), Exec>) -> Streamed<ExecLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Exec { selector, nodes, batch, timeout, command, stdin_base64, stdin_file } = input.body;
    let timeout = targets::timeout(timeout)?;
    if command.is_empty() {
        return Err(Problem::invalid("command: expected an executable and its arguments, for example [\"uptime\"]"));
    }
    let command_line = shorten(command.join(" "), MAX_SHOWN);
    let to = shorten(selector.clone().unwrap_or_else(|| nodes.join(" ")), MAX_SHOWN);
    let state = site.view(api.read_newest().await);
    let targets = Targets { selector, nodes, task: None }.find(&state)?;
    let (input, kept) = match (stdin_base64, stdin_file) {
        (None, None) => (None, None),
        (Some(text), None) => {
            let bytes =
                BASE64_STANDARD.decode(text).map_err(|error| Problem::invalid(format!("stdin_base64: {error}")))?;
            (Some(ExecInput::Inline(bytes)), None)
        }
        (None, Some(UploadedFile { sha256, size, holder })) => {
            let content =
                FileContent { digest: parse("sha256", &sha256)?, holder: parse("holder", &holder)?, rate: None };
            let kept = api.files.get(content).await?;
            (Some(ExecInput::File { content: FileContent { holder: api.me, ..content }, size }), Some(kept))
        }
        (Some(_), Some(_)) => return Err(Problem::invalid("send either stdin_base64 or stdin_file, not both")),
    };
    tracing::info!(
        target: "longshore::audit",
        who = caller, command = command_line, to, workers = targets.len(),
        "audit: exec"
    );
    let answers = api.fan_out.ask(Question {
        workers: targets.iter().map(|(id, _)| *id).collect(),
        service: if input.is_some() { service::EXEC_WITH_INPUT } else { service::EXEC },
        body: encode(&ExecRequest { command, input }),
        caller,
        timeout,
        batch: targets::batch(batch, targets.len())?.or(kept.is_some().then_some(DOWNLOADS)),
        away: None,
    })?;
    let count = targets.len();
    let names = targets.into_iter().collect::<HashMap<NodeId, String>>();
    let mut ended = HashSet::new();
    let lines = answers.map(move |part| {
        // Keeps the file on this node until the stream ends.
        let _retained = &kept;
        lines(&part, names.get(&part.worker).map(String::as_str), &mut ended)
    });
    Ok(stream_lines(&api, count, lines))
}

/// Converts a part of a worker's response to output lines. `finished` holds the workers whose final line was sent.
fn lines(part: &Part, name: Option<&str>, ended: &mut HashSet<NodeId>) -> Vec<ExecLine> {
    let node = || pending(part.worker, name);
    let no_code = || Failure::unknown(Code::Internal, "the worker's response has no exit code");
    let (bytes, failure) = match &part.event {
        Event::Part(bytes) => (Some(bytes), None),
        Event::End(Ok(bytes)) => (Some(bytes), Some(no_code())),
        Event::End(Err(failure)) => (None, Some(failure.clone())),
    };
    let mut lines = Vec::new();
    for output in decode_all::<ExecOutput>(bytes.map_or(&[][..], |bytes| &bytes[..])).unwrap_or_default() {
        let mut line = ExecLine { result: node(), ..ExecLine::default() };
        match output {
            ExecOutput::Stdout(bytes) => line.set_stdout(&bytes),
            ExecOutput::Stderr(bytes) => line.set_stderr(&bytes),
            ExecOutput::Exit(code) => {
                line.result = done(node());
                line.exit_code = Some(code);
                ended.insert(part.worker);
            }
        }
        lines.push(line);
    }
    // Ignore a failure that arrives after the exit code.
    if let Some(failure) = failure
        && ended.insert(part.worker)
    {
        lines.push(ExecLine { result: failed(node(), &failure), ..ExecLine::default() });
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use serde_json::{Value, json};

    /// Returns the output lines for one worker's events, as JSON.
    fn shown(events: Vec<Event>) -> Vec<Value> {
        let mut ended = HashSet::new();
        let parts = events.into_iter().map(|event| Part { worker: NodeId::from_u128(7), event });
        parts.flat_map(|part| lines(&part, Some("w1"), &mut ended)).map(|line| json!(line)).collect()
    }

    fn bytes(outputs: &[ExecOutput]) -> Bytes {
        outputs.iter().flat_map(encode).collect::<Vec<u8>>().into()
    }

    #[test]
    fn each_worker_gets_one_final_line_however_output_is_chunked() {
        let out = ExecOutput::Stdout(b"a\n".to_vec());
        let err = ExecOutput::Stderr(b"b\n".to_vec());
        let all = [out, err, ExecOutput::Exit(3)];
        let whole = shown(vec![Event::End(Ok(bytes(&all)))]);
        assert_eq!((&whole[0]["stdout"], &whole[1]["stderr"]), (&json!("a\n"), &json!("b\n")));
        assert_eq!((&whole[2]["outcome"], &whole[2]["exit_code"]), (&json!("done"), &json!(3)));
        let lost = Failure::unknown(Code::Unavailable, "connection lost after the exit code");
        for end in [Ok(Bytes::new()), Err(lost)] {
            let parts = vec![Event::Part(bytes(&all[..2])), Event::Part(bytes(&all[2..])), Event::End(end)];
            assert_eq!(shown(parts), whole);
        }
        let failed = shown(vec![Event::End(Err(Failure::new(Code::Forbidden, "no")))]);
        assert_eq!((&failed[0]["outcome"], &failed[0]["error"]["code"]), (&json!("not_done"), &json!("forbidden")));
        assert_eq!(shown(vec![Event::End(Ok(Bytes::new()))])[0]["outcome"], "unknown");
    }
}
