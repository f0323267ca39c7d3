//! Tables with aligned columns. On a terminal, states have colours.

use super::{line, plain, styled};
use clap::builder::styling::AnsiColor;
use serde::Serialize;
use serde_json::Value;
use std::io::IsTerminal as _;

/// Widest column that is aligned, in characters. A longer cell moves the rest of its line.
const MAX_WIDTH: usize = 128;

/// Columns with states.
const COLOURED: [&str; 3] = ["STATE", "ALIVE", "TASKS"];
/// Words that mean that something does not work, that it may not or not yet, and that it does.
const RED: [&str; 4] = ["not_connected", "lost", "failed", "no"];
const YELLOW: [&str; 11] = [
    "unknown",
    "pending",
    "fetching",
    "starting",
    "stopping",
    "paused",
    "connecting",
    "launching",
    "standby",
    "wanted",
    "without",
];
const GREEN: [&str; 3] = ["ready", "running", "yes"];

/// A table: a heading and rows. Some columns are shown only with `-o wide`.
pub(crate) struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<String>>,
    wide: bool,
}

struct Column {
    name: &'static str,
    wide: bool,
}

impl Table {
    /// A table with these columns. A name in parentheses is shown only with `-o wide`.
    pub(crate) fn new(names: &[&'static str], wide: bool) -> Self {
        let column = |name: &&'static str| match name.strip_prefix('(').and_then(|name| name.strip_suffix(')')) {
            Some(name) => Column { name, wide: true },
            None => Column { name, wide: false },
        };
        Self { columns: names.iter().map(column).collect(), rows: Vec::new(), wide }
    }

    /// Adds a row: a cell for each column, also for those that are not shown.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        debug_assert_eq!(cells.len(), self.columns.len(), "a cell for each column");
        self.rows.push(cells.iter().map(|cell| plain(cell)).collect());
    }

    /// Prints it; without rows, only the heading.
    pub(crate) fn print(&self) -> anyhow::Result<()> {
        let heading: Vec<String> = self.columns.iter().map(|column| column.name.to_owned()).collect();
        let widths: Vec<usize> = (0..self.columns.len()).map(|at| self.width(&heading, at)).collect();
        let coloured = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        line(&self.render(&heading, &widths, false))?;
        self.rows.iter().try_for_each(|row| styled((self.render(row, &widths, coloured) + "\n").as_bytes()))
    }

    /// Prints the rows without the heading, each after `indent`.
    pub(crate) fn print_rows(&self, indent: &str) -> anyhow::Result<()> {
        let heading = vec![String::new(); self.columns.len()];
        let widths: Vec<usize> = (0..self.columns.len()).map(|at| self.width(&heading, at)).collect();
        self.rows.iter().try_for_each(|row| line(&format!("{indent}{}", self.render(row, &widths, false))))
    }

    fn width(&self, heading: &[String], at: usize) -> usize {
        let cells = std::iter::once(&heading[at]).chain(self.rows.iter().map(|row| &row[at]));
        cells.map(|cell| cell.chars().count()).max().unwrap_or_default().min(MAX_WIDTH)
    }

    fn render(&self, row: &[String], widths: &[usize], coloured: bool) -> String {
        let shown = self.columns.iter().zip(row).zip(widths).filter(|((column, _), _)| self.wide || !column.wide);
        let padded: Vec<String> = shown
            .map(|((column, cell), width)| match colour(cell).filter(|_| coloured && COLOURED.contains(&column.name)) {
                Some(colour) => {
                    let (style, blanks) = (colour.on_default(), width.saturating_sub(cell.chars().count()));
                    format!("{style}{cell}{style:#}{:blanks$}", "")
                }
                None => format!("{cell:<width$}"),
            })
            .collect();
        padded.join("  ").trim_end().to_owned()
    }
}

/// The colour of a state: that of its worst word.
fn colour(cell: &str) -> Option<AnsiColor> {
    let has = |words: &[&str]| cell.split([' ', ',']).any(|word| words.contains(&word));
    [(&RED[..], AnsiColor::Red), (&YELLOW, AnsiColor::Yellow), (&GREEN, AnsiColor::Green)]
        .into_iter()
        .find_map(|(words, colour)| has(words).then_some(colour))
}

/// A value as a cell: text without quotes, `-` for a missing or empty value.
pub(crate) fn cell(value: &(impl Serialize + ?Sized)) -> String {
    match serde_json::to_value(value).unwrap_or_default() {
        Value::Null => "-".to_owned(),
        Value::Number(number) if number.is_f64() => format!("{:.1}", number.as_f64().unwrap_or(f64::NAN)),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text,
        Value::Array(items) if items.is_empty() => "-".to_owned(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cells() {
        assert_eq!(cell(&json!(["a", 1])), "a,1");
        assert_eq!(cell(&json!("")), "-");
        assert_eq!(cell(&Value::Null), "-");
    }

    #[test]
    fn odd_text_is_printed_without_a_panic_or_an_escape() {
        let mut table = Table::new(&["NAME", "MESSAGE", "AGE"], false);
        for odd in ["", "x\n\u{1b}[2J\u{9b}2Jy", "\u{202e}txet", "宽字符 👩‍👩‍👧", &"é".repeat(70_000)] {
            table.row(vec!["a".to_owned(), odd.to_owned(), "1s".to_owned()]);
        }
        let heading = vec![String::new(); 3];
        let widths: Vec<usize> = (0..3).map(|at| table.width(&heading, at)).collect();
        assert_eq!(widths, [1, MAX_WIDTH, 2]);
        for row in &table.rows {
            let line = table.render(row, &widths, false);
            assert!(!line.contains(|letter: char| letter.is_control() || letter == '\u{202e}'), "{line:?}");
            assert!(line.starts_with("a  ") && line.ends_with("  1s"), "{line}");
        }
        assert!(table.render(&table.rows[0], &widths, false).len() < 200, "a long cell does not widen the others");
    }

    #[test]
    fn wide_columns_are_dropped() {
        let mut table = Table::new(&["NAME", "(ID)", "AGE"], false);
        table.row(vec!["a\u{1b}b".to_owned(), "7".to_owned(), cell(&Value::Null)]);
        let widths = [4, 2, 3];
        assert_eq!(table.render(&table.rows[0], &widths, false), "a b   -");
    }

    #[test]
    fn only_what_works_is_green() {
        for (cell, expected) in [
            ("ready", Some(AnsiColor::Green)),
            ("3/3 running", Some(AnsiColor::Green)),
            ("0/1 running, 1 lost", Some(AnsiColor::Red)),
            ("not_connected", Some(AnsiColor::Red)),
            ("0/1 running, 1 without a worker", Some(AnsiColor::Yellow)),
            ("ready, wanted drained", Some(AnsiColor::Yellow)),
            ("unknown since 12:00:00 UTC", Some(AnsiColor::Yellow)),
            ("stopped", None),
        ] {
            assert_eq!(colour(cell), expected, "{cell}");
        }
        let mut table = Table::new(&["STATE", "AGE"], false);
        table.row(vec!["ready".to_owned(), "1s".to_owned()]);
        assert_eq!(table.render(&table.rows[0], &[6, 3], true), "\u{1b}[32mready\u{1b}[0m   1s");
    }
}
