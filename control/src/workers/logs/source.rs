//! Tracks a reader's position in the log of one task. Does no IO.

use super::{LogContent, LogItem, LogSelection, Origin};
use bytes::Bytes;
use longshore_state::Node;
use longshore_wire::log::{LogLine, LogPage, LogRequest};
use longshore_wire::time::parse_time;
use longshore_wire::{Code, Failure, TaskId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The delay before an unreachable worker is queried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How far a task's log has been read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The worker may have more lines, up to the end position that the first page reported. Fixing that position
    /// ensures that reading finishes even if the task writes faster than the caller reads.
    Behind(Option<u64>),
    /// All output that existed at the last request has been read.
    AtEnd,
    /// The worker holds a request until there is a line.
    Waiting,
    /// A request to the worker failed at this time.
    Failed(Instant),
    /// A request after a failure is in flight.
    Retrying,
    /// The worker can only be upgraded, and is not queried again.
    Unsupported,
}

/// The read state and the buffered lines of one task's log.
pub(super) struct LogSource {
    origin: Arc<Origin>,
    /// If set, reading starts this many lines before the end of the log.
    tail: Option<u64>,
    /// The position in the task's log at which the next page starts. `None` until the first page has arrived.
    position: Option<u64>,
    progress: Progress,
    /// Whether the last reply contained no output.
    was_empty: bool,
    /// The number of the latest waiting request. The replies to earlier ones are stale.
    wait_number: u64,
    /// The task's revision in the state, and whether it has finished.
    task: Option<(u64, bool)>,
    /// Lines that are buffered until they can be merged with those of other tasks.
    lines: VecDeque<(SystemTime, Bytes)>,
    buffered_bytes: usize,
    /// The latest timestamp so far. Earlier timestamps are raised to it, because a worker's clock may be set back.
    latest_time: SystemTime,
}

impl LogSource {
    pub(super) fn new(instance: &str, node: &Node, tail: Option<u64>) -> Self {
        let origin =
            Origin { task: TaskId::new(instance, node.short_id), worker: node.id, worker_name: node.name.clone() };
        Self {
            origin: Arc::new(origin),
            tail,
            position: None,
            progress: Progress::Behind(None),
            was_empty: false,
            wait_number: 0,
            task: None,
            lines: VecDeque::new(),
            buffered_bytes: 0,
            latest_time: SystemTime::UNIX_EPOCH,
        }
    }

    /// Whether the worker has returned at least one page of this task's log.
    pub(super) fn has_log(&self) -> bool {
        self.position.is_some()
    }

    /// Whether this source must be retained. False once the worker is known to have neither the task nor its log.
    pub(super) fn is_needed(&self) -> bool {
        self.has_log() || self.task.is_some() || self.progress != Progress::AtEnd
    }

    /// Whether the worker may have lines that have not been fetched yet.
    pub(super) fn is_behind(&self) -> bool {
        matches!(self.progress, Progress::Behind(_))
    }

    /// Whether to fetch a page now. True before the buffer is empty, so that many sources fetch in the same step.
    pub(super) fn needs_page(&self, page_bytes: u32) -> bool {
        self.is_behind() && self.buffered_bytes <= page_bytes as usize / 2
    }

    /// Marks the source as retrying if a retry is due, and returns whether it did.
    pub(super) fn try_start_retry(&mut self) -> bool {
        let is_due = matches!(self.progress, Progress::Failed(at) if at.elapsed() >= RETRY_DELAY);
        let should_retry = is_due && (self.task.is_some() || self.has_log());
        if should_retry {
            self.progress = Progress::Retrying;
        }
        should_retry
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<(Self, Origin)>() + self.buffered_bytes + self.lines.len() * size_of::<(SystemTime, LogItem)>()
    }

    /// Whether the task is unfinished and unchanged, and had no output at the last request.
    pub(super) fn is_silent(&self, task: Option<(u64, bool)>) -> bool {
        let is_idle = self.was_empty && matches!(self.progress, Progress::AtEnd | Progress::Waiting);
        is_idle && task == self.task && matches!(task, Some((_, false)))
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.progress == Progress::Waiting
    }

