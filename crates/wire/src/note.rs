//! Length-limited status messages that are sent between nodes and stored.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A human-readable message of at most [`StatusMessage::MAX_BYTES`] bytes. A longer string is truncated and ends with
/// `…`. The limit also applies on deserialization, so a peer cannot exceed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct StatusMessage(Box<str>);

impl StatusMessage {
    /// Maximum size of a status message. It is small because control nodes store one message for every task.
    pub const MAX_BYTES: usize = 256;
}

impl From<String> for StatusMessage {
    fn from(text: String) -> Self {
        Self(shorten(text, Self::MAX_BYTES).into())
    }
}

impl fmt::Display for StatusMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Writes text as one word of a command that an operator may paste into a shell, with quotes only where needed.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|letter| letter.is_alphanumeric() || "_-.=/:@".contains(letter)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Truncates a string that is longer than `max` bytes, and ends it with `…`.
pub fn shorten(mut text: String, max: usize) -> String {
    const ELLIPSIS: char = '…';
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max.saturating_sub(ELLIPSIS.len_utf8())));
        text.push(ELLIPSIS);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_message_is_truncated_on_deserialization() {
        let note = |text: &str| crate::decode::<StatusMessage>(&crate::encode(&text)).unwrap().to_string();
        let fits = "é".repeat(StatusMessage::MAX_BYTES / 2);
        let long = "é".repeat(35_000);
        assert_eq!(note(&fits), fits);
        let truncated = note(&long);
        assert!(truncated.len() <= StatusMessage::MAX_BYTES && truncated.ends_with("é…"), "{truncated}");
    }
}
