//! Converts `--arg` values to JSON, using the types of the flow's default values.

use crate::common::apps::details_without_files;
use crate::error::CliError;
use crate::output;
use crate::output::warn;
use longshore_api::Client;
use longshore_api::apps::AppDetails;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;

/// Parses the arguments for a flow of the given app version, or of the newest version.
pub(crate) async fn resolve(
    client: &Client,
    (app, version): (&str, Option<u32>),
    flow: &str,
    args: &[(String, String)],
) -> anyhow::Result<BTreeMap<String, Box<RawValue>>> {
    let mut resolved = BTreeMap::new();
    if args.is_empty() {
        return Ok(resolved);
    }
    let app = details_without_files(client, app).await?;
    let defaults = default_args(&app, flow, version);
    for (name, text) in args {
        let display_name = output::sanitize(name);
        let default = defaults.and_then(|defaults| defaults.get(name));
        let value = longshore_input::parse_argument(text, default.unwrap_or(&Value::Null))
            .map_err(|reason| CliError::usage(format!("--arg {display_name}: {reason}")))?;
        if let (Some(Value::Null), Value::String(_), Ok(Value::Number(number))) = (default, &value, text.parse()) {
            output::message(&format!(
                "note: --arg {display_name} is passed as text, because as a number it would become {number}"
            ));
        }
        warn(check_type(&display_name, &value, default.unwrap_or(&Value::Null)).map_err(CliError::usage)?.as_deref());
        if resolved.insert(name.clone(), to_raw_value(&value)?).is_some() {
            return Err(CliError::usage("--arg: the same key is specified more than once").into());
        }
    }
    Ok(resolved)
}

/// Fails for text in place of a boolean, because `{% if %}` takes any text as true. Returns a warning for text in place
/// of a number.
pub(crate) fn check_type(name: &str, value: &Value, default: &Value) -> Result<Option<String>, String> {
    let mismatch = format!("the argument {name} is passed as the text {value}, but its default is");
    match (value, default) {
        (Value::String(_), Value::Bool(_)) => Err(format!("{mismatch} a boolean; write true or false, without quotes")),
        (Value::String(_), Value::Number(_)) => Ok(Some(format!("{mismatch} a number"))),
        _ => Ok(None),
    }
}

/// Returns the flow's default arguments. Without a version, they are those of the newest.
fn default_args<'a>(app: &'a AppDetails, flow: &str, version: Option<u32>) -> Option<&'a BTreeMap<String, Value>> {
    let chosen = app.versions.iter().find(|entry| Some(entry.version) == version);
    chosen.and_then(|version| version.args.get(flow)).or_else(|| Some(&app.flows.get(flow)?.args))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::apps::{AppVersion, Flow};

    #[test]
    fn text_is_refused_for_a_boolean_and_gets_a_warning_for_a_number() {
        let warning = |value: Value, default: Value| check_type("x", &value, &default).unwrap();
        assert!(warning("8GB".into(), 4.into()).unwrap().contains("the text \"8GB\", but its default is a number"));
        assert!(check_type("x", &"False".into(), &true.into()).unwrap_err().contains("write true or false"));
        assert_eq!(warning(8.into(), 4.into()).or_else(|| warning("a".into(), Value::Null)), None);
    }

    #[test]
    fn defaults_come_from_the_selected_version() {
        let args = |default: Value| BTreeMap::from([("x".to_owned(), default)]);
        let version = |version, args| AppVersion { version, args, ..AppVersion::default() };
        let app = AppDetails {
            flows: [("main".to_owned(), Flow { args: args(0.into()), ..Flow::default() })].into(),
            versions: vec![version(1, [("main".to_owned(), args("text".into()))].into()), version(2, BTreeMap::new())],
            ..AppDetails::default()
        };
        assert_eq!(default_args(&app, "main", Some(1)).unwrap()["x"], "text");
        assert_eq!(default_args(&app, "main", Some(2)).unwrap()["x"], 0);
        assert_eq!(default_args(&app, "main", None).unwrap()["x"], 0);
    }
}
