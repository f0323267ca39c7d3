//! `longshore task logs`: prints the output of tasks, which a control node merges.

mod join;

use crate::args::task::Logs;
use crate::client::{Answer, Call, path, query};
use crate::commands::Remote;
use crate::commands::fleet::some;
use crate::error::{Exit, Failed};
use crate::output::{self, Format};
use anyhow::Context as _;
use join::{Item, Joiner};
use std::collections::HashMap;
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;
use tokio::time::timeout;

/// ANSI colours for workers, in turn. No red, which looks like an error.
const COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];
/// ANSI: faint text.
const FAINT: u8 = 2;
/// Bytes of a line of the API; far more than a worker's longest line with every character escaped.
const MAX_LINE: usize = 8 * 1024 * 1024;
/// An unfinished line, such as a prompt, is printed after this much silence.
const SILENCE: Duration = Duration::from_secs(2);

/// How a line is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// As the task has written it. The starts and ends of runs go to standard error.
    Bare,
    /// After the name of its worker.
    Named,
    /// After its time and the name of its worker.
    Timed,
    /// As JSON.
    Json,
}

pub(super) async fn logs(remote: &Remote, args: &Logs) -> anyhow::Result<()> {
    let (tail, run) = (args.tail.map(|tail| tail.to_string()), args.run.map(|run| run.to_string()));
    let query = query(&[
        ("format", Some("json")),
        ("follow", args.follow.then_some("true")),
        ("tail", tail.as_deref()),
        ("run", run.as_deref()),
        ("where", args.selector.as_deref()),
    ]);
    let open = |pattern| remote.client.open(Call::get(path(pattern, &[&args.name]) + &query));
    let is_missing = |error: &anyhow::Error| {
        args.selector.is_none()
            && error.downcast_ref::<Failed>().is_some_and(|failed| failed.exit() == Exit::NotFound as u8)
    };
    let (answer, is_task) = match open("/v1/instances/{}/logs").await {
        Err(error) if is_missing(&error) => (open("/v1/tasks/{}/logs").await, true),
        answer => (answer, false),
    };
    if answer.as_ref().is_err_and(is_missing) {
        let why = format!("there is no task or instance '{}'; see `longshore task list`", args.name);
        return Err(Failed::new(Exit::NotFound, why).into());
    }
    let layout = match remote.format {
        Format::Json => Layout::Json,
        Format::Table if is_task && !args.timestamps && !stdout().is_terminal() => Layout::Bare,
        Format::Table | Format::Wide => Layout::Timed,
    };
    match (print(answer?, layout).await?, args.run) {
        (0, Some(run)) if args.tail != Some(0) => {
            Err(Failed::new(Exit::NotFound, format!("{} has no run {run}, or its output was removed", args.name))
                .into())
        }
        _ => Ok(()),
    }
}

/// Prints an answer of the API to its end. Returns the number of lines.
pub(crate) async fn print(mut answer: Answer, layout: Layout) -> anyhow::Result<u64> {
    let is_terminal = stdout().is_terminal();
    let mut printer = Printer {
        layout,
        is_terminal,
        has_colours: is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        width: answer
            .header("x-longshore-name-width")
            .and_then(|width| width.parse::<u8>().ok())
            .map_or(0, usize::from),
        colours: HashMap::new(),
        lines: 0,
        unreachable: 0,
    };
    let mut joiner = Joiner::default();
    let result = printer.follow(&mut answer, &mut joiner).await;
    printer.print(joiner.rest())?;
    result?;
    if printer.lines == 0 && printer.unreachable > 0 {
        return Err(Failed::new(Exit::Unreachable, "no output was read; see `longshore node list`").into());
    }
    Ok(printer.lines)
}

struct Printer {
    layout: Layout,
    is_terminal: bool,
    has_colours: bool,
    /// Of the column with the workers' names.
    width: usize,
    colours: HashMap<String, u8>,
    lines: u64,
    unreachable: usize,
}

