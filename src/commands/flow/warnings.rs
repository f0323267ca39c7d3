//! Warnings about an instance: matching workers that got no task, missing topics, and a version that failed before.

use super::display_text;
use longshore_api::apps::VersionWarning;
use longshore_api::instances::{Instance, SkipReason, SkippedWorkers};
use longshore_api::{Client, apps, topics};

/// Returns the instance's warnings as pairs of heading and text.
pub(super) fn warnings(instance: &Instance) -> Vec<(&'static str, String)> {
    let runtime = display_text(&instance.runtime);
    let skipped = instance.skipped.iter().map(|group| ("skipped", describe_skipped(group, &runtime)));
    skipped.chain(version_warning(instance).map(|warning| ("warning", warning))).collect()
}

/// Returns the declared topics that do not exist. The API has declarations only for an app's newest version.
pub(super) async fn missing_topics(client: &Client, instance: &Instance) -> anyhow::Result<Vec<String>> {
    let mut app = client.call(apps::SHOW, [&instance.app]).await?;
    if app.version != instance.version {
        return Ok(Vec::new());
    }
    let mut names = app.flows.remove(&instance.flow).map(|flow| flow.topics).unwrap_or_default();
    if !names.is_empty() {
        let existing = client.call(topics::LIST, []).await?;
        names.retain(|name| existing.iter().all(|topic| topic.name != *name));
    }
    Ok(names)
}

/// Describes a group of workers on which an instance's tasks are not placed, with the reason.
fn describe_skipped(group: &SkippedWorkers, runtime: &str) -> String {
    let reason = match group.reason {
        SkipReason::NoRuntime if runtime == "troy" => "without the runtime 'troy' (longshore-flow)".to_owned(),
        SkipReason::NoRuntime => format!("without the runtime '{runtime}'"),
        SkipReason::Standby => "on standby".to_owned(),
        other => other.to_string().replace('_', " "),
    };
    let names: Vec<String> = group.nodes.iter().map(display_text).collect();
    let count = group.count;
    let more = match count.saturating_sub(names.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{count} {reason}: {}{more}", names.join(", "))
}

/// Returns a warning if the instance's app version has previously failed an upgrade or been rolled back.
fn version_warning(instance: &Instance) -> Option<String> {
    let problem = match instance.version_warning? {
        VersionWarning::RolledBack => "was rolled back",
        _ => "failed in an upgrade",
    };
    let app = display_text(&instance.app);
    let version = &instance.version;
    Some(format!(
        "version {version} of {app} {problem}; select another with `flow start --app-version N` or `flow upgrade --to N`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_worker_list_is_abbreviated() {
        let group = SkippedWorkers { reason: SkipReason::NotConnected, count: 40, nodes: vec!["a".into(), "b".into()] };
        assert_eq!(describe_skipped(&group, "exec"), "40 not connected: a, b and 38 more");
    }
}
