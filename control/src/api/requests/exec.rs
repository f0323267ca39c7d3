//! `/v1/exec`: runs a program on workers.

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

/// Bytes of a command, and of the selector, that the log shows.
const MAX_SHOWN: usize = 512;
/// Workers that download a large input at a time, unless the caller sets `batch`.
const DOWNLOADS: usize = 128;

pub(super) async fn exec(api: Api, input: Input<0, (), Exec>) -> Streamed<ExecLine> {
    let (CallerName(caller), site) = (input.extension(), input.extension::<Site>());
    let Exec { selector, nodes, batch, timeout, command, stdin_base64, stdin_file } = input.body;
    let timeout = targets::timeout(timeout)?;
    if command.is_empty() {
        return Err(Problem::invalid("command: write the program and its arguments, for example [\"uptime\"]"));
    }
    let shown = shorten(command.join(" "), MAX_SHOWN);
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
    Ok(stream_lines(&api, count, lines))
}

/// The lines for a part of a worker's answer. `ended` holds the workers whose last line was given.
fn lines(part: &Part, name: Option<&str>, ended: &mut HashSet<NodeId>) -> Vec<ExecLine> {
    let node = || pending(part.worker, name);
    let no_code = || Failure::unknown(Code::Internal, "the worker's answer has no exit code");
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
                (line.result, line.exit_code) = (done(node()), Some(code));
                ended.insert(part.worker);
            }
        }
        lines.push(line);
    }
    // What fails after the exit code has come changes nothing.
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

    /// The lines for the parts of one worker.
    fn shown(events: Vec<Event>) -> Vec<Value> {
        let mut ended = HashSet::new();
        let parts = events.into_iter().map(|event| Part { worker: NodeId::from_u128(7), event });
        parts.flat_map(|part| lines(&part, Some("w1"), &mut ended)).map(|line| json!(line)).collect()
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
