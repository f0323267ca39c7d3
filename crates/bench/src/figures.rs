//! What was measured, and how it is printed.

use serde::Serialize;
use serde_json::{Value, json};
use std::io::Write as _;
use std::time::Duration;

/// Figures of one side of a case in one round.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Figures {
    /// In the case's unit: operations a second, unless the unit says something else.
    rate: f64,
    /// Median latency in microseconds, where single operations are measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    p50_us: Option<f64>,
    /// 99th percentile of the latency in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    p99_us: Option<f64>,
}

impl Figures {
    /// A single number.
    pub(crate) fn value(value: f64) -> Self {
        Self { rate: rounded(value), p50_us: None, p99_us: None }
    }

    /// Rate and latencies of operations that ran for `elapsed`.
    pub(crate) fn of(mut latencies: Vec<Duration>, elapsed: Duration) -> Self {
        latencies.sort_unstable();
        let percentile = |percent: usize| {
            let index = latencies.len().saturating_sub(1) * percent / 100;
            latencies.get(index).map(|latency| rounded(latency.as_secs_f64() * 1e6))
        };
        let rate = rounded(latencies.len() as f64 / elapsed.as_secs_f64());
        Self { rate, p50_us: percentile(50), p99_us: percentile(99) }
    }
}

/// Four digits: a noisy machine does not give more.
fn rounded(number: f64) -> f64 {
    let parts = match number.abs() {
        ..10.0 => 1000.0,
        ..1000.0 => 10.0,
        _ => 1.0,
    };
    (number * parts).round() / parts
}

/// The figure that a case's ratio compares.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) enum Main {
    #[serde(rename = "rate")]
    Rate,
    #[serde(rename = "p50_us")]
    P50,
    #[serde(rename = "p99_us")]
    P99,
}

impl Main {
    fn of(self, figures: Figures) -> f64 {
        match self {
            Self::Rate => figures.rate,
            Self::P50 => figures.p50_us.unwrap_or(f64::NAN),
            Self::P99 => figures.p99_us.unwrap_or(f64::NAN),
        }
    }
}

/// What ours is compared with.
#[derive(Debug, Clone)]
pub(crate) enum Other {
    /// The least that any program would need on this machine.
    Floor(&'static str),
    /// Another program, or another build of ours.
    Peer(String),
}

/// One case: ours beside the others, round by round.
pub(crate) struct Case {
    name: String,
    unit: &'static str,
    main: Main,
    others: Vec<Other>,
    /// Ours first, then the others in their order.
    rounds: Vec<Vec<Figures>>,
}

impl Case {
    pub(crate) fn new(name: impl Into<String>, unit: &'static str, main: Main, others: &[Other]) -> Self {
        Self { name: name.into(), unit, main, others: others.to_vec(), rounds: Vec::new() }
    }

    /// Adds a round: ours, then each of the others.
    pub(crate) fn add(&mut self, round: Vec<Figures>) {
        assert_eq!(round.len(), 1 + self.others.len(), "{}: figures of each side", self.name);
        self.rounds.push(round);
    }

    /// The median round of one side, by the main figure.
    fn median(&self, side: usize) -> Option<Figures> {
        let mut all: Vec<Figures> = self.rounds.iter().map(|round| round[side]).collect();
        all.sort_by(|a, b| self.main.of(*a).total_cmp(&self.main.of(*b)));
        all.get(all.len() / 2).copied()
    }

    /// The median of each round's own ratio, since both sides of a round had the same machine.
    fn ratio(&self, side: usize) -> Option<f64> {
        let ratio = |round: &Vec<Figures>| self.main.of(round[0]) / self.main.of(round[side]);
        let mut ratios: Vec<f64> = self.rounds.iter().map(ratio).collect();
        ratios.sort_by(f64::total_cmp);
        ratios.get(ratios.len() / 2).copied().map(rounded)
    }

    /// An object for each of the others; a single one where there is none.
    fn report(&self) -> Vec<Value> {
        let ours = json!({"case": self.name, "unit": self.unit, "ours": self.median(0), "rounds": self.rounds.len()});
        if self.others.is_empty() {
            return vec![ours];
        }
        let beside = self.others.iter().zip(1..).map(|(other, side)| {
            let (kind, name) = match other {
                Other::Floor(name) => ("floor", (*name).to_owned()),
                Other::Peer(name) => ("peer", name.clone()),
            };
            let mut report = ours.clone();
            report[kind] = json!(self.median(side));
            report[kind]["name"] = name.into();
            report["ratio"] = json!(self.ratio(side));
            report["ratio_of"] = json!(self.main);
            report
        });
        beside.collect()
    }
}

/// Prints all cases.
pub(crate) fn print(cases: &[Case], json: bool) -> anyhow::Result<()> {
    let reports: Vec<Value> = cases.iter().flat_map(Case::report).collect();
    let mut out = std::io::stdout().lock();
    if json {
        return Ok(writeln!(out, "{}", serde_json::to_string_pretty(&reports)?)?);
    }
    let heading = ["CASE", "UNIT", "RATE", "P50 US", "P99 US", "BESIDE", "RATE", "P50 US", "P99 US", "RATIO", "OF"];
    let mut rows = vec![heading.map(str::to_owned)];
    rows.extend(reports.iter().map(row));
    let widths: Vec<usize> =
        (0..heading.len()).map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0)).collect();
    for row in rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        writeln!(out, "{}", cells.join("  ").trim_end())?;
    }
    Ok(())
}

fn row(report: &Value) -> [String; 11] {
    let cell = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    };
    let (ours, other) = (&report["ours"], report.get("floor").unwrap_or(&report["peer"]));
    let side = |side: &Value| [cell(&side["rate"]), cell(&side["p50_us"]), cell(&side["p99_us"])];
    let ([rate, p50, p99], [other_rate, other_p50, other_p99]) = (side(ours), side(other));
    let (name, unit, beside) = (cell(&report["case"]), cell(&report["unit"]), cell(&other["name"]));
    let (ratio, of) = (cell(&report["ratio"]), cell(&report["ratio_of"]));
    [name, unit, rate, p50, p99, beside, other_rate, other_p50, other_p99, ratio, of]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(operations: u64) -> Figures {
        Figures::of((1..=operations).map(Duration::from_micros).collect(), Duration::from_secs(1))
    }

    #[test]
    fn the_median_round_is_reported_beside_each_other_side() {
        let others = [Other::Floor("relay"), Other::Peer("etcd".to_owned())];
        let mut case = Case::new("c", "requests/s", Main::Rate, &others);
        for operations in [100, 300, 200] {
            case.add(vec![round(operations), round(1000), round(100)]);
        }
        let reports = case.report();
        assert_eq!(reports[0]["ours"], json!({"rate": 200.0, "p50_us": 100.0, "p99_us": 198.0}));
        assert_eq!((&reports[0]["floor"]["name"], &reports[0]["ratio"]), (&json!("relay"), &json!(0.2)));
        assert_eq!((&reports[1]["peer"]["name"], &reports[1]["ratio"]), (&json!("etcd"), &json!(2.0)));
    }
}
