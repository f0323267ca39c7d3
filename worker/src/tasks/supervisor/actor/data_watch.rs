//! Keeps what a task reports about its data directory up to date.

use crate::clock::boot_ms;
use crate::tasks::data::Inspection;
use crate::tasks::machine::TaskMachine;
use crate::tasks::process::blocking;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::setup::Context;
use longshore_wire::data::{DataContents, DataPolicy};
use std::sync::Arc;

/// A directory is polled while a process runs. Most apps write at once, so the interval starts short, and then doubles.
const INITIAL_POLL_INTERVAL_MS: u64 = 250;
const MAX_POLL_INTERVAL_MS: u64 = 10_000;
const MAX_LEASED_POLL_INTERVAL_MS: u64 = 1000;
/// How long a stopped task stays in the reports if it has written its first files on its way out.
const LAST_REPORT_MS: u64 = 3000;

/// The default is due for a poll.
#[derive(Debug, Default)]
pub(super) struct DataWatch {
    contents: Option<DataContents>,
    /// The app's last removal when `contents` was read.
    app_removed: u64,
    /// Whether a poll has found files. A run that a power cut has ended gets one poll, too.
    has_seen_files: bool,
    interval_ms: u64,
    next_poll: u64,
    /// Until when the task must not be removed.
    report_until: Option<u64>,
}

impl DataWatch {
    /// Data from before the app's removal is about to be set aside, so it is not the task's.
    pub(super) fn contents(&self, machine: &TaskMachine) -> Option<DataContents> {
        self.contents.filter(|_| self.app_removed == machine.spec().data.app_removed)
    }

    /// When [`Self::poll`] must be called next.
    pub(super) fn deadline(&self, machine: &TaskMachine) -> Option<u64> {
        let is_kept = machine.spec().data.policy != DataPolicy::Scratch && !machine.specs.is_orphan();
        (is_kept && (machine.run().is_some() || self.next_poll == 0)).then_some(self.next_poll).or(self.report_until)
    }

    /// Whether the cluster may not have heard of the task's first files, which pin it.
    pub(super) fn is_reporting(&mut self, now: u64) -> bool {
        self.report_until.take_if(|until| *until <= now);
        self.report_until.is_some()
    }

    pub(super) async fn poll(&mut self, machine: &TaskMachine, context: &Arc<Context>, now: u64) {
        if self.deadline(machine).is_some_and(|deadline| deadline <= now) {
            // A task with a lease would fail over without the files of which the cluster has not heard.
            let is_urgent = machine.spec().exclusive && machine.spec().partitions.is_empty() && !self.has_seen_files;
            let longest_ms = if is_urgent { MAX_LEASED_POLL_INTERVAL_MS } else { MAX_POLL_INTERVAL_MS };
            self.interval_ms = (self.interval_ms * 2).clamp(INITIAL_POLL_INTERVAL_MS, longest_ms);
            self.next_poll = now + self.interval_ms;
            let may_be_spool = self.has_seen_files && machine.spec().data.policy != DataPolicy::Pinned;
            self.inspect(machine, context, if may_be_spool { Inspection::SpoolCheck } else { Inspection::Poll }).await;
        }
    }

    /// Notices that an app has removed its own files. After a crash, and of pinned data, they count as lost.
    pub(super) async fn handle_exit(&mut self, machine: &TaskMachine, context: &Arc<Context>, outcome: &RunOutcome) {
        if let RunOutcome::Exited { code, .. } = outcome {
            let is_clean = *code == Some(0) || machine.process.is_stopping_cleanly();
            let may_tidy_up = is_clean && machine.spec().data.policy != DataPolicy::Pinned;
            let inspection = match code {
                _ if may_tidy_up => Inspection::Exit,
                Some(_) => Inspection::Crash,
                // The run has ended with its machine.
                None => Inspection::Poll,
            };
            let had_files = self.has_seen_files;
            self.inspect(machine, context, inspection).await;
            if self.has_seen_files && !had_files && machine.process.stop_requested {
                self.report_until = Some(boot_ms() + LAST_REPORT_MS);
            }
        }
    }

    async fn inspect(&mut self, machine: &TaskMachine, context: &Arc<Context>, inspection: Inspection) {
        let spec = machine.spec();
        let (context, task, app) = (Arc::clone(context), spec.task.clone(), spec.app.clone());
        let app_removed = spec.data.app_removed;
        match blocking(move || context.data.inspect(&task, &app, app_removed, inspection)).await {
            Ok(inspected) => {
                self.contents = inspected.map(|inspected| inspected.contents);
                self.has_seen_files |= inspected.is_some_and(|inspected| !inspected.is_empty);
                self.app_removed = app_removed;
            }
            Err(error) => tracing::warn!(task = %spec.task, %error, "cannot inspect the task's data directory"),
        }
    }
}
