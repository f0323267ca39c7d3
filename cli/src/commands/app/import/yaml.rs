//! Writes a site's Compose file. Every text is in double quotes, whose escapes in YAML include those of JSON.

use anyhow::ensure;
use longshore_api::tasks::ComposeEdit;
use serde_json::Value;
use std::fmt::Write as _;

/// YAML 1.1 does not read these words as text.
const RESERVED_WORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

/// Fails if one edit is inside another.
pub(super) fn write(edits: &[ComposeEdit]) -> anyhow::Result<String> {
    let mut edits = Vec::from_iter(edits);
    edits.sort_by_key(|edit| (edit.path[0] != "services", &edit.path));
    let (mut text, mut previous): (String, &[String]) = (String::new(), &[]);
    for ComposeEdit { path, value, replaces } in edits {
        let shared = previous.iter().zip(path).take_while(|(one, other)| one == other).count();
        ensure!(previous.is_empty() || shared < previous.len(), "the worker has sent two values for one key");
        for (depth, name) in path.iter().enumerate().skip(shared) {
            write!(text, "{}{}{}:", if depth > shared { "\n" } else { "" }, "  ".repeat(depth), key(name))?;
        }
        if *replaces {
            text += if value.is_null() { " !reset" } else { " !override" };
        }
        match value {
            Value::Array(items) if !items.is_empty() => {
                items.iter().try_for_each(|item| write!(text, "\n{}- {}", "  ".repeat(path.len()), flow(item)))?;
            }
            _ => write!(text, " {}", flow(value))?,
        }
        text.push('\n');
        previous = path;
    }
    Ok(text)
}

/// Writes a value on one line.
fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => quote(text),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(flow)).join(", ")),
        Value::Object(map) => {
            let entries = Vec::from_iter(map.iter().map(|(name, it)| format!("{}: {}", key(name), flow(it))));
            format!("{{{}}}", entries.join(", "))
        }
        other => other.to_string(),
    }
}

fn key(name: &str) -> String {
    let is_plain = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        && !RESERVED_WORDS.contains(&name.to_lowercase().as_str());
    if is_plain { name.to_owned() } else { quote(name) }
}

/// JSON leaves some characters as they are that YAML refuses, or takes for the end of a line.
fn quote(text: &str) -> String {
    let escape = |letter: char| match letter {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(letter))
        }
        _ => letter.to_string(),
    };
    Value::from(text).to_string().chars().map(escape).collect()
}
