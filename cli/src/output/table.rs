//! Tables with aligned columns. On a terminal, states are coloured.

use super::{line, sanitize, styled};
use clap::builder::styling::AnsiColor;
use serde::Serialize;
use serde_json::Value;
use std::io::IsTerminal as _;

/// The maximum column width in characters. A longer cell shifts the rest of its row.
const MAX_COLUMN_WIDTH: usize = 128;

/// The columns that contain states, and are therefore coloured.
const STATE_COLUMNS: [&str; 3] = ["STATE", "ALIVE", "TASKS"];
/// Words that indicate a failure.
const FAILURE_WORDS: [&str; 4] = ["not_connected", "lost", "failed", "no"];
/// Words that indicate an uncertain, transitional or inactive state.
const WARNING_WORDS: [&str; 13] = [
    "outdated",
    "withdrawn",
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
/// Words that indicate a healthy state.
const HEALTHY_WORDS: [&str; 3] = ["ready", "running", "yes"];

/// A table with a header row. Some columns are shown only with `-o wide`.
pub struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<String>>,
    /// Whether the wide-only columns are shown.
    wide: bool,
}

/// One column of a `Table`.
struct Column {
    name: &'static str,
    /// Whether the column is shown only with `-o wide`.
    wide: bool,
}

impl Table {
    /// Creates a table. A column whose name is in parentheses is shown only if `wide` is set.
    pub fn new(names: &[&'static str], wide: bool) -> Self {
        let column = |name: &&'static str| match name.strip_prefix('(').and_then(|name| name.strip_suffix(')')) {
            Some(name) => Column { name, wide: true },
            None => Column { name, wide: false },
        };
        Self { columns: names.iter().map(column).collect(), rows: Vec::new(), wide }
    }

    /// Adds a row. It must have a cell for every column, including hidden ones.
    pub fn add_row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.columns.len(), "a row must have one cell per column");
        self.rows.push(cells.iter().map(|cell| sanitize(cell)).collect());
    }

    /// Prints the table. The header is printed even if there are no rows.
    pub fn print(&self) -> anyhow::Result<()> {
        let header: Vec<String> = self.columns.iter().map(|column| column.name.to_owned()).collect();
        let widths: Vec<usize> = (0..self.columns.len()).map(|index| self.width(&header, index)).collect();
        let coloured = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        line(&self.render(&header, &widths, false))?;
        self.rows.iter().try_for_each(|row| styled((self.render(row, &widths, coloured) + "\n").as_bytes()))
    }

    /// Prints the rows without the header, each prefixed with `indent`.
    pub fn print_rows(&self, indent: &str) -> anyhow::Result<()> {
        let header = vec![String::new(); self.columns.len()];
        let widths: Vec<usize> = (0..self.columns.len()).map(|index| self.width(&header, index)).collect();
        self.rows.iter().try_for_each(|row| line(&format!("{indent}{}", self.render(row, &widths, false))))
    }

    /// Returns the width in characters of the column at `index`, at most `MAX_COLUMN_WIDTH`.
    fn width(&self, header: &[String], index: usize) -> usize {
        let cells = std::iter::once(&header[index]).chain(self.rows.iter().map(|row| &row[index]));
        cells.map(|cell| cell.chars().count()).max().unwrap_or_default().min(MAX_COLUMN_WIDTH)
    }

    /// Formats one row as a line, with the visible cells padded to `widths`.
    fn render(&self, row: &[String], widths: &[usize], coloured: bool) -> String {
        let visible = self.columns.iter().zip(row).zip(widths).filter(|((column, _), _)| self.wide || !column.wide);
        let padded: Vec<String> = visible
            .map(|((column, cell), width)| match state_colour(cell) {
                Some(colour) if coloured && STATE_COLUMNS.contains(&column.name) => {
                    let style = colour.on_default();
                    let padding = width.saturating_sub(cell.chars().count());
                    format!("{style}{cell}{style:#}{:padding$}", "")
                }
                _ => format!("{cell:<width$}"),
            })
            .collect();
        padded.join("  ").trim_end().to_owned()
    }
}

/// Returns the colour for a state, which its most severe word determines.
fn state_colour(cell: &str) -> Option<AnsiColor> {
    let has = |words: &[&str]| cell.split([' ', ',']).any(|word| words.contains(&word));
    [(&FAILURE_WORDS[..], AnsiColor::Red), (&WARNING_WORDS, AnsiColor::Yellow), (&HEALTHY_WORDS, AnsiColor::Green)]
        .into_iter()
        .find_map(|(words, colour)| has(words).then_some(colour))
}

/// Formats a value as a table cell: strings without quotes, and `-` for a missing or empty value.
pub fn cell(value: &(impl Serialize + ?Sized)) -> String {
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
    fn cell_joins_arrays_and_shows_empty_values_as_a_dash() {
        assert_eq!(cell(&json!(["a", 1])), "a,1");
        assert_eq!(cell(&json!("")), "-");
        assert_eq!(cell(&Value::Null), "-");
    }

    #[test]
    fn unusual_text_is_rendered_without_panics_or_escape_sequences() {
        let mut table = Table::new(&["NAME", "MESSAGE", "AGE"], false);
        for text in ["", "x\n\u{1b}[2J\u{9b}2Jy", "\u{202e}txet", "宽字符 👩‍👩‍👧", &"é".repeat(70_000)]
        {
            table.add_row(vec!["a".to_owned(), text.to_owned(), "1s".to_owned()]);
        }
        let header = vec![String::new(); 3];
        let widths: Vec<usize> = (0..3).map(|index| table.width(&header, index)).collect();
        assert_eq!(widths, [1, MAX_COLUMN_WIDTH, 2]);
        for row in &table.rows {
            let line = table.render(row, &widths, false);
            assert!(!line.contains(|character: char| character.is_control() || character == '\u{202e}'), "{line:?}");
            assert!(line.starts_with("a  ") && line.ends_with("  1s"), "{line}");
        }
        assert!(table.render(&table.rows[0], &widths, false).len() < 200, "a long cell does not widen the others");
    }

    #[test]
    fn wide_columns_are_hidden_by_default() {
        let mut table = Table::new(&["NAME", "(ID)", "AGE"], false);
        table.add_row(vec!["a\u{1b}b".to_owned(), "7".to_owned(), cell(&Value::Null)]);
        let widths = [4, 2, 3];
        assert_eq!(table.render(&table.rows[0], &widths, false), "a b   -");
    }

    #[test]
    fn only_healthy_states_are_green() {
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
            assert_eq!(state_colour(cell), expected, "{cell}");
        }
        let mut table = Table::new(&["STATE", "AGE"], false);
        table.add_row(vec!["ready".to_owned(), "1s".to_owned()]);
        assert_eq!(table.render(&table.rows[0], &[6, 3], true), "\u{1b}[32mready\u{1b}[0m   1s");
    }
}
