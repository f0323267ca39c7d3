//! The filters and methods that the extended syntax adds to MiniJinja's.

use super::coercion::{invalid, number_in, parse_bool};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, Value};
use minijinja_contrib::pycompat::unknown_method_callback;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::collections::BTreeMap;

/// The filters that [`register`] adds or replaces, except `sort`, which differs only for a mixed list.
pub(super) const EXTENDED_FILTERS: [&str; 6] = ["bool", "urlquote", "shellquote", "quote", "b64encode", "b64decode"];
/// The methods of `loop`, which the original syntax has too.
pub(super) const LOOP_METHODS: [&str; 2] = ["cycle", "changed"];
/// Everything except the unreserved characters of RFC 3986.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Adds the filters, and Python's methods of strings, maps and lists.
pub(super) fn register(environment: &mut Environment<'static>) {
    let mut add_text_filter = |name: &'static str, convert: fn(&str) -> Result<String, Error>| {
        environment.add_filter(name, move |state: &State, value: &Value| convert(&to_text(state, value)?));
    };
    add_text_filter("urlquote", |text| Ok(utf8_percent_encode(text, URL_ESCAPED).to_string()));
    add_text_filter("shellquote", |text| Ok(shell_quote(text)));
    add_text_filter("quote", |text| Ok(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))));
    add_text_filter("b64encode", |text| Ok(BASE64_STANDARD.encode(text)));
    add_text_filter("b64decode", decode_base64);
    environment.add_filter("bool", to_bool);
    environment.add_filter("sort", sort);
    environment.set_unknown_method_callback(unknown_method_callback);
}

/// Whether a loop, string, map or list has a method of that name.
pub(super) fn is_method(state: &mut State, name: &str) -> bool {
    let samples = [Value::from(""), Value::from(BTreeMap::<&str, Value>::new()), Value::from(Vec::<Value>::new())];
    let has_method = |sample: &Value| {
        !unknown_method_callback(state, sample, name, &[]).is_err_and(|error| error.kind() == ErrorKind::UnknownMethod)
    };
    LOOP_METHODS.contains(&name) || samples.iter().any(has_method)
}

/// Converts a string, number or boolean to the text that a template would print.
fn to_text(state: &State, value: &Value) -> Result<String, Error> {
    // MiniJinja's filter fails for an undefined value, with an error that names it.
    let is_true = minijinja::filters::bool(state, value)?;
    match value.kind() {
        ValueKind::Bool => Ok(is_true.to_string()),
        ValueKind::String | ValueKind::Number => Ok(value.to_string()),
        kind => Err(invalid(format!("expected a string or a number, not {kind}"))),
    }
}

/// The `bool` filter. It accepts the same words as Ansible's, and fails for others.
fn to_bool(state: &State, value: &Value) -> Result<bool, Error> {
    let is_true = minijinja::filters::bool(state, value)?;
    if !is_true || !matches!(value.kind(), ValueKind::String | ValueKind::Number) {
        return Ok(is_true);
    }
    let text = value.to_string();
    parse_bool(&text)
        .ok_or_else(|| invalid(format!("{text:?} is not a boolean; expected true, false, yes, no, on, off, 1 or 0")))
}

/// The `sort` filter. In a list that has a number, it reads text as numbers.
fn sort(state: &State, list: Value, options: Kwargs) -> Result<Value, Error> {
    if !matches!(list.kind(), ValueKind::Seq | ValueKind::Iterable) {
        return minijinja::filters::sort(state, list, options);
    }
    let mut items: Vec<Value> =
        list.try_iter()?.map(|item| state.consume_fuel(1).map(|()| item)).collect::<Result<_, _>>()?;
    if items.iter().any(Value::is_number) {
        for item in items.iter_mut().filter(|item| item.kind() == ValueKind::String) {
            *item =
                number_in(item).ok_or_else(|| invalid(format!("{item:?} is sorted with numbers, but is not one")))?;
        }
    }
    minijinja::filters::sort(state, Value::from(items), options)
}

/// Quotes a text as one word of a POSIX shell.
fn shell_quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_@%+=:,./-".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r#"'"'"'"#))
    }
}

/// Decodes Base64, which may be wrapped into lines.
fn decode_base64(text: &str) -> Result<String, Error> {
    let unwrapped: String = text.split_ascii_whitespace().collect();
    let bytes = BASE64_STANDARD.decode(unwrapped).map_err(|_| invalid("the value is not Base64"))?;
    String::from_utf8(bytes).map_err(|_| invalid("the decoded value is not UTF-8 text"))
}
