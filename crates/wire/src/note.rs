//! Short texts for people that travel far and are kept.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A text of at most [`Note::MAX`] bytes. A longer one is cut, and ends with `…`, wherever it comes from: also one that another
/// program has sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct Note(Box<str>);

impl Note {
    /// Longest text in bytes. Control nodes keep one for every task.
    pub const MAX: usize = 256;
}

impl From<String> for Note {
    fn from(text: String) -> Self {
        Self(shorten(text, Self::MAX).into())
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Cuts a text that is longer than `max` bytes, and ends it with `…`.
pub fn shorten(mut text: String, max: usize) -> String {
    const MARK: char = '…';
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max.saturating_sub(MARK.len_utf8())));
        text.push(MARK);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_from_another_program_is_cut() {
        let note = |text: &str| crate::decode::<Note>(&crate::encode(&text)).unwrap().to_string();
        let (fits, long) = ("é".repeat(Note::MAX / 2), "é".repeat(35_000));
        assert_eq!(note(&fits), fits);
        let cut = note(&long);
        assert!(cut.len() <= Note::MAX && cut.ends_with("é…"), "{cut}");
    }
}
