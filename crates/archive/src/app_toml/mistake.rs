//! Says what is wrong in `app.toml` in the words of its author: which key, and what was probably meant.

use toml::de::DeTable;

/// Words that are less alike (Jaro-Winkler, 0 to 1) are no misspelling of each other.
const ALIKE: f64 = 0.75;

/// The whole key, such as `flows.main.entry`, whose name or value is at this byte.
pub fn key_at(text: &str, at: usize) -> Option<String> {
    key_in(DeTable::parse(text).ok()?.get_ref(), at)
}

/// The line of a key such as `["flows", "main", "entry"]`.
pub(crate) fn line_of(text: &str, path: &[&str]) -> Option<usize> {
    let root = DeTable::parse(text).ok()?;
    let (mut table, mut at) = (Some(root.get_ref()), 0);
    for part in path {
        let (key, value) = table?.iter().find(|(key, _)| key.get_ref() == part)?;
        (table, at) = (value.get_ref().as_table(), key.span().start);
    }
    Some(1 + text.get(..at)?.matches('\n').count())
}

fn key_in(table: &DeTable<'_>, at: usize) -> Option<String> {
    table.iter().find_map(|(key, value)| match value.get_ref().as_table().and_then(|inner| key_in(inner, at)) {
        Some(rest) => Some(format!("{}.{rest}", key.get_ref())),
        None => (key.span().contains(&at) || value.span().contains(&at)).then(|| key.get_ref().to_string()),
    })
}

/// Rewrites a serde error message in TOML's terms. It parses the text, because serde and toml offer no error kinds; a message that
/// it does not recognize is returned as it is.
pub fn reword(message: &str) -> String {
    let message = message.trim().replace('\n', ", ");
    if let Some((found, expected)) =
        message.strip_prefix("invalid type: ").and_then(|rest| rest.rsplit_once(", expected "))
    {
        let expected = match expected {
            "a sequence" => "a list in [ ]",
            "a map" => "a table",
            "a string" => "a text in quotes",
            "f64" => "a number",
            "i64" => "a whole number",
            other => other,
        };
        return format!("expected {expected}, found {found}");
    }
    // "unknown field `a`, expected one of `b`, `c`"
    let quoted: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    match quoted.split_first() {
        Some((wrong, known)) if message.starts_with("unknown field") => {
            format!("unknown key; {}", advice(wrong, known))
        }
        Some((wrong, known)) if message.starts_with("unknown variant") => {
            format!("unknown value '{wrong}'; {}", advice(wrong, known))
        }
        _ => message,
    }
}

pub(crate) fn advice(wrong: &str, known: &[&str]) -> String {
    let rated = known.iter().map(|word| (strsim::jaro_winkler(&wrong.to_lowercase(), word), word));
    match rated.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((likeness, word)) if likeness >= ALIKE => format!("did you mean '{word}'?"),
        _ => format!("possible here: {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only parse errors are tested")]
    struct Document {
        entry: Option<Vec<String>>,
        policy: Option<Policy>,
    }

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
