//! `longshore exec`: runs a program on workers.

mod input;

use super::{Answers, labelled, name, question};
use crate::args::fleet::Exec;
use crate::commands::Remote;
use crate::output::{self, Format, PartialLines};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use std::collections::HashMap;

/// Most bytes of an output that `-o json` shows of one worker.
const MAX_OUTPUT: usize = 1024 * 1024;
const STREAMS: [&str; 2] = ["stdout", "stderr"];

pub(crate) async fn exec(remote: &Remote, args: &Exec) -> anyhow::Result<()> {
    let mut question = question(remote, &args.picked, &args.nodes);
    question["command"] = json!(args.command);
    if args.stdin {
        input::attach(remote, &mut question).await?;
    } else {
        input::warn_if_ignored();
    }
    let answers = Answers::ask(remote, "/v1/exec", question).await?;
    if remote.format == Format::Json { print_json(answers).await } else { print_lines(answers).await }
}

/// Prints each line when it is complete, behind the worker's name.
async fn print_lines(answers: Answers<'_>) -> anyhow::Result<()> {
    let mut partial = PartialLines::default();
    let result = answers
        .print(|line, summary| {
            let is_end = !line["outcome"].is_null();
            if is_end {
                summary.add(line);
            }
            STREAMS.into_iter().try_for_each(|stream| {
                // Two workers may have the same name.
                let source = (name(line), stream, line["node"].to_string());
                let lines = if is_end { partial.take(&source) } else { partial.push(&source, &bytes(line, stream)) };
                write(&source.0, stream, &lines)
            })
        })
        .await;
    partial.into_rest().try_for_each(|((name, stream, _), rest)| write(&name, stream, &rest))?;
    result
}

fn write(name: &str, stream: &str, lines: &[u8]) -> anyhow::Result<()> {
    let mut out = Vec::new();
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        if let Ok(text) = str::from_utf8(line) {
            out.extend_from_slice(labelled(name, text).as_bytes());
            continue;
        }
        // In an unknown encoding, only ASCII's control characters can be recognized.
        let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(line);
        let safe = line.iter().map(|&byte| if byte.is_ascii_control() && byte != b'\t' { b' ' } else { byte });
        out.extend(format!("{name} | ").bytes().chain(safe).chain(*b"\n"));
    }
    match stream {
        _ if out.is_empty() => {}
        "stdout" => output::raw(&out)?,
        _ => output::raw_error(&out),
    }
    Ok(())
}

/// Prints one line for each worker: its result, with all that the program wrote.
async fn print_json(answers: Answers<'_>) -> anyhow::Result<()> {
    let mut written: HashMap<String, [Captured; 2]> = HashMap::new();
    answers
        .print(|line, summary| {
            let node = line["node"].to_string();
            if line["outcome"].is_null() {
                let captured = written.entry(node).or_default().iter_mut();
                captured.zip(STREAMS).for_each(|(captured, stream)| captured.add(&bytes(line, stream)));
                return Ok(());
            }
            summary.add(line);
            let (mut line, captured) = (line.clone(), written.remove(&node).unwrap_or_default());
            captured.iter().zip(STREAMS).for_each(|(captured, stream)| captured.describe(stream, &mut line));
            output::json_line(&line)
        })
        .await
}

/// The beginning of one output.
#[derive(Default)]
struct Captured {
    bytes: Vec<u8>,
    is_truncated: bool,
}

impl Captured {
    fn add(&mut self, more: &[u8]) {
        self.is_truncated |= self.bytes.len() + more.len() > MAX_OUTPUT;
        if !self.is_truncated {
            self.bytes.extend_from_slice(more);
        }
    }

    fn describe(&self, stream: &str, line: &mut Value) {
        line[stream] = String::from_utf8_lossy(&self.bytes).into();
        if str::from_utf8(&self.bytes).is_err() {
            line[format!("{stream}_base64")] = BASE64_STANDARD.encode(&self.bytes).into();
        }
        if self.is_truncated {
            line["truncated"] = true.into();
        }
    }
}

/// The exact output in a line of the API.
fn bytes(line: &Value, stream: &str) -> Vec<u8> {
    let exact = line[format!("{stream}_base64")].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
    exact.unwrap_or_else(|| line[stream].as_str().unwrap_or_default().into())
}
