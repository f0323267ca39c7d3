//! What the commands share that fan out to many workers, such as `exec` and `file send`.
//!
//! The API responds with JSON lines, which are printed as they arrive. A final summary names the workers on which the
//! request did not succeed. Ctrl-C closes the connection, which cancels the request on the workers.

mod printer;
mod summary;

pub(crate) use printer::ExecPrinter;
pub(crate) use summary::{Summary, abbreviate_names};

use crate::args::fleet::WorkerSelection;
use crate::client::progress_reader;
use crate::common::remote::Remote;
use crate::error::{CliError, Exit};
use crate::output::{self, Progress};
use longshore_api::files::{self, UploadedFile};
use longshore_api::nodes::{self, Node, NodeQuery};
use longshore_api::requests::{Batch, NodeResult, Timeout, WORKERS};
use longshore_api::{Call, Consistency, ErrorKind, Lines, Response};
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::fmt::Display;
use std::fs::File;
use std::time::Duration;
use tokio::signal::ctrl_c;
use tokio::time::timeout;

/// How much longer than the workers' timeout the control node may take to respond.
pub(crate) const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
/// The timeout for looking up the names of the workers that have not responded.
pub(crate) const STRAGGLER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The target workers, batch size and timeout that every request to several workers (a fan-out) carries.
#[derive(Clone, Default)]
pub(crate) struct Targets {
    pub(crate) selector: Option<String>,
    pub(crate) nodes: Vec<String>,
    /// How many workers handle the request at a time; `None` if `--batch` was not given.
    pub(crate) batch: Option<Batch>,
    pub(crate) timeout: Option<Timeout>,
}

impl Targets {
    pub(crate) fn new(remote: &Remote, selection: &WorkerSelection, nodes: &[String]) -> Self {
        Self {
            selector: selection.selector().map(str::to_owned),
            nodes: nodes.to_vec(),
            batch: selection.batch.clone().map(Batch::Text),
            timeout: Some(remote.api.timeout().into()),
        }
    }
}

/// The stream of per-worker responses to a fan-out request.
pub(crate) struct ResponseStream<'a, T> {
    pub(crate) remote: &'a Remote,
    pub(crate) response: Response<Lines<T>>,
    /// The number of workers that the request targets.
    pub(crate) total: usize,
    pub(crate) idle_timeout: Duration,
    /// Whether the command has the option `--queue`.
    pub(crate) can_queue: bool,
}

impl<'a, T: DeserializeOwned> ResponseStream<'a, T> {
    /// Sends a fan-out request, and returns the stream of its responses.
    pub(crate) async fn open<Q, B>(remote: &'a Remote, call: Call<Q, B, Lines<T>>) -> anyhow::Result<Self> {
        let response = call.send().await?;
        let total = response.header(WORKERS).and_then(|total| total.parse().ok()).unwrap_or_default();
        Ok(Self {
            remote,
            response,
            total,
            idle_timeout: remote.api.timeout() + RESPONSE_TIMEOUT_MARGIN,
            can_queue: false,
        })
    }

    /// Returns the next line, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<T>, CliError> {
        match timeout(self.idle_timeout, self.response.next()).await {
            Ok(Err(error)) if error.kind() == ErrorKind::Transport => {
                let error = self.response.diagnose(error).await;
                if error.code() == longshore_api::Code::Unauthenticated {
                    return Err(CliError::new(Exit::Unauthenticated, error.message()));
                }
                Err(CliError::new(Exit::Unreachable, "the control node has stopped or is no longer reachable"))
            }
            Ok(line) => Ok(line?),
            Err(_) => Err(CliError::new(Exit::TimedOut, "timed out waiting for data from the control node")),
        }
    }

    /// Passes each line to `on_line` until all workers respond, Ctrl-C is pressed, or the connection is lost. Then
    /// prints the summary, and fails unless the request succeeded everywhere.
    pub(crate) async fn for_each_line(
        mut self,
        targets: &Targets,
        mut on_line: impl FnMut(T, &mut Summary) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        // A failed write to standard output must not cancel the request halfway.
        let mut print_result = Ok(());
        let mut summary = Summary::new(self.total);
        summary.can_queue = self.can_queue;
        let mut interrupted = std::pin::pin!(ctrl_c());
        let stop_reason = loop {
            tokio::select! {
                biased;
                _ = &mut interrupted => break Some("stopped by Ctrl-C".to_owned()),
                line = self.next() => match line {
                    Ok(Some(line)) => print_result = print_result.and(on_line(line, &mut summary)),
                    Ok(None) => break None,
                    Err(error) => break Some(error.to_string()),
                },
            }
        };
        // The callback may own a progress bar, which must be cleared before the summary is printed.
        drop(on_line);
        // Closing the connection cancels the request on the workers.
        drop(self.response);
        let pending = match &stop_reason {
            Some(_) => find_stragglers(self.remote, targets, &summary).await,
            None => Vec::new(),
        };
        print_result.and(summary.finish(stop_reason.as_deref(), &pending))
    }
}

