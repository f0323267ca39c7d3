//! Prints DNS questions and answers: one line per record, and what it is used for.

use crate::output::{Format, Table};
use longshore_discovery::{Outcome, Step, UsedRecord};
use serde::Serialize;
use std::time::Duration;

/// The questions as a table.
pub(super) fn table(steps: &[Step], format: Format) -> Table {
    let mut table = Table::new(&["QUESTION", "ANSWER", "TTL", "USED FOR"], format == Format::Wide);
    for step in steps {
        let mut question = step.question.clone();
        let mut row = |answer: String, ttl: String, remark: String| {
            table.row(vec![std::mem::take(&mut question), answer, ttl, remark]);
        };
        for alias in &step.aliases {
            row(format!("alias of {alias}"), String::new(), String::new());
        }
        let ttl = step.ttl.map(seconds).unwrap_or_default();
        let note = step.note.unwrap_or_default();
        match &step.outcome {
            Outcome::Missing(why) => row(format!("none: {why}"), ttl, note.to_owned()),
            Outcome::Failed(why) => row("no answer".to_owned(), ttl, why.clone()),
            Outcome::Records(lines) => {
                // The rule is shown once, in the first line that has space.
                let free = lines.iter().position(|line| line.remark.is_empty());
                for (number, line) in lines.iter().enumerate() {
                    let remark = if free == Some(number) { note } else { &line.remark };
                    row(line.record.clone(), ttl.clone(), remark.to_owned());
                }
                if free.is_none() && !note.is_empty() {
                    row(String::new(), String::new(), note.to_owned());
                }
            }
        }
    }
    table
}

#[derive(Serialize)]
pub(super) struct StepJson<'a> {
    question: &'a str,
    aliases: &'a [String],
    records: Vec<RecordJson<'a>>,
    nothing: Option<NoRecords<'a>>,
    ttl_s: Option<u64>,
    rule: Option<&'a str>,
}

#[derive(Serialize)]
struct RecordJson<'a> {
    record: &'a str,
    remark: &'a str,
    skipped: bool,
}

#[derive(Serialize)]
struct NoRecords<'a> {
    answered: bool,
    reason: &'a str,
}

/// A question, for `-o json`.
pub(super) fn json(step: &Step) -> StepJson<'_> {
    let (records, nothing) = match &step.outcome {
        Outcome::Records(records) => (records.as_slice(), None),
        Outcome::Missing(reason) => (&[][..], Some(NoRecords { answered: true, reason })),
        Outcome::Failed(reason) => (&[][..], Some(NoRecords { answered: false, reason })),
    };
    let records =
        records.iter().map(|UsedRecord { record, remark, skipped }| RecordJson { record, remark, skipped: *skipped });
    StepJson {
        question: &step.question,
        aliases: &step.aliases,
        records: records.collect(),
        nothing,
        ttl_s: step.ttl.map(|ttl| ttl.as_secs()),
        rule: step.note,
    }
}

/// A time to live.
pub(super) fn seconds(ttl: Duration) -> String {
    format!("{} s", ttl.as_secs())
}

/// How long something took: 0.4 ms, 12 ms, 5.0 s.
pub(super) fn took(time: Duration) -> String {
    match time.as_secs_f64() {
        short if short < 0.01 => format!("{:.1} ms", short * 1e3),
        middle if middle < 1.0 => format!("{:.0} ms", middle * 1e3),
        long => format!("{long:.1} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_short() {
        let shown = [400, 12_300, 250_000, 5_000_000].map(|micros| took(Duration::from_micros(micros)));
        assert_eq!(shown, ["0.4 ms", "12 ms", "250 ms", "5.0 s"]);
    }
}
