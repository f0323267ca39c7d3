//! `crononome`: emits events on cron schedules, in UTC. After a pause, each entry that became due fires once.

use super::shared::local_origin;
use super::{Connector, ConnectorSettings, InputPorts};
use crate::event::Port;
use crate::hub::{Context, Outlet, Phase};
use crate::prelude::*;
use crate::troy::parse_json;
use anyhow::{Context as _, Result, ensure};
use chrono::{DateTime, Datelike as _, TimeDelta, Utc};
use croner::parser::CronParser;
use croner::{Cron, JobType};
use serde::Deserialize;
use std::time::Duration;
use tokio::time::sleep;
use tremor_common::time::nanotime;

/// The maximum duration of one sleep. It is short because the system clock may be changed during a sleep.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// A smaller backward jump of the clock is waited out, so that no occurrence is repeated.
const CLOCK_STEP_TOLERANCE: TimeDelta = TimeDelta::minutes(1);
/// After a larger backward jump of the clock, an entry with a fixed time follows the new time, as in Vixie cron.
const CLOCK_CORRECTION_THRESHOLD: TimeDelta = TimeDelta::hours(3);
/// A machine without a hardware clock boots in an earlier year, mostly 1970.
const MIN_PLAUSIBLE_YEAR: i32 = 2020;

/// The `crononome` connector, which emits events on cron schedules.
pub(super) struct Crononome(Vec<Schedule>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    entries: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// The name that identifies the entry in the emitted events.
    name: String,
    /// The cron expression.
    expr: String,
    payload: Option<serde_json::Value>,
}

struct Schedule {
    name: String,
    cron: Cron,
    /// The `trigger` field of the emitted events: the entry's name and payload.
    trigger: Value<'static>,
}

impl Connector for Crononome {
    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let Config { entries } = settings.config()?;
        ensure!(!entries.is_empty(), "`entries` is empty");
        let schedules = entries.into_iter().map(|Entry { name, expr, payload }| {
            let cron =
                parse_cron(&expr).with_context(|| format!("entry '{name}': invalid cron expression '{expr}'"))?;
            let mut trigger = literal!({"name": name.clone()});
            if let Some(payload) = payload {
                trigger.try_insert("payload", parse_json(payload.to_string())?);
            }
            Ok(Schedule { name, cron, trigger })
        });
        schedules.collect::<Result<_>>().map(Self)
    }

    fn inputs(&self) -> InputPorts {
        &[]
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let _busy = context.busy_guard();
        context.mark_ready();
        context.run_until(Phase::Draining, self.run_schedules(context)).await;
        Ok(())
    }
}

impl Crononome {
    /// Emits an event each time a schedule is due. Returns when no schedule has a future occurrence.
    async fn run_schedules(&self, context: Context<'_>) {
        let mut due = Vec::from_iter(self.0.iter().map(|schedule| next_occurrence(&schedule.cron, now())));
        let mut last_reading = now();
        let mut id = 0_u64;
        loop {
            let reading = now();
            for (due, schedule) in due.iter_mut().zip(&self.0) {
                if follows_jump(&schedule.cron, last_reading, reading) {
                    *due = next_occurrence(&schedule.cron, reading);
                }
            }
            last_reading = reading;
            let Some((time, index)) = due.iter().enumerate().filter_map(|(index, time)| time.zip(Some(index))).min()
            else {
                return;
            };
            if let Ok(remaining) = (time - reading).to_std() {
                sleep(remaining.min(MAX_SLEEP)).await;
                continue;
            }
            context.wait_to_emit().await;
            let Schedule { name, cron, trigger } = &self.0[index];
            let value =
                literal!({"connector": "crononome", "ingest_ns": nanotime(), "id": id, "trigger": trigger.clone()});
            let mut outlet = Outlet::new(context, local_origin("tremor-crononome", Some(name.clone())));
            outlet.emit(Port::Out, value, literal!({"crononome": {"trigger": name.clone()}})).await;
            due[index] = next_occurrence(cron, now().max(time));
            id += 1;
        }
    }
}

/// Whether an entry starts anew because the clock was set or corrected between two readings.
fn follows_jump(cron: &Cron, before: DateTime<Utc>, after: DateTime<Utc>) -> bool {
    let is_fixed_time = cron.determine_job_type() == JobType::FixedTime;
    let limit = if is_fixed_time { CLOCK_CORRECTION_THRESHOLD } else { CLOCK_STEP_TOLERANCE };
    before - after > limit || (before.year() < MIN_PLAUSIBLE_YEAR && after.year() >= MIN_PLAUSIBLE_YEAR)
}

/// Parses a cron expression. Five fields have crontab semantics; six or more have Tremor's.
fn parse_cron(expr: &str) -> Result<Cron> {
    let is_tremor_syntax = expr.split_whitespace().count() > 5;
    let parser =
        CronParser::builder().sloppy_ranges(true).alternative_weekdays(is_tremor_syntax).dom_and_dow(is_tremor_syntax);
    Ok(parser.build().parse(expr)?)
}

fn next_occurrence(cron: &Cron, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
    cron.find_next_occurrence(&DateTime::from_timestamp(after.timestamp(), 0)?, false).ok()
}

fn now() -> DateTime<Utc> {
    DateTime::from_timestamp_nanos(nanotime().cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weekday_numbers_follow_tremor_with_seconds_field_and_crontab_without() {
        let first = |expr| next_occurrence(&parse_cron(expr).unwrap(), DateTime::UNIX_EPOCH).unwrap().to_string();
        assert_eq!(first("0 0 3 * * 1"), "1970-01-04 03:00:00 UTC");
        assert_eq!(first("0 3 * * 1"), "1970-01-05 03:00:00 UTC");
        assert_eq!(first("0 0 0 13 * Fri"), "1970-02-13 00:00:00 UTC");
        assert_eq!(first("5/10 * * * * * 1980"), "1980-01-01 00:00:05 UTC");
    }
}
