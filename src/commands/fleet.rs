//! Commands for many workers at once: `longshore exec`, `longshore request`, `longshore node info`, `longshore node upgrade`
//! and `longshore file send`.
//!
//! The answers are lines of JSON. They are printed as they come; at the end a summary names the workers that have not done what was
//! asked. Ctrl-C closes the connection, which ends the work at the workers.

pub(super) mod data;
mod exec;
mod info;
mod request;
mod send;
mod summary;
mod upgrade;

pub(crate) use data::data;
pub(crate) use exec::exec;
pub(crate) use info::info;
pub(crate) use request::request;
pub(crate) use send::send;
pub(crate) use summary::some;
pub(crate) use upgrade::upgrade;

use super::Remote;
use crate::args::fleet::Picked;
use crate::client::reader;
use crate::error::{Exit, Failed};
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
use summary::Summary;
use tokio::signal::ctrl_c;
use tokio::time::timeout;

/// A control node answers this much later than a worker may, at most.
const MARGIN: Duration = Duration::from_secs(10);
/// Time to ask who has not answered.
const LAST_QUESTION: Duration = Duration::from_secs(3);

/// The fields that all requests to many workers have.
#[derive(Clone, Default)]
struct Targets {
    selector: Option<String>,
    nodes: Vec<String>,
    batch: Option<Batch>,
    timeout: Option<Timeout>,
}

impl Targets {
    fn new(remote: &Remote, picked: &Picked, nodes: &[String]) -> Self {
        Self {
            selector: picked.selector().map(str::to_owned),
            nodes: nodes.to_vec(),
            batch: picked.batch.clone().map(Batch::Text),
            timeout: Some(remote.api.timeout().into()),
        }
    }
}

/// The answers of many workers.
struct Answers<'a, T> {
    remote: &'a Remote,
    response: Response<Lines<T>>,
    /// How many workers will answer.
    total: usize,
    idle: Duration,
}

impl<'a, T: DeserializeOwned> Answers<'a, T> {
    async fn open<Q, B>(remote: &'a Remote, call: Call<Q, B, Lines<T>>) -> anyhow::Result<Self> {
        let response = call.send().await?;
        let total = response.header(WORKERS).and_then(|total| total.parse().ok()).unwrap_or_default();
        Ok(Self { remote, response, total, idle: remote.api.timeout() + MARGIN })
    }

    /// The next line; `None` at the end.
    async fn next(&mut self) -> Result<Option<T>, Failed> {
        match timeout(self.idle, self.response.next()).await {
            Ok(Err(error)) if error.kind() == ErrorKind::Transport => {
                Err(Failed::new(Exit::Unreachable, "the control node has stopped, or cannot be reached any more"))
            }
            Ok(line) => Ok(line?),
            Err(_) => Err(Failed::new(Exit::TimedOut, "the control node sends nothing any more")),
        }
    }

    /// Gives every line to `each` until all workers have answered, or Ctrl-C was pressed, or the control node is lost. Then prints
    /// what became of all, and fails unless it is good.
    async fn print(
        mut self,
        targets: &Targets,
        mut each: impl FnMut(T, &mut Summary) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        // Output that cannot be written is no reason to stop the work halfway.
        let mut printed = Ok(());
        let mut summary = Summary::new(self.total);
        let mut interrupted = std::pin::pin!(ctrl_c());
        let why = loop {
            tokio::select! {
                biased;
                _ = &mut interrupted => break Some("stopped by Ctrl-C".to_owned()),
                line = self.next() => match line {
                    Ok(Some(line)) => printed = printed.and(each(line, &mut summary)),
                    Ok(None) => break None,
                    Err(error) => break Some(error.to_string()),
                },
            }
        };
        // It may still draw a progress.
        drop(each);
        // Closes the connection, so that no worker goes on.
        drop(self.response);
        let left = match &why {
            Some(_) => stragglers(self.remote, targets, &summary).await,
            None => Vec::new(),
        };
        printed.and(summary.finish(why.as_deref(), &left))
    }
}

/// How much of a file all nodes have got together.
struct Received {
    /// The file's length.
    size: u64,
    of: HashMap<String, u64>,
    sum: u64,
}

impl Received {
    fn new(size: u64) -> Self {
        Self { size, of: HashMap::new(), sum: 0 }
    }

    /// Counts what a line says, and returns the new sum. A node that begins again counts less than before; one that has ended
    /// counts in full.
    fn add(&mut self, result: &NodeResult, received: Option<u64>) -> u64 {
        let now = if result.outcome.is_some() { self.size } else { received.unwrap_or_default() };
        self.sum += now;
        self.sum -= self.of.insert(result.node.clone(), now).unwrap_or_default();
        self.sum
    }
}

/// The names of those who were asked and have not answered, if the control node still says who they are.
async fn stragglers(remote: &Remote, targets: &Targets, summary: &Summary) -> Vec<String> {
    let (selector, named) = (targets.selector.clone(), &targets.nodes);
    if selector.is_none() && named.is_empty() {
        // The worker of a task was asked, and its name is not known here.
        return Vec::new();
    }
    let query = NodeQuery { selector, consistency: Consistency::Local, ..NodeQuery::default() };
    let nodes = timeout(LAST_QUESTION, remote.api.call(nodes::LIST, []).query(&query)).await;
    let Ok(Ok(nodes)) = nodes else { return Vec::new() };
    let was_asked = |node: &&Node| {
        let names = [&node.name, &node.id, &node.short_id.to_string()];
        let is_named = named.is_empty() || named.iter().any(|named| names.contains(&named));
        is_named && node.is_worker() && !summary.has(&node.id)
    };
    nodes.iter().filter(was_asked).map(|node| output::plain(&node.name)).collect()
}

/// Uploads a file to the control node, and shows the progress.
async fn upload(remote: &Remote, file: File, size: u64, name: impl Display) -> anyhow::Result<UploadedFile> {
    let content = reader(file, Progress::new(format!("uploading {name}"), size));
    Ok(remote.api.call(files::UPLOAD, []).upload(content, size).await?)
}

/// A worker's name, safe to print.
fn name(result: &NodeResult) -> String {
    output::plain(result.node_name.as_ref().unwrap_or(&result.node))
}

/// Lines of a worker, each behind its name.
fn labelled(name: &str, text: &str) -> String {
    output::plain_lines(text).lines().map(|line| format!("{name} | {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_has_its_name_and_steers_no_terminal() {
        assert_eq!(labelled("w1", "a\tb\n\u{1b}[2Jc"), "w1 | a\tb\nw1 |  [2Jc\n");
        assert_eq!(labelled("w1", ""), "");
    }
}