/// Tracks the total number of bytes of a file that the nodes have received.
pub(crate) struct TransferProgress {
    /// The file size in bytes.
    pub(crate) size: u64,
    pub(crate) bytes_by_node: HashMap<String, u64>,
    /// The sum of the bytes that all nodes have received.
    pub(crate) total_bytes: u64,
}

impl TransferProgress {
    pub(crate) fn new(size: u64) -> Self {
        Self { size, bytes_by_node: HashMap::new(), total_bytes: 0 }
    }

    /// Records a node's progress, and returns the new total. The total decreases if a node restarts its download. A
    /// node with a final outcome counts as the full size.
    pub(crate) fn update(&mut self, result: &NodeResult, received: Option<u64>) -> u64 {
        let bytes = if result.outcome.is_some() { self.size } else { received.unwrap_or_default() };
        self.total_bytes += bytes;
        self.total_bytes -= self.bytes_by_node.insert(result.node.clone(), bytes).unwrap_or_default();
        self.total_bytes
    }
}

/// Returns the names of the targeted workers that have not responded, or nothing if the nodes cannot be listed.
pub(crate) async fn find_stragglers(remote: &Remote, targets: &Targets, summary: &Summary) -> Vec<String> {
    let selector = targets.selector.clone();
    let named = &targets.nodes;
    if selector.is_none() && named.is_empty() {
        // The request targeted a task, and the name of its worker is not known here.
        return Vec::new();
    }
    let query = NodeQuery { selector, consistency: Consistency::Local, ..NodeQuery::default() };
    let nodes = timeout(STRAGGLER_LOOKUP_TIMEOUT, remote.api.call(nodes::LIST, []).query(&query)).await;
    let Ok(Ok(nodes)) = nodes else { return Vec::new() };
    let is_straggler = |node: &&Node| {
        let names = [&node.name, &node.id, &node.short_id.to_string()];
        let is_named = named.is_empty() || named.iter().any(|named| names.contains(&named));
        is_named && node.is_worker() && !summary.has_responded(&node.id)
    };
    nodes.iter().filter(is_straggler).map(|node| output::sanitize(&node.name)).collect()
}

/// Uploads a file to the control node, with a progress bar.
pub(crate) async fn upload(remote: &Remote, file: File, size: u64, name: impl Display) -> anyhow::Result<UploadedFile> {
    let content = progress_reader(file.into(), 0, Progress::new(format!("uploading {name}"), size));
    Ok(remote.api.call(files::UPLOAD, []).upload(content, size).await?)
}

/// Returns the node's name, or else its id, sanitized for printing.
pub(crate) fn node_label(result: &NodeResult) -> String {
    output::sanitize(result.node_name.as_ref().unwrap_or(&result.node))
}

/// Sanitizes a worker's output, and prefixes each line with the worker's name.
pub(crate) fn prefix_lines(name: &str, text: &str) -> String {
    output::sanitize_multiline(text).lines().map(|line| format!("{name} | {line}\n")).collect()
}

/// Prints a worker's output lines, sanitized and prefixed with its name, to the local stream of the same name.
pub(crate) fn write_lines(name: &str, stream: &str, lines: &[u8]) -> anyhow::Result<()> {
    let mut out = Vec::new();
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        if let Ok(text) = str::from_utf8(line) {
            out.extend_from_slice(prefix_lines(name, text).as_bytes());
            continue;
        }
        // The encoding is unknown, so only ASCII control characters can be recognized.
        let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(line);
        let safe = line.iter().map(|&byte| if byte.is_ascii_control() && byte != b'\t' { b' ' } else { byte });
        out.extend(format!("{name} | ").bytes().chain(safe).chain(*b"\n"));
    }
    match stream {
        _ if out.is_empty() => {}
        "stdout" => output::raw(&out)?,
        _ => output::raw_stderr(&out),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_prefixed_and_sanitized() {
        assert_eq!(prefix_lines("w1", "a\tb\n\u{1b}[2Jc"), "w1 | a\tb\nw1 |  [2Jc\n");
        assert_eq!(prefix_lines("w1", ""), "");
    }
}
