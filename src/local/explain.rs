//! Formats DNS lookups for `discover` and `doctor`: one line per record, with what the record is used for.

use longshore_cli::output::{Format, Table};
use longshore_discovery::{AnnotatedRecord, Outcome, Step};
use serde::Serialize;
use std::time::Duration;

/// Formats the lookups as a table.
pub(super) fn table(steps: &[Step], format: Format) -> Table {
    let mut table = Table::new(&["QUESTION", "ANSWER", "TTL", "USED FOR"], format == Format::Wide);
    for step in steps {
        let mut question = step.query.clone();
        let mut row = |answer: String, ttl: String, remark: String| {
            table.add_row(vec![std::mem::take(&mut question), answer, ttl, remark]);
        };
        for alias in &step.aliases {
            row(format!("alias of {alias}"), String::new(), String::new());
        }
        let ttl = step.ttl.map(format_ttl).unwrap_or_default();
        let note = step.note.unwrap_or_default();
        match &step.outcome {
            Outcome::Missing(reason) => row(format!("none: {reason}"), ttl, note.to_owned()),
            Outcome::Failed(reason) => row("no answer".to_owned(), ttl, reason.clone()),
            Outcome::Records(lines) => {
                // Show the selection rule once, on the first line without a remark of its own.
                let note_line = lines.iter().position(|line| line.remark.is_empty());
                for (number, line) in lines.iter().enumerate() {
                    let remark = if note_line == Some(number) { note } else { &line.remark };
                    row(line.record.clone(), ttl.clone(), remark.to_owned());
                }
                if note_line.is_none() && !note.is_empty() {
                    row(String::new(), String::new(), note.to_owned());
                }
            }
        }
    }
    table
}

/// One DNS lookup in the `-o json` output.
#[derive(Serialize)]
pub(super) struct StepJson<'a> {
    /// The DNS query that was sent.
    question: &'a str,
    aliases: &'a [String],
    records: Vec<RecordJson<'a>>,
    /// Set if the lookup returned no records.
    #[serde(rename = "nothing")]
    no_records: Option<NoRecords<'a>>,
    /// How long the DNS answer is valid, in seconds.
    ttl_s: Option<u64>,
    /// The rule by which records are selected from the response.
    rule: Option<&'a str>,
}

/// One DNS record in the `-o json` output, with a remark on how it is used.
#[derive(Serialize)]
struct RecordJson<'a> {
    record: &'a str,
    remark: &'a str,
    skipped: bool,
}

/// The reason that a DNS lookup returned no records.
#[derive(Serialize)]
struct NoRecords<'a> {
    /// Whether a name server responded. If false, the lookup itself failed.
    answered: bool,
    reason: &'a str,
}

/// Converts a lookup for `-o json`.
pub(super) fn json(step: &Step) -> StepJson<'_> {
    let (records, nothing) = match &step.outcome {
        Outcome::Records(records) => (records.as_slice(), None),
        Outcome::Missing(reason) => (&[][..], Some(NoRecords { answered: true, reason })),
        Outcome::Failed(reason) => (&[][..], Some(NoRecords { answered: false, reason })),
    };
    let records = records.iter().map(|AnnotatedRecord { record, remark, skipped }| RecordJson {
        record,
        remark,
        skipped: *skipped,
    });
    StepJson {
        question: &step.query,
        aliases: &step.aliases,
        records: records.collect(),
        no_records: nothing,
        ttl_s: step.ttl.map(|ttl| ttl.as_secs()),
        rule: step.note,
    }
}

pub(super) fn format_ttl(ttl: Duration) -> String {
    format!("{} s", ttl.as_secs())
}

/// Formats an elapsed time, for example `0.4 ms`, `12 ms` or `5.0 s`.
pub(super) fn format_elapsed(time: Duration) -> String {
    match time.as_secs_f64() {
        seconds if seconds < 0.01 => format!("{:.1} ms", seconds * 1e3),
        seconds if seconds < 1.0 => format!("{:.0} ms", seconds * 1e3),
        seconds => format!("{seconds:.1} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_times_are_formatted_compactly() {
        let formatted = [400, 12_300, 250_000, 5_000_000].map(|micros| format_elapsed(Duration::from_micros(micros)));
        assert_eq!(formatted, ["0.4 ms", "12 ms", "250 ms", "5.0 s"]);
    }
}
