//! Message text that released binaries match on, or send and expect to be recognized. Never reword it.

use crate::{Code, Problem};

const NO_KEY: &str = "no key";

/// The `detail` for a key that does not exist. Before 0.5, `longshore-flow` tells that case from an unknown task by the words
/// "no key", so no other `not_found` response to a read of a key may contain them.
pub fn key_not_found(key: &str) -> String {
    format!("there is {NO_KEY} '{key}'")
}

/// Recognizes [`key_not_found`] from servers before 0.5, which send no `reason`.
pub(crate) fn is_key_not_found(problem: &Problem) -> bool {
    problem.code == Code::NotFound && problem.detail.starts_with(&format!("there is {NO_KEY} '"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Error, ProblemReason};

    fn reason(json: &str) -> Option<ProblemReason> {
        Error::from(serde_json::from_str::<Problem>(json).unwrap()).reason()
    }

    #[test]
    fn sent_text_is_that_of_released_versions() {
        assert_eq!(key_not_found("a"), "there is no key 'a'");
    }

    #[test]
    fn missing_key_is_recognized_with_and_without_a_reason() {
        let expected = Some(ProblemReason::KeyNotFound);
        assert_eq!(reason(r#"{"code":"not_found","detail":"any text","reason":"key_not_found"}"#), expected);
        assert_eq!(reason(r#"{"code":"not_found","detail":"there is no key 'a'"}"#), expected);
        assert_eq!(reason(r#"{"code":"not_found","detail":"unknown task"}"#), None);
        assert_eq!(reason(r#"{"code":"conflict","detail":"there is no key 'a'; it must exist"}"#), None);
    }
}
