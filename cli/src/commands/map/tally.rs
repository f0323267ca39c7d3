//! Reports the jobs of a map: its progress, each failure, and the summary.

use crate::common::map::{describe, job_error};
use crate::error::{CliError, Exit};
use crate::output::{self, Format, Progress, format_count, format_duration};
use longshore_api::requests::JobError;
use longshore_api::{Code, Outcome};
use serde::Serialize;
use std::fmt;
use std::time::{Duration, Instant};

/// Hundreds of jobs may be in flight at a Ctrl-C. The summary counts them all.
const MAX_NAMED_CANCELLATIONS: usize = 10;

/// The input of a job.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Subject {
    File(String),
    Line(u64),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.write_str(path),
            Self::Line(number) => write!(f, "line {number}"),
        }
    }
}

/// A job in the JSON output.
#[derive(Serialize)]
struct JobLine<'a> {
    #[serde(flatten)]
    subject: &'a Subject,
    node_name: Option<&'a str>,
    outcome: Outcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a JobError>,
    #[serde(flatten)]
    reply: Option<output::JsonReply>,
}

pub(super) struct Tally {
    format: Format,
    progress: Progress,
    /// The number of jobs, once it is known.
    pub(super) total: Option<usize>,
    succeeded: usize,
    failed: usize,
    /// How many of the failed jobs were cancelled.
    cancelled: usize,
    started_at: Instant,
}

impl Tally {
    pub(super) fn new(format: Format, request: &str, total: Option<usize>) -> Self {
        Self {
            format,
            progress: Progress::new(request, 0),
            total,
            succeeded: 0,
            failed: 0,
            cancelled: 0,
            started_at: Instant::now(),
        }
    }

    pub(super) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Counts a job that has ended. Only the JSON output has its `reply`.
    pub(super) fn add(
        &mut self,
        subject: &Subject,
        result: &Result<String, JobError>,
        reply: Option<&[u8]>,
    ) -> anyhow::Result<()> {
        let error = result.as_ref().err();
        *if error.is_some() { &mut self.failed } else { &mut self.succeeded } += 1;
        if self.is_json() {
            let node_name = result.as_deref().ok().or(error.and_then(|error| error.node_name.as_deref()));
            let outcome = error.map_or(Outcome::Done, |error| error.outcome);
            output::json_line(&JobLine {
                subject,
                node_name,
                outcome,
                error,
                reply: reply.map(output::JsonReply::new),
            })?;
        } else if let Some(error) = error {
            output::message(&format!("{subject}: {}", describe(error)));
        }
        Ok(())
    }

    pub(super) fn cancelled(&mut self, subject: Subject) -> anyhow::Result<()> {
        self.cancelled += 1;
        if self.cancelled > MAX_NAMED_CANCELLATIONS && !self.is_json() {
            self.failed += 1;
            return Ok(());
        }
        self.add(&subject, &Err(job_error(Code::Unavailable, Outcome::Unknown, "cancelled".to_owned())), None)
    }

    pub(super) fn show_progress(&mut self) {
        let Self { total, succeeded, failed, started_at, .. } = *self;
        self.progress.show(|| progress_text((succeeded + failed, failed), total, started_at.elapsed()));
    }

    pub(super) fn clear_progress(&mut self) {
        self.progress.clear();
    }

    /// Prints the summary, and fails if the map or a job has. `skipped` is set for files.
    pub(super) fn finish(mut self, result: anyhow::Result<()>, skipped: Option<usize>) -> anyhow::Result<()> {
        self.progress.clear();
        let unstarted = self.total.map_or(0, |total| total.saturating_sub(self.succeeded + self.failed));
        let mut summary =
            format!("{} done in {}", format_count(self.succeeded, "job"), format_duration(self.started_at.elapsed()));
        let others = [
            (skipped.unwrap_or(0), "skipped for an existing result"),
            (self.failed - self.cancelled, "failed"),
            (self.cancelled, "cancelled"),
            (unstarted, "left"),
        ];
        for (count, text) in others.into_iter().filter(|(count, _)| *count > 0) {
            summary += &format!(", {count} {text}");
        }
        if skipped.is_some() && self.failed + unstarted > 0 {
            summary += "; repeat the command for the files without a result";
        }
        if result.is_ok() && self.failed > 0 {
            return Err(CliError::new(Exit::Failed, summary).into());
        }
        if skipped.is_some() || result.is_err() {
            output::message(&summary);
        }
        result
    }
}

#[expect(clippy::cast_precision_loss, reason = "the figures are rounded for display")]
fn progress_text((ended, failed): (usize, usize), total: Option<usize>, elapsed: Duration) -> String {
    let rate = ended as f64 / elapsed.as_secs_f64().max(0.001);
    let mut text = total.map_or_else(|| format_count(ended, "job"), |total| format!("{ended} of {total}"));
    if failed > 0 {
        text += &format!(" ({failed} failed)");
    }
    text += &if rate < 1.0 { format!(", {:.1} a minute", rate * 60.0) } else { format!(", {rate:.0} a second") };
    let left =
        total.and_then(|total| Duration::try_from_secs_f64((total.saturating_sub(ended) as f64 / rate).ceil()).ok());
    text + &left.map(|left| format!(", {} left", format_duration(left))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_the_rate_and_the_time_left() {
        let text = |counts, total| progress_text(counts, total, Duration::from_secs(10));
        assert_eq!(text((50, 2), Some(100)), "50 of 100 (2 failed), 5 a second, 10s left");
        assert_eq!(text((0, 0), Some(100)), "0 of 100, 0.0 a minute");
        assert_eq!(text((2, 0), None), "2 jobs, 12.0 a minute");
    }
}
