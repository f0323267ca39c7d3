//! Parses the value of `--arg NAME=VALUE` as text or JSON, without ever altering what the user typed.

use serde_json::Value;

/// Parses an argument value. `default` is the argument's default value, or `null` if it has none.
///
/// A JSON string (`"5"`) always yields its content, and invalid JSON is always text. Other JSON is text if the default
/// is text. Without a default, a number that does not round-trip (`4.20`, `7731e25`) is also text.
///
/// # Errors
/// If the value is parsed as JSON and contains an integer that would be rounded.
pub fn parse_argument(text: &str, default: &Value) -> Result<Value, String> {
    match (serde_json::from_str(text), default) {
        (Ok(quoted @ Value::String(_)), _) => Ok(quoted),
        (Err(_), _) | (_, Value::String(_)) => Ok(text.into()),
        (Ok(Value::Number(number)), Value::Null) if number.to_string() != text.trim() => Ok(text.into()),
        (Ok(value), _) => check_integers(text).map(|()| value),
    }
}

/// Checks that every integer in a valid JSON document fits in 64 bits. Larger ones would be parsed as floats.
///
/// # Errors
/// A message that names the first integer that is too large.
pub fn check_integers(json: &str) -> Result<(), String> {
    let unescaped = json.replace(r"\\", "").replace(r#"\""#, "");
    let outside_strings = unescaped.split('"').step_by(2);
    let mut scalars = outside_strings.flat_map(|part| part.split(['[', ']', '{', '}', ',', ':'])).map(str::trim);
    let is_rounded = |scalar: &&str| {
        let is_integer = !scalar.is_empty() && scalar.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        is_integer && scalar.parse::<u64>().is_err() && scalar.parse::<i64>().is_err()
    };
    match scalars.find(is_rounded) {
        Some(number) => Err(format!(
            "{number:.80} exceeds 64 bits and would be rounded; put it in double quotes to pass it as text"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// An integer that does not fit in 64 bits.
    const HUGE_INTEGER: &str = "89310410106543789301";

    #[test]
    fn a_text_default_keeps_the_text() {
        for text in ["4.20", "007", "5", "7731e25", HUGE_INTEGER, "true", "null", "[1, 2]", "", " a "] {
            assert_eq!(parse_argument(text, &json!("none")), Ok(json!(text)));
        }
        assert_eq!(parse_argument("\"5\"", &json!("none")), Ok(json!("5")));
    }

    #[test]
    fn without_a_default_a_number_must_round_trip() {
        for text in ["4.20", "007", "7731e25", HUGE_INTEGER, "hello world", ""] {
            assert_eq!(parse_argument(text, &Value::Null), Ok(json!(text)));
        }
        for value in [json!(5), json!(-4.2), json!(1.0), json!(u64::MAX), json!(true), json!("5"), json!({"a": [1]})] {
            assert_eq!(parse_argument(&value.to_string(), &Value::Null), Ok(value));
        }
    }

    #[test]
    fn integers_are_never_rounded() {
        assert_eq!(parse_argument("4.20", &json!(1)), Ok(json!(4.2)));
        for text in [HUGE_INTEGER.to_owned(), format!("[1, -{HUGE_INTEGER}]"), format!(r#"{{"a\\": {HUGE_INTEGER}}}"#)]
        {
            assert!(parse_argument(&text, &json!(1)).is_err_and(|error| error.contains(HUGE_INTEGER)), "{text}");
        }
        let quoted = json!([format!("\",{HUGE_INTEGER},"), i64::MIN]);
        assert_eq!(parse_argument(&quoted.to_string(), &json!([])), Ok(quoted));
    }
}
