//! `longshore task logs`: prints the output of tasks, as merged by a control node.

mod join;

use crate::args::task::Logs;
use crate::common::Remote;
use crate::common::fleet::abbreviate_names;
use crate::error::{CliError, Exit};
use crate::output::{self, Format, cell};
use futures_util::FutureExt as _;
use join::LineAssembler;
use longshore_api::logs::{self, LogEntry, LogFollow, LogFormat, LogQuery};
use longshore_api::{Code, Error, ErrorKind, Lines, Response};
use longshore_wire::level::FLOOR_RELEASE;
use std::collections::HashMap;
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;
use tokio::time::timeout;

/// The ANSI colours that are assigned to workers in rotation. Red is omitted, because it suggests an error.
const LABEL_COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];
/// The ANSI code for faint text.
const ANSI_FAINT: u8 = 2;
/// The maximum number of entries printed with one write.
const MAX_BATCH_ENTRIES: usize = 1024;
/// An unterminated line, such as a prompt, is printed once no output has arrived for this long.
const PARTIAL_LINE_TIMEOUT: Duration = Duration::from_secs(2);

/// The format of a printed log line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// Exactly as the task wrote it. Events, such as the start and exit of a run, go to standard error.
    Raw,
    /// Prefixed with the worker's name.
    WorkerPrefix,
    /// Prefixed with the task's name.
    TaskPrefix,
    /// Prefixed with the timestamp and the worker's name.
    Timestamped,
    /// One JSON object per line.
    Json,
}

/// Runs `longshore task logs`. The name is looked up as an instance first, then as a task.
pub(super) async fn logs(remote: &Remote, args: &Logs) -> anyhow::Result<()> {
    let query = LogQuery {
        follow: args.follow.then_some(LogFollow::ToEnd),
        tail: args.filter.tail,
        run: args.filter.run,
        since: args.filter.since.clone(),
        until: args.filter.until.clone(),
        grep: args.filter.grep.clone(),
        ignore_case: args.filter.ignore_case,
        service: args.filter.service.clone(),
        selector: args.selector.clone(),
        format: Some(LogFormat::Json),
    };
    let open = |route| remote.api.call(route, [&args.name]).query(&query).send();
    let is_missing = |error: &Error| args.selector.is_none() && error.code() == Code::NotFound;
    let (response, is_task) = match open(logs::INSTANCE).await {
        Err(error) if is_missing(&error) => (open(logs::TASK).await, true),
        response => (response, false),
    };
    if response.as_ref().is_err_and(is_missing) {
        let message = format!("there is no task or instance '{}'; see `longshore task list`", args.name);
        return Err(CliError::new(Exit::NotFound, message).into());
    }
    let layout = match remote.format {
        Format::Json => Layout::Json,
        Format::Table if is_task && !args.timestamps && !stdout().is_terminal() => Layout::Raw,
        Format::Table | Format::Wide => Layout::Timestamped,
    };
    let may_be_empty = args.filter.tail == Some(0)
        || args.filter.since.is_some()
        || args.filter.until.is_some()
        || args.filter.grep.is_some();
    match (print(response?, layout).await?, args.filter.run, &args.filter.service) {
        (0, _, Some(service)) if !may_be_empty => {
            // A service that is silent is no error, but the name may be mistyped.
            output::message(&format!("{} has no output of a Compose service '{service}'", args.name));
            Ok(())
        }
        (0, Some(run), None) if !may_be_empty => {
            Err(CliError::new(Exit::NotFound, format!("{} has no run {run}, or its output was removed", args.name))
                .into())
        }
        _ => Ok(()),
    }
}

/// Prints a log stream until it ends. Returns the number of lines printed.
pub async fn print(mut response: Response<Lines<LogEntry>>, layout: Layout) -> anyhow::Result<u64> {
    let is_terminal = stdout().is_terminal();
    let mut printer = Printer {
        layout,
        is_terminal,
        has_colours: is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        width: response.header(logs::NAME_WIDTH).and_then(|width| width.parse::<u8>().ok()).map_or(0, usize::from),
        colours: HashMap::new(),
        lines: 0,
        unreachable: 0,
        has_omitted_workers: false,
    };
    let mut joiner = LineAssembler::default();
    let result = printer.follow(&mut response, &mut joiner).await;
    printer.print(joiner.take_all())?;
    result?;
    if printer.lines == 0 && printer.has_omitted_workers {
        let message = "found no lines, but some workers must be upgraded first; see `longshore status`";
        return Err(CliError::new(Exit::Failed, message).into());
    }
    if printer.lines == 0 && printer.unreachable > 0 {
        return Err(CliError::new(
            Exit::Unreachable,
            "found no lines, but some workers are unreachable; see `longshore node list`",
        )
        .into());
    }
    Ok(printer.lines)
}

/// Formats log entries and writes them to standard output.
struct Printer {
    layout: Layout,
    is_terminal: bool,
    has_colours: bool,
    /// The width of the label column.
    width: usize,
    /// The ANSI colour code assigned to each worker or task name.
    colours: HashMap<String, u8>,
    /// The number of log entries printed so far.
    lines: u64,
    /// The number of notifications so far that a worker was unreachable.
    unreachable: usize,
    /// Whether a worker was too old to be asked for its log.
    has_omitted_workers: bool,
}

