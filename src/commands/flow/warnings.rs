//! What an operator would not expect of an instance: matching workers without a task, and a version that went wrong before.

use super::text;
use longshore_api::apps::VersionWarning;
use longshore_api::instances::{Instance, SkipReason, SkippedWorkers};
use longshore_api::{Client, apps, topics};

/// Each warning with its heading.
pub(super) fn warnings(instance: &Instance) -> Vec<(&'static str, String)> {
    let runtime = text(&instance.runtime);
    let skipped = instance.skipped.iter().map(|group| ("skipped", skipped(group, &runtime)));
    skipped.chain(version(instance).map(|warning| ("warning", warning))).collect()
}

/// The declared topics that do not exist. The API shows the declarations of an app's newest version only.
pub(super) async fn missing_topics(client: &Client, instance: &Instance) -> anyhow::Result<Vec<String>> {
    let mut app = client.call(apps::SHOW, [&instance.app]).await?;
    let flow = app.flows.remove(&instance.flow).filter(|_| app.version == instance.version);
    let mut names = flow.map(|flow| flow.topics).unwrap_or_default();
    if !names.is_empty() {
        let existing = client.call(topics::LIST, []).await?;
        names.retain(|name| existing.iter().all(|topic| topic.name != *name));
    }
    Ok(names)
}

fn skipped(group: &SkippedWorkers, runtime: &str) -> String {
    let reason = match group.reason {
        SkipReason::NoRuntime if runtime == "troy" => "without the runtime 'troy' (longshore-flow)".to_owned(),
        SkipReason::NoRuntime => format!("without the runtime '{runtime}'"),
        SkipReason::Standby => "on standby".to_owned(),
        other => other.to_string().replace('_', " "),
    };
    let names: Vec<String> = group.nodes.iter().map(text).collect();
    let count = group.count;
    let more = match count.saturating_sub(names.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{count} {reason}: {}{more}", names.join(", "))
}

fn version(instance: &Instance) -> Option<String> {
    let what = match instance.version_warning? {
        VersionWarning::RolledBack => "was rolled back",
        _ => "has failed in an upgrade",
    };
    let (app, version) = (text(&instance.app), &instance.version);
    Some(format!(
        "version {version} of {app} {what}; `flow start --app-version N` or `flow upgrade --to N` takes another"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_workers_is_counted() {
        let group = SkippedWorkers { reason: SkipReason::NotConnected, count: 40, nodes: vec!["a".into(), "b".into()] };
        assert_eq!(skipped(&group, "exec"), "40 not connected: a, b and 38 more");
    }
}
