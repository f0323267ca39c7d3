//! `longshore task logs`: prints the output of tasks, as merged by a control node.

mod join;

use crate::args::task::Logs;
use crate::commands::Remote;
use crate::commands::fleet::some;
use crate::error::{Exit, Failed};
use crate::output::{self, Format, cell};
use futures_util::FutureExt as _;
use join::Joiner;
use longshore_api::logs::{self, LogEntry, LogFollow, LogFormat, LogQuery};
use longshore_api::{Code, Error, ErrorKind, Lines, Response};
use std::collections::HashMap;
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;
use tokio::time::timeout;

/// The ANSI colours that are assigned to workers in rotation. Red is omitted, because it suggests an error.
const COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];
/// The ANSI code for faint text.
const FAINT: u8 = 2;
/// The maximum number of entries printed with one write.
const BATCH: usize = 1024;
/// An unterminated line, such as a prompt, is printed once no output has arrived for this long.
const SILENCE: Duration = Duration::from_secs(2);

/// The format of a printed log line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// Exactly as the task wrote it. Events, such as the start and exit of a run, go to standard error.
    Bare,
    /// Prefixed with the worker's name.
    Named,
    /// Prefixed with the task's name.
    Tasks,
    /// Prefixed with the timestamp and the worker's name.
    Timed,
    /// One JSON object per line.
    Json,
}

pub(super) async fn logs(remote: &Remote, args: &Logs) -> anyhow::Result<()> {
    let query = LogQuery {
        follow: args.follow.then_some(LogFollow::ToEnd),
        tail: args.tail,
        run: args.run,
        selector: args.selector.clone(),
        format: Some(LogFormat::Json),
    };
    let open = |route| remote.api.call(route, [&args.name]).query(&query).send();
    let is_missing = |error: &Error| args.selector.is_none() && error.code() == Code::NotFound;
    let (answer, is_task) = match open(logs::INSTANCE).await {
        Err(error) if is_missing(&error) => (open(logs::TASK).await, true),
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

/// Prints a log stream until it ends. Returns the number of lines printed.
pub(crate) async fn print(mut answer: Response<Lines<LogEntry>>, layout: Layout) -> anyhow::Result<u64> {
    let is_terminal = stdout().is_terminal();
    let mut printer = Printer {
        layout,
        is_terminal,
        has_colours: is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        width: answer.header(logs::NAME_WIDTH).and_then(|width| width.parse::<u8>().ok()).map_or(0, usize::from),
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
    /// The width of the label column.
    width: usize,
    colours: HashMap<String, u8>,
    lines: u64,
    unreachable: usize,
}

impl Printer {
    /// Prints entries until the stream ends or standard output is closed.
    async fn follow(&mut self, answer: &mut Response<Lines<LogEntry>>, joiner: &mut Joiner) -> anyhow::Result<()> {
        let why = "the output was interrupted: the control node has stopped or is too busy; run the command again";
        while !output::is_closed() {
            let mut ready = timeout(SILENCE, answer.next()).await.ok();
            let mut items = if ready.is_none() { joiner.prompts() } else { Vec::new() };
            while let Some(Ok(Some(item))) = ready {
                // A pipe receives a single task's bytes as they arrive, without waiting for a newline.
                if matches!(self.layout, Layout::Bare) && !self.is_terminal {
                    items.push(item);
                } else {
                    items.extend(joiner.push(item));
                }
                ready = if items.len() < BATCH { answer.next().now_or_never() } else { None };
            }
            self.print(items)?;
            match ready {
                None => {}
                Some(Ok(_)) => break,
                Some(Err(error)) if error.kind() == ErrorKind::Protocol => return Err(error.into()),
                Some(Err(_)) => return Err(Failed::new(Exit::Unreachable, why).into()),
            }
        }
        Ok(())
    }

    fn print(&mut self, items: Vec<LogEntry>) -> anyhow::Result<()> {
        let mut out = Vec::new();
        let mut unreachable = Vec::new();
        let mut unreachable_reason = String::new();
        for item in items {
            let name = output::plain(&item.node_name);
            self.lines += u64::from(item.notice.is_none());
            match (item.notice.as_deref(), self.layout) {
                (Some("unreachable"), _) => {
                    unreachable.push(name);
                    unreachable_reason = output::plain(item.detail.as_deref().unwrap_or_default());
                }
                (Some("reachable"), _) => output::say(&format!("{name} is reachable again")),
                (Some("missed"), _) => {
                    output::say(&format!(
                        "{name}: {} of output were removed before they were read",
                        output::size(item.bytes.unwrap_or_default())
                    ));
                }
                (Some(_), _) => {}
                (None, Layout::Json) => output::json_line(&item)?,
                (None, Layout::Bare) if item.is_event() => {
                    output::raw(&std::mem::take(&mut out))?;
                    output::say(&event(&item));
                }
                (None, Layout::Bare) => {
                    out.extend(item.content());
                    if !item.partial {
                        out.push(b'\n');
                    }
                }
                (None, Layout::Tasks) => out.extend(self.labelled(output::plain(&cell(&item.task)), item)),
                (None, Layout::Named | Layout::Timed) => out.extend(self.labelled(name, item)),
            }
        }
        if !unreachable.is_empty() {
            self.unreachable += unreachable.len();
            output::say(&format!(
                "cannot reach {}, so output may be missing: {unreachable_reason}",
                some(&unreachable)
            ));
        }
        output::styled(&out)
    }

    fn labelled(&mut self, name: String, item: LogEntry) -> Vec<u8> {
        self.width = self.width.max(name.len());
        let label = format!("{name:<0$} |", self.width);
        let next = COLOURS[self.colours.len() % COLOURS.len()];
        let colour = *self.colours.entry(name).or_insert(next);
        let time = if self.layout == Layout::Timed {
            self.paint(FAINT, output::plain(item.time.as_deref().unwrap_or_default())) + " "
        } else {
            String::new()
        };
        let text = match item.stream.as_deref().unwrap_or_default() {
            "event" => self.paint(FAINT, event(&item)).into_bytes(),
            // A task must not be able to send escape sequences to the operator's terminal. Tabs are harmless.
            _ if self.is_terminal => output::plain_lines(&String::from_utf8_lossy(&item.content())).into_bytes(),
            _ => item.content(),
        };
        [format!("{time}{} ", self.paint(colour, label)).as_bytes(), &text, b"\n"].concat()
    }

    fn paint(&self, code: u8, text: String) -> String {
        if self.has_colours { format!("\x1b[{code}m{text}\x1b[0m") } else { text }
    }
}

fn event(item: &LogEntry) -> String {
    format!("--- run {}: {}", item.run.unwrap_or_default(), output::plain(&String::from_utf8_lossy(&item.content())))
}
