//! Turns `--arg` values into JSON, by the types of the flow's defaults.

use crate::args::flow::Start;
use crate::client::{Call, Client, path};
use crate::commands::items;
use crate::error::Failed;
use crate::output;
use serde_json::{Map, Value};

/// The arguments of a start.
pub(super) async fn resolve(
    client: &Client,
    app: &str,
    flow: &str,
    start: &Start,
) -> anyhow::Result<Map<String, Value>> {
    let mut given = Map::new();
    if start.args.is_empty() {
        return Ok(given);
    }
    let app = client.json(Call::get(path("/v1/apps/{}", &[app]))).await?;
    let defaults = defaults(&app, flow, start.app_version);
    for (name, text) in &start.args {
        let shown = output::plain(name);
        let value = longshore_input::argument(text, &defaults[name])
            .map_err(|why| Failed::usage(format!("--arg {shown}: {why}")))?;
        if let (Some(Value::Null), Value::String(_), Ok(Value::Number(number))) =
            (defaults.get(name), &value, text.parse())
        {
            output::say(&format!(
                "note: --arg {shown} is passed as text, because as a number it would become {number}"
            ));
        }
        if given.insert(name.clone(), value).is_some() {
            return Err(Failed::usage("--arg: the same key is given twice").into());
        }
    }
    Ok(given)
}

/// A control node of release 0.1.0 tells only the defaults of the newest version.
fn defaults<'a>(app: &'a Value, flow: &str, version: Option<u32>) -> &'a Value {
    let chosen = version.and_then(|version| items(&app["versions"]).iter().find(|each| each["version"] == version));
    chosen.and_then(|version| version["args"].get(flow)).unwrap_or(&app["flows"][flow]["args"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn defaults_are_those_of_the_chosen_version() {
        let versions = json!([{"version": 1, "args": {"main": {"x": "text"}}}, {"version": 2}]);
        let app = json!({"flows": {"main": {"args": {"x": 0}}}, "versions": versions});
        assert_eq!(defaults(&app, "main", Some(1))["x"], "text");
        assert_eq!(defaults(&app, "main", Some(2))["x"], 0);
        assert_eq!(defaults(&app, "main", None)["x"], 0);
    }
}