impl Printer {
    /// Prints until the answer ends or nobody reads the output.
    async fn follow(&mut self, answer: &mut Answer, joiner: &mut Joiner) -> anyhow::Result<()> {
        let why = "the output was cut off: the control node has stopped or is too busy; run the command again";
        let mut rest = Vec::new();
        while !output::is_closed() {
            let Ok(chunk) = timeout(SILENCE, answer.chunk()).await else {
                self.print(joiner.prompts())?;
                continue;
            };
            let Some(chunk) = chunk.map_err(|_| Failed::new(Exit::Unreachable, why))? else { break };
            rest.extend_from_slice(&chunk);
            let (whole, mut items) =
                (rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1), Vec::new());
            for line in rest.drain(..whole).as_slice().split_inclusive(|byte| *byte == b'\n') {
                let item = Item::parse(line).context("the API's answer is not JSON")?;
                // A pipe gets one task's bytes as they come, also without a newline.
                if matches!(self.layout, Layout::Bare) && !self.is_terminal {
                    items.push(item);
                } else {
                    items.extend(joiner.push(item));
                }
            }
            self.print(items)?;
            anyhow::ensure!(rest.len() <= MAX_LINE, "the API sent a line that is too long");
        }
        Ok(())
    }

    fn print(&mut self, items: Vec<Item>) -> anyhow::Result<()> {
        let (mut out, mut unreachable, mut why) = (Vec::new(), Vec::new(), String::new());
        for item in items {
            let name = output::plain(&item.node_name);
            self.lines += u64::from(item.notice.is_none());
            match (item.notice.as_deref(), self.layout) {
                (Some("unreachable"), _) => {
                    unreachable.push(name);
                    why = output::plain(&item.detail);
                }
                (Some("reachable"), _) => output::say(&format!("{name} answers again")),
                (Some("missed"), _) => {
                    output::say(&format!(
                        "{name}: {} of output were removed before they were read",
                        output::size(item.bytes)
                    ));
                }
                (Some(_), _) => {}
                (None, Layout::Json) => output::json_line(&item.to_json()?)?,
                (None, Layout::Bare) if item.stream == "event" => {
                    output::raw(&std::mem::take(&mut out))?;
                    output::say(&event(&item));
                }
                (None, Layout::Bare) => {
                    out.extend(item.content);
                    out.extend((!item.partial).then_some(b'\n'));
                }
                (None, Layout::Named | Layout::Timed) => out.extend(self.labelled(name, item)),
            }
        }
        if !unreachable.is_empty() {
            self.unreachable += unreachable.len();
            output::say(&format!("cannot reach {}, so output may be missing: {why}", some(&unreachable)));
        }
        output::styled(&out)
    }

    fn labelled(&mut self, name: String, item: Item) -> Vec<u8> {
        self.width = self.width.max(name.len());
        let label = format!("{name:<0$} |", self.width);
        let next = COLOURS[self.colours.len() % COLOURS.len()];
        let colour = *self.colours.entry(name).or_insert(next);
        let time = if self.layout == Layout::Timed {
            self.paint(FAINT, output::plain(&item.time)) + " "
        } else {
            String::new()
        };
        let text = match item.stream.as_str() {
            "event" => self.paint(FAINT, event(&item)).into_bytes(),
            // A task must not steer the operator's terminal. Tabs do no harm.
            _ if self.is_terminal => output::plain_lines(&String::from_utf8_lossy(&item.content)).into_bytes(),
            _ => item.content,
        };
        [format!("{time}{} ", self.paint(colour, label)).as_bytes(), &text, b"\n"].concat()
    }

    fn paint(&self, code: u8, text: String) -> String {
        if self.has_colours { format!("\x1b[{code}m{text}\x1b[0m") } else { text }
    }
}

fn event(item: &Item) -> String {
    format!("--- run {}: {}", item.run, output::plain(&String::from_utf8_lossy(&item.content)))
}