    pub(super) fn is_waiting_for(&self, number: u64) -> bool {
        self.is_waiting() && self.wait_number == number
    }

    /// Returns the number of the new waiting request.
    pub(super) const fn start_wait(&mut self) -> u64 {
        self.progress = Progress::Waiting;
        self.wait_number += 1;
        self.wait_number
    }

    /// Stores the task's revision and whether it has finished. There may be new lines while the task runs, and once
    /// more after each change.
    pub(super) fn update_task(&mut self, task: Option<(u64, bool)>) {
        let may_have_written = task != self.task || matches!(task, Some((_, false)));
        if may_have_written && matches!(self.progress, Progress::AtEnd | Progress::Waiting | Progress::Behind(_)) {
            self.progress = Progress::Behind(None);
        }
        self.task = task;
    }

    /// Builds the request for the log's next page, of about `bytes` bytes.
    pub(super) fn page_request(&self, selection: &LogSelection, bytes: u32) -> LogRequest {
        LogRequest {
            task: self.origin.task.clone(),
            from: self.position,
            tail: self.tail,
            run: selection.run,
            bytes,
            filter: selection.filter.clone(),
            wait_ms: 0,
        }
    }

    /// Buffers a page or records the failure, and appends any change of reachability or loss to `status_items`.
    pub(super) fn handle_reply(&mut self, page: Result<LogPage, Failure>, status_items: &mut Vec<LogItem>) {
        let was_unreachable = self.progress == Progress::Retrying;
        self.was_empty = page.as_ref().map_or(true, |page| page.lines.is_empty());
        match page {
            Ok(page) => {
                if was_unreachable {
                    status_items.push(self.item(LogContent::Reachable));
                }
                if page.missed > 0 {
                    status_items.push(self.item(LogContent::Missed(page.missed)));
                }
                self.add_page(page);
            }
            // There is no log yet, so all later output is new, and `tail` no longer applies.
            Err(failure) if failure.code == Code::NotFound => {
                self.progress = Progress::AtEnd;
                self.tail = None;
            }
            Err(failure) if failure.code == Code::Unsupported => {
                self.progress = Progress::Unsupported;
                status_items.push(self.item(LogContent::Unsupported(failure)));
            }
            Err(failure) => {
                if !was_unreachable {
                    status_items.push(self.item(LogContent::Unreachable(failure)));
                }
                self.progress = Progress::Failed(Instant::now());
            }
        }
    }

    fn add_page(&mut self, page: LogPage) {
        let text = Bytes::from(page.lines);
        let previous_count = self.lines.len();
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            let Some(parsed) = LogLine::parse(line) else { continue };
            self.latest_time = parse_time(parsed.time).map_or(self.latest_time, |time| time.max(self.latest_time));
            self.lines.push_back((self.latest_time, text.slice_ref(line)));
            self.buffered_bytes += line.len();
        }
        let end = if let Progress::Behind(Some(end)) = self.progress { end } else { page.end };
        // A worker that makes no progress must not block the others.
        let has_advanced = self.lines.len() > previous_count && self.position != Some(page.next);
        self.progress = if has_advanced && page.next < end { Progress::Behind(Some(end)) } else { Progress::AtEnd };
        self.position = Some(page.next);
    }

    /// The time up to which all lines have been received, or `None` if no more lines are expected.
    pub(super) fn complete_until(&self) -> Option<SystemTime> {
        self.is_behind().then_some(self.latest_time)
    }

    /// Removes and returns the buffered lines up to `until`, or all of them.
    pub(super) fn take_lines(&mut self, until: Option<SystemTime>) -> Vec<(SystemTime, LogItem)> {
        let mut taken = Vec::new();
        while let Some((time, line)) = self.lines.pop_front_if(|(time, _)| until.is_none_or(|until| *time <= until)) {
            self.buffered_bytes -= line.len();
            taken.push((time, self.item(LogContent::Line(line))));
        }
        taken
    }

    /// Wraps `content` in a log item that names this source's task and worker.
    fn item(&self, content: LogContent) -> LogItem {
        LogItem { origin: Arc::clone(&self.origin), content }
    }
}
