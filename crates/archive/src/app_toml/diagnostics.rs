//! Turns parse errors in `app.toml` into user-facing messages: the offending key, its line, and a spelling suggestion.

use toml::de::DeTable;

/// Minimum Jaro-Winkler similarity (0 to 1) for a word to be suggested as a correction.
const MIN_SIMILARITY: f64 = 0.75;

/// Returns the dotted key, such as `flows.main.entry`, whose name or value contains the given byte offset.
pub fn key_at(text: &str, offset: usize) -> Option<String> {
    key_in(DeTable::parse(text).ok()?.get_ref(), offset)
}

/// Returns the 1-based line number of a key such as `["flows", "main", "entry"]`.
pub(crate) fn line_of(text: &str, path: &[&str]) -> Option<usize> {
    let root = DeTable::parse(text).ok()?;
    let mut table = Some(root.get_ref());
    let mut offset = 0;
    for part in path {
        let (key, value) = table?.iter().find(|(key, _)| key.get_ref() == part)?;
        table = value.get_ref().as_table();
        offset = key.span().start;
    }
    Some(1 + text.get(..offset)?.matches('\n').count())
}

/// Recursively finds the dotted key in `table` whose name or value contains the byte offset.
fn key_in(table: &DeTable<'_>, offset: usize) -> Option<String> {
    table.iter().find_map(|(key, value)| match value.get_ref().as_table().and_then(|inner| key_in(inner, offset)) {
        Some(rest) => Some(format!("{}.{rest}", key.get_ref())),
        None => (key.span().contains(&offset) || value.span().contains(&offset)).then(|| key.get_ref().to_string()),
    })
}

/// Rewrites a serde error message in TOML's terms. The message text is parsed because serde and toml expose no error
/// kinds. An unrecognized message is returned unchanged.
pub fn reword(message: &str) -> String {
    let message = message.trim().replace('\n', ", ");
    if let Some((found, expected)) =
        message.strip_prefix("invalid type: ").and_then(|rest| rest.rsplit_once(", expected "))
    {
        let expected = match expected {
            "a sequence" => "a list in [ ]",
            "a map" => "a table",
            "a string" => "a quoted string",
            "f64" => "a number",
            "i64" => "an integer",
            other => other,
        };
        return format!("expected {expected}, found {found}");
    }
    // "unknown field `a`, expected one of `b`, `c`"
    let quoted: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    match quoted.split_first() {
        Some((unknown, known)) if message.starts_with("unknown field") => {
            format!("unknown key; {}", suggestion(unknown, known))
        }
        Some((unknown, known)) if message.starts_with("unknown variant") => {
            format!("unknown value '{unknown}'; {}", suggestion(unknown, known))
        }
        _ => message,
    }
}

/// Suggests the most similar known word, or lists all of them if none is similar enough.
pub(crate) fn suggestion(unknown: &str, known: &[&str]) -> String {
    let scored = known.iter().map(|word| (strsim::jaro_winkler(&unknown.to_lowercase(), word), word));
    match scored.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((similarity, word)) if similarity >= MIN_SIMILARITY => format!("did you mean '{word}'?"),
        _ => format!("expected one of: {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sample TOML schema that produces serde error messages for the test.
    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only parse errors are tested")]
    struct Document {
        entry: Option<Vec<String>>,
        policy: Option<Policy>,
    }

    /// A sample enum that produces serde's error for an unknown variant.
    #[derive(Debug, serde::Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Policy {
        Never,
    }

    #[test]
    fn serde_messages_are_recognized() {
        let reworded = |text| reword(toml::from_str::<Document>(text).unwrap_err().message());
        assert_eq!(reworded("entry = 1"), "expected a list in [ ], found integer `1`");
        assert_eq!(reworded("entyr = []"), "unknown key; did you mean 'entry'?");
        assert_eq!(reworded("policy = 'nevr'"), "unknown value 'nevr'; did you mean 'never'?");
    }
}