impl Printer {
    /// Prints entries until the stream ends or standard output is closed.
    async fn follow(
        &mut self,
        response: &mut Response<Lines<LogEntry>>,
        joiner: &mut LineAssembler,
    ) -> anyhow::Result<()> {
        let message = "the output was interrupted: the control node has stopped or is too busy; run the command again";
        while !output::is_closed() {
            let mut ready = timeout(PARTIAL_LINE_TIMEOUT, response.next()).await.ok();
            let mut items = if ready.is_none() { joiner.take_prompts() } else { Vec::new() };
            while let Some(Ok(Some(item))) = ready {
                // A pipe receives a single task's bytes as they arrive, without waiting for a newline.
                if matches!(self.layout, Layout::Raw) && !self.is_terminal {
                    items.push(item);
                } else {
                    items.extend(joiner.push(item));
                }
                ready = if items.len() < MAX_BATCH_ENTRIES { response.next().now_or_never() } else { None };
            }
            self.print(items)?;
            match ready {
                None => {}
                Some(Ok(_)) => break,
                Some(Err(error)) if error.kind() == ErrorKind::Protocol => return Err(error.into()),
                Some(Err(error)) => {
                    let error = response.diagnose(error).await;
                    if error.code() == Code::Unauthenticated {
                        return Err(error.into());
                    }
                    return Err(CliError::new(Exit::Unreachable, message).into());
                }
            }
        }
        Ok(())
    }

    fn print(&mut self, items: Vec<LogEntry>) -> anyhow::Result<()> {
        let mut out = Vec::new();
        let mut too_old = Vec::new();
        let mut unreachable = Vec::new();
        let mut unreachable_reason = String::new();
        for item in items {
            let name = output::sanitize(&item.node_name);
            self.lines += u64::from(item.notice.is_none());
            match (item.notice.as_deref(), self.layout) {
                (Some("unreachable"), _) => {
                    unreachable.push(name);
                    unreachable_reason = output::sanitize(item.detail.as_deref().unwrap_or_default());
                }
                (Some("unsupported"), _) => too_old.push(name),
                (Some("reachable"), _) => output::message(&format!("{name} is reachable again")),
                (Some("missed"), _) => {
                    output::message(&format!(
                        "{name}: {} of log output were deleted before they could be read",
                        output::format_size(item.bytes.unwrap_or_default())
                    ));
                }
                (Some("closed"), _) => {
                    output::styled(&out)?;
                    let reason = output::sanitize(item.detail.as_deref().unwrap_or_default());
                    let message = format!("the control node closed the stream: {reason}");
                    return Err(CliError::new(Exit::Unauthenticated, message).into());
                }
                (Some(_), _) => {}
                (None, Layout::Json) => output::json_line(&item)?,
                (None, Layout::Raw) if item.is_event() => {
                    output::raw(&std::mem::take(&mut out))?;
                    output::message(&format_event(&item));
                }
                (None, Layout::Raw) => {
                    out.extend(item.content());
                    if !item.partial {
                        out.push(b'\n');
                    }
                }
                (None, Layout::TaskPrefix) => out.extend(self.format_line(output::sanitize(&cell(&item.task)), item)),
                (None, Layout::WorkerPrefix | Layout::Timestamped) => out.extend(self.format_line(name, item)),
            }
        }
        if !too_old.is_empty() {
            self.has_omitted_workers = true;
            let names = abbreviate_names(&too_old);
            output::message(&format!("omitting {names}: a worker before {FLOOR_RELEASE} can only be upgraded"));
        }
        if !unreachable.is_empty() {
            self.unreachable += unreachable.len();
            output::message(&format!(
                "cannot reach {}, so output may be missing: {unreachable_reason}",
                abbreviate_names(&unreachable)
            ));
        }
        output::styled(&out)
    }

    fn format_line(&mut self, name: String, item: LogEntry) -> Vec<u8> {
        self.width = self.width.max(name.len());
        let label = format!("{name:<0$} |", self.width);
        let next_colour = LABEL_COLOURS[self.colours.len() % LABEL_COLOURS.len()];
        let colour = *self.colours.entry(name).or_insert(next_colour);
        let time = if self.layout == Layout::Timestamped {
            self.paint(ANSI_FAINT, output::sanitize(item.time.as_deref().unwrap_or_default())) + " "
        } else {
            String::new()
        };
        let text = match item.stream.as_deref().unwrap_or_default() {
            "event" => self.paint(ANSI_FAINT, format_event(&item)).into_bytes(),
            // A task must not be able to send escape sequences to the operator's terminal. Tabs are harmless.
            _ if self.is_terminal => output::sanitize_multiline(&String::from_utf8_lossy(&item.content())).into_bytes(),
            _ => item.content(),
        };
        [format!("{time}{} ", self.paint(colour, label)).as_bytes(), &text, b"\n"].concat()
    }

    /// Wraps text in an ANSI style code, if colours are enabled.
    fn paint(&self, code: u8, text: String) -> String {
        if self.has_colours { format!("\x1b[{code}m{text}\x1b[0m") } else { text }
    }
}

fn format_event(item: &LogEntry) -> String {
    format!("--- run {}: {}", item.run.unwrap_or_default(), output::sanitize(&String::from_utf8_lossy(&item.content())))
}
