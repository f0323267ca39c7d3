//! `/v1/exec`: runs a command on workers.

use crate::api::Api;
use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::lines::{LinesResponse, done, failed, pending, stream_lines};
use crate::api::views::read::parse_field;
use crate::api::views::targets::{self, Targets};
use crate::workers::{FanOutRequest, ResponseEvent, WorkerResponse as Part};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::StreamExt as _;
use longshore_api::files::UploadedFile;
use longshore_api::requests::{Exec, ExecLine};
use longshore_http::{Input, Problem};
use longshore_wire::file::FileContent;
use longshore_wire::job::{ExecInput, ExecOutput, ExecRequest, handler};
use longshore_wire::{Code, Failure, NodeId, decode_all, encode, shorten};
use std::collections::{HashMap, HashSet};

/// The audit log truncates the selector to this many bytes. It omits the command, which may contain a password.
const MAX_LOGGED_BYTES: usize = 512;
/// Number of workers that download a large standard input concurrently, unless the client sets `batch`.
const DEFAULT_DOWNLOAD_BATCH: usize = 128;

/// Runs a command on the selected workers, and streams their output and exit codes as JSON lines.
pub(super) async fn exec(api: Api, input: Input<0, (), Exec>) -> LinesResponse<ExecLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Exec { selector, nodes, batch, timeout, command, stdin_base64, stdin_file } = input.body;
    let timeout = targets::parse_timeout(timeout)?;
    check_command(&command)?;
    let to = shorten(selector.clone().unwrap_or_else(|| nodes.join(" ")), MAX_LOGGED_BYTES);
    let state = site.view(api.read_best_effort().await);
    let targets = Targets { selector, nodes, task: None }.resolve(&state)?;
    let mut input = parse_input(stdin_base64, stdin_file)?;
    let mut cached_file = None;
    if let Some(ExecInput::File { content, .. }) = &mut input {
        cached_file = Some(api.files.get(*content).await?);
        content.holder = api.node_id;
    }
    tracing::info!(
        target: "longshore::audit",
        who = caller, to, workers = targets.len(),
        "audit: exec"
    );
    let responses = api.fan_out.stream_responses(FanOutRequest {
        workers: targets.iter().map(|(id, _)| *id).collect(),
        handler: if input.is_some() { handler::EXEC_WITH_INPUT } else { handler::EXEC },
        body: encode(&ExecRequest { command, input, tail_only: false }),
        caller,
        timeout,
        max_concurrency: targets::parse_batch(batch, targets.len())?
            .or(cached_file.is_some().then_some(DEFAULT_DOWNLOAD_BATCH)),
        disconnect_timeout: None,
    })?;
    let count = targets.len();
    let names = targets.into_iter().collect::<HashMap<NodeId, String>>();
    let mut finished = HashSet::new();
    let lines = responses.map(move |part| {
        // Keeps the file on this node until the stream ends.
        let _retained = &cached_file;
        output_lines(&part, names.get(&part.worker).map(String::as_str), &mut finished)
    });
    Ok(stream_lines(&api, count, lines))
}

pub(super) fn check_command(command: &[String]) -> Result<(), Problem> {
    if command.is_empty() {
        return Err(Problem::invalid("command: expected an executable and its arguments, for example [\"uptime\"]"));
    }
    Ok(())
}

/// Parses the fields `stdin_base64` and `stdin_file`.
pub(super) fn parse_input(base64: Option<String>, file: Option<UploadedFile>) -> Result<Option<ExecInput>, Problem> {
    match (base64, file) {
        (None, None) => Ok(None),
        (Some(text), None) => {
            let bytes =
                BASE64_STANDARD.decode(text).map_err(|error| Problem::invalid(format!("stdin_base64: {error}")))?;
            Ok(Some(ExecInput::Inline(bytes)))
        }
        (None, Some(UploadedFile { sha256, size, holder })) => {
            let digest = parse_field("sha256", &sha256)?;
            let holder = parse_field("holder", &holder)?;
            Ok(Some(ExecInput::File { content: FileContent { digest, holder, rate: None }, size }))
        }
        (Some(_), Some(_)) => Err(Problem::invalid("send either stdin_base64 or stdin_file, not both")),
    }
}

/// Converts a part of a worker's response to output lines. `finished` holds the workers whose final line was sent.
fn output_lines(part: &Part, name: Option<&str>, finished: &mut HashSet<NodeId>) -> Vec<ExecLine> {
    let node = || pending(part.worker, name);
    let missing_exit_code = || Failure::unknown(Code::Internal, "the worker's response has no exit code");
    let (bytes, failure) = match &part.event {
        ResponseEvent::Part(bytes) => (Some(bytes), None),
        ResponseEvent::End(Ok(bytes)) => (Some(bytes), Some(missing_exit_code())),
        ResponseEvent::End(Err(failure)) => (None, Some(failure.clone())),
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
                finished.insert(part.worker);
            }
        }
        lines.push(line);
    }
    // Ignore a failure that arrives after the exit code.
    if let Some(failure) = failure
        && finished.insert(part.worker)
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
    fn render(events: Vec<ResponseEvent>) -> Vec<Value> {
        let mut finished = HashSet::new();
        let parts = events.into_iter().map(|event| Part { worker: NodeId::from_u128(7), event });
        parts.flat_map(|part| output_lines(&part, Some("w1"), &mut finished)).map(|line| json!(line)).collect()
    }

    /// Encodes exec outputs as a worker would send them.
    fn bytes(outputs: &[ExecOutput]) -> Bytes {
        outputs.iter().flat_map(encode).collect::<Vec<u8>>().into()
    }

    #[test]
    fn each_worker_gets_one_final_line_however_output_is_chunked() {
        let out = ExecOutput::Stdout(b"a\n".to_vec());
        let err = ExecOutput::Stderr(b"b\n".to_vec());
        let all = [out, err, ExecOutput::Exit(3)];
        let unchunked = render(vec![ResponseEvent::End(Ok(bytes(&all)))]);
        assert_eq!((&unchunked[0]["stdout"], &unchunked[1]["stderr"]), (&json!("a\n"), &json!("b\n")));
        assert_eq!((&unchunked[2]["outcome"], &unchunked[2]["exit_code"]), (&json!("done"), &json!(3)));
        let lost = Failure::unknown(Code::Unavailable, "connection lost after the exit code");
        for end in [Ok(Bytes::new()), Err(lost)] {
            let parts = vec![
                ResponseEvent::Part(bytes(&all[..2])),
                ResponseEvent::Part(bytes(&all[2..])),
                ResponseEvent::End(end),
            ];
            assert_eq!(render(parts), unchunked);
        }
        let failed = render(vec![ResponseEvent::End(Err(Failure::new(Code::Forbidden, "no")))]);
        assert_eq!((&failed[0]["outcome"], &failed[0]["error"]["code"]), (&json!("not_done"), &json!("forbidden")));
        assert_eq!(render(vec![ResponseEvent::End(Ok(Bytes::new()))])[0]["outcome"], "unknown");
    }
}
