//! What an operator would not expect of an instance: matching workers without a task, and a version that went wrong before.

use super::text;
use crate::commands::items;
use serde_json::Value;

/// Each warning with its heading.
pub(super) fn warnings(instance: &Value) -> Vec<(&'static str, String)> {
    let runtime = text(&instance["runtime"]);
    let skipped = items(&instance["skipped"]).iter().map(|group| ("skipped", skipped(group, &runtime)));
    skipped.chain(version(instance).map(|warning| ("warning", warning))).collect()
}

fn skipped(group: &Value, runtime: &str) -> String {
    let reason = match text(&group["reason"]).as_str() {
        "no_runtime" if runtime == "troy" => "without the runtime 'troy' (longshore-flow)".to_owned(),
        "no_runtime" => format!("without the runtime '{runtime}'"),
        "standby" => "on standby".to_owned(),
        other => other.replace('_', " "),
    };
    let names: Vec<String> = items(&group["nodes"]).iter().map(text).collect();
    let count = group["count"].as_u64().unwrap_or_default();
    let more = match count.saturating_sub(names.len() as u64) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{count} {reason}: {}{more}", names.join(", "))
}

fn version(instance: &Value) -> Option<String> {
    let what = match instance["version_warning"].as_str()? {
        "rolled_back" => "was rolled back",
        _ => "has failed in an upgrade",
    };
    let (app, version) = (text(&instance["app"]), &instance["version"]);
    Some(format!(
        "version {version} of {app} {what}; `flow start --app-version N` or `flow upgrade --to N` takes another"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_long_list_of_workers_is_counted() {
        let group = json!({"reason": "not_connected", "count": 40, "nodes": ["a", "b"]});
        assert_eq!(skipped(&group, "exec"), "40 not connected: a, b and 38 more");
    }
}
