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

use super::{Remote, items};
use crate::args::fleet::Picked;
use crate::client::{Answer, Call, query};
use crate::error::{Exit, Failed};
use crate::output::{self, cell};
use anyhow::Context as _;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::time::Duration;
use summary::Summary;
use tokio::signal::ctrl_c;
use tokio::time::timeout;

/// A control node answers this much later than a worker may, at most.
const MARGIN: Duration = Duration::from_secs(10);
/// Time to ask who has not answered.
const LAST_QUESTION: Duration = Duration::from_secs(3);
/// How many workers are asked.
const WORKERS: &str = "x-longshore-workers";
/// Longest line: a reply of 1 MiB in which every character is escaped.
const MAX_LINE: usize = 8 * 1024 * 1024;

/// The answers of many workers.
struct Answers<'a> {
    remote: &'a Remote,
    question: Value,
    answer: Answer,
    /// How many workers will answer.
    total: usize,
    /// The text of the latest line.
    line: Vec<u8>,
    /// What has come of the next line.
    rest: Vec<u8>,
    /// Bytes of it without an end.
    searched: usize,
    idle: Duration,
}

/// What every question says: which workers, how many at a time, for how long.
fn question(remote: &Remote, picked: &Picked, nodes: &[String]) -> Value {
    let timeout = u64::try_from(remote.client.timeout().as_millis()).unwrap_or(u64::MAX);
    json!({"where": picked.selector(), "nodes": nodes, "batch": picked.batch, "timeout": timeout})
}

impl<'a> Answers<'a> {
    /// Asks.
    async fn ask(remote: &'a Remote, path: &str, question: Value) -> anyhow::Result<Self> {
        Self::open(remote, Call::post(path, &question), question).await
    }

    /// `question` says which workers the call asks.
    async fn open(remote: &'a Remote, call: Call, question: Value) -> anyhow::Result<Self> {
        let answer = remote.client.open(call).await?;
        let total = answer.header(WORKERS).and_then(|total| total.parse().ok()).unwrap_or_default();
        let idle = remote.client.timeout() + MARGIN;
        Ok(Self { remote, question, answer, total, line: Vec::new(), rest: Vec::new(), searched: 0, idle })
    }

    /// The next line; `None` at the end.
    async fn next(&mut self) -> anyhow::Result<Option<Value>> {
        loop {
            if let Some(end) = self.rest[self.searched..].iter().position(|byte| *byte == b'\n') {
                self.line = self.rest.drain(..=self.searched + end).collect();
                self.searched = 0;
                return serde_json::from_slice(&self.line).context("the API's answer is not JSON").map(Some);
            }
            self.searched = self.rest.len();
            anyhow::ensure!(self.searched <= MAX_LINE, "the API sent a line that is too long");
            match timeout(self.idle, self.answer.chunk()).await {
                Ok(Ok(Some(chunk))) => self.rest.extend_from_slice(&chunk),
                Ok(Ok(None)) => return Ok(None),
                Ok(Err(_)) => {
                    return Err(Failed::new(
                        Exit::Unreachable,
                        "the control node has stopped, or cannot be reached any more",
                    )
                    .into());
                }
                Err(_) => return Err(Failed::new(Exit::TimedOut, "the control node sends nothing any more").into()),
            }
        }
    }

    /// Gives every line to `each` until all workers have answered, or Ctrl-C was pressed, or the control node is lost. Then prints
    /// what became of all, and fails unless it is good.
    async fn print(self, mut each: impl FnMut(&Value, &mut Summary) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.print_with_text(move |line, _, summary| each(line, summary)).await
    }

    /// Like [`Self::print`], and `each` also gets the line's text, in which no number is rounded.
    async fn print_with_text(
        mut self,
        mut each: impl FnMut(&Value, &[u8], &mut Summary) -> anyhow::Result<()>,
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
                    Ok(Some(line)) => printed = printed.and(each(&line, &self.line, &mut summary)),
                    Ok(None) => break None,
                    Err(error) => break Some(error.to_string()),
                },
            }
        };
        // It may still draw a progress.
        drop(each);
        let Self { remote, question, answer, .. } = self;
        // Closes the connection, so that no worker goes on.
        drop(answer);
        let left = match &why {
            Some(_) => stragglers(remote, &question, &summary).await,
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
    fn add(&mut self, line: &Value) -> u64 {
        let node = line["node"].as_str().unwrap_or_default().to_owned();
        let has_ended = !line["outcome"].is_null();
        let now = if has_ended { self.size } else { line["received"].as_u64().unwrap_or_default() };
        self.sum += now;
        self.sum -= self.of.insert(node, now).unwrap_or_default();
        self.sum
    }
}

/// The names of those who were asked and have not answered, if the control node still says who they are.
async fn stragglers(remote: &Remote, question: &Value, summary: &Summary) -> Vec<String> {
    if !question["task"].is_null() {
        // One worker was asked, and its name is not known here.
        return Vec::new();
    }
    let query = query(&[("where", question["where"].as_str()), ("consistency", Some("local"))]);
    let nodes = timeout(LAST_QUESTION, remote.client.json(Call::get(format!("/v1/nodes{query}")))).await;
    let Ok(Ok(nodes)) = nodes else { return Vec::new() };
    let named = items(&question["nodes"]);
    let was_asked = |node: &&Value| {
        let names = [cell(&node["name"]), cell(&node["id"]), cell(&node["short_id"])];
        let is_named = named.is_empty() || named.iter().any(|named| names.contains(&cell(named)));
        is_named && items(&node["roles"]).contains(&"worker".into()) && !summary.has(node["id"].as_str())
    };
    items(&nodes).iter().filter(was_asked).map(|node| output::plain(&cell(&node["name"]))).collect()
}

/// A worker's name, safe to print.
fn name(line: &Value) -> String {
    output::plain(line["node_name"].as_str().or(line["node"].as_str()).unwrap_or("?"))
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
