//! Checks the control nodes, and what belongs to no worker: webhooks, quotas, topics, tokens and admissions.

use crate::finding::{Finding, Scope, format_count, format_free_space, format_skew};
use crate::scan::{DAY_MS, Inputs};
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::{State, list_names};
use longshore_wire::diagnostics::{Diagnostics, clock_skew_ms};
use longshore_wire::info::DiskLevel;
use longshore_wire::peer::NodeHealth;
use longshore_wire::time::format_time;
use longshore_wire::{Code, NodeId};
use std::collections::BTreeSet;

// These three equal the thresholds of the packaged alert rules.
const CERTIFICATE_NOTICE_MS: u64 = 14 * DAY_MS;
const QUOTA_WARNING_PERCENT: u64 = 90;
const MAX_CONSUMER_LAG: u64 = 10_000;
/// Writes are rejected before the last byte of a quota is used.
const QUOTA_FULL_PERCENT: u64 = 99;

const FREE_SPACE_ADVICE: &str = "Free some space on that disk, or enlarge it";

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    if !inputs.quorum {
        // A node that cannot write its log falls behind, whether or not the others have a quorum.
        let (message, advice) = if inputs.health.get(&inputs.me).is_some_and(|own| own.disk_short) {
            (
                "This control node cannot confirm a quorum, and its disk is full",
                "Free some space on that disk, or ask another control node; see `longshore cluster status`",
            )
        } else {
            (
                "No quorum: this control node cannot reach a majority of the voters",
                "Start the missing control nodes, or ask another one; see `longshore cluster status`",
            )
        };
        let detail = "Nothing can be changed, and this list may be stale. Tasks keep running, unless they have a lease";
        findings.push(
            Finding::fixed(Kind::NoQuorum, message, advice).critical().scope(Scope::Public).detail(detail.to_owned()),
        );
    }
    for id in &inputs.controls {
        let name = inputs.state.nodes().node_name(*id);
        let found = check_control(inputs, *id, &format!("Control node {name}"));
        findings.extend(found.into_iter().map(|finding| finding.about(Subject::ControlNode, &name)));
    }
    if inputs.reports().any(|(_, report)| report.truncated) {
        let message = "There are more failing connections, disks or clocks than can be listed";
        let advice = "See `longshore service list` and `longshore node list -o wide`";
        findings.push(Finding::fixed(Kind::Unchecked, message, advice).scope(Scope::Public));
    }
    super::group::check(inputs, findings);
    check_control_names(&inputs.state, findings);
    check_level(&inputs.state, findings);
    check_keys(inputs, findings);
    check_webhooks(&inputs.state, findings);
    check_storage(&inputs.state, findings);
    check_damage(inputs, findings);
    check_admissions(inputs, findings);
    super::tokens::check(inputs.state.auth().tokens(), inputs.now_ms, findings);
}

fn check_control(inputs: &Inputs, id: NodeId, title: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !inputs.is_control_connected(id) {
        let down = inputs.state.nodes().node(id).filter(|node| inputs.quorum && !node.alive);
        let fault = if down.is_some() { "is not connected" } else { "does not respond to this control node" };
        let advice = "Start it, or check its network; see `longshore cluster status`";
        let finding = Finding::fixed(Kind::ControlNodeDown, format!("{title} {fault}"), advice);
        findings.push(finding.critical().since(down.map(|node| node.since_ms)));
    }
    let Some(health) = inputs.health.get(&id) else { return findings };
    check_health(inputs, health, title, &mut findings);
    let upgrade_advice = "Upgrade it with `longshore node upgrade FILE`";
    if inputs.state.nodes().outdated_controls().any(|node| node.id == id) {
        let message = format!("{title} runs an older release, which holds the feature level back");
        findings.push(Finding::fixed(Kind::ControlNodeOutdated, message, upgrade_advice));
    }
    match inputs.diagnostics.get(&id) {
        Some(Ok(report)) => {
            check_upload_room(&inputs.state, report, title, &mut findings);
            check_report(inputs, report, title, &mut findings);
        }
        other => {
            let failure = other.and_then(|result| result.as_ref().err());
            let is_old = failure.is_some_and(|failure| failure.code == Code::Unsupported);
            let advice = if is_old { upgrade_advice } else { "Check its load and its network" };
            let message = format!("{title} has not reported on its certificate, backups, keys and clock");
            findings
                .push(Finding::fixed(Kind::Unchecked, message, advice).detail(failure.map(|it| it.message.clone())));
        }
    }
    findings
}

fn check_control_names(state: &State, findings: &mut Vec<Finding>) {
    for node in state.nodes().controls() {
        if state.nodes().nodes_named(&node.name).any(|other| other.is_control() && other.id < node.id) {
            let message = format!("Several control nodes are named {}", node.name);
            let advice = "Change node.name, or remove one that is gone by its short id in `longshore cluster members`";
            findings.push(Finding::fixed(Kind::DuplicateName, message, advice).about(Subject::ControlNode, &node.name));
        }
    }
}

fn check_level(state: &State, findings: &mut Vec<Finding>) {
    if state.is_level_pinned() {
        let message = format!("The feature level is held at {}, so no newer feature can be used", state.level());
        let advice = "Once you no longer need to downgrade, run `longshore cluster level --release`";
        findings.push(Finding::fixed(Kind::LevelHeld, message, advice));
    }
}

fn check_health(inputs: &Inputs, health: &NodeHealth, title: &str, findings: &mut Vec<Finding>) {
    let level = health.disk_total.zip(health.disk_free).and_then(|(total, free)| DiskLevel::of(total, free));
    let advice = FREE_SPACE_ADVICE;
    let free = health.disk_free.map(format_free_space);
    if health.disk_short || level == Some(DiskLevel::Full) {
        findings.push(
            Finding::fixed(Kind::DiskFull, format!("{title} is out of disk space"), advice).critical().detail(free),
        );
    } else if health.refuses_records {
        let message = format!("{title} has no disk space for more records of topics");
        findings.push(Finding::fixed(Kind::DiskLow, message, advice).critical().detail(free));
    } else if level.is_some() {
        findings.push(Finding::fixed(Kind::DiskLow, format!("{title} is low on disk space"), advice).detail(free));
    }
    // Without a quorum, no node can tell whether it is up to date.
    if health.is_behind && inputs.quorum {
        let newest = inputs.health.values().filter_map(|other| other.applied).max().unwrap_or(0);
        let lag = newest.saturating_sub(health.applied.unwrap_or(0));
        let message = format!("{title} is behind the others, and could not take a write");
        let advice = "If it does not catch up, check its disk and its network; see `longshore cluster status`";
        let detail = format!("Log entries that it has not applied: {lag}");
        findings.push(Finding::fixed(Kind::ControlNodeLagging, message, advice).detail(detail));
    } else if health.missing_segments > 0 {
        let message = format!("{title} lacks older records of topics, and is fetching them");
        let advice = "If it does not catch up, check its disk and its network; see `longshore cluster status`";
        let detail = format!("Files that it has yet to fetch: {}", health.missing_segments);
        findings.push(Finding::fixed(Kind::ControlNodeLagging, message, advice).detail(detail));
    }
}

fn check_upload_room(state: &State, report: &Diagnostics, title: &str, findings: &mut Vec<Finding>) {
    let is_reported = findings.iter().any(|finding| matches!(finding.kind, Kind::DiskLow | Kind::DiskFull));
    if !is_reported
        && let Some(room) = report.upload_room
        && let Some((app, size)) = state.flows().apps().largest().filter(|(_, size)| *size > room)
    {
        let message = format!("{title} has too little disk space for another version of {app}");
        let detail =
            format!("It accepts uploads of up to {} MiB, and the app has {} MiB", room >> 20, size.div_ceil(1 << 20));
        findings.push(Finding::fixed(Kind::DiskLow, message, FREE_SPACE_ADVICE).detail(detail));
    }
}

fn check_report(inputs: &Inputs, report: &Diagnostics, title: &str, findings: &mut Vec<Finding>) {
    if let Some(error) = &report.log_error {
        let finding = Finding::fixed(Kind::ControlNodeDown, format!("{title} cannot write its log"), "Check its disk");
        findings.push(finding.critical().detail(error.to_string()));
    }
    if let Some((kind, [text, _], advice)) = report.disk_fault.map(super::workers::describe_disk_fault) {
        findings.push(Finding::fixed(kind, format!("{title} {text}"), advice).critical());
    }
    if let Some(error) = &report.backup_error {
        let advice = "Check the directory `snapshots.folder`; meanwhile, use `longshore snapshot save`";
        let finding = Finding::fixed(Kind::BackupFailed, format!("{title}: the last backup failed"), advice);
        findings.push(finding.detail(error.to_string()));
    }
    if let Some(expiry_ms) = report.certificate_expiry_ms
        && expiry_ms < inputs.now_ms + CERTIFICATE_NOTICE_MS
    {
        let has_expired = expiry_ms <= inputs.now_ms;
        let message = format!("{title}: its certificate {}", if has_expired { "has expired" } else { "expires soon" });
        let advice = "Renew the certificates in `tls.cert_file`. Keep the CA, or the key and subject of a self-signed one, because offline machines trust no other";
        let finding = Finding::fixed(Kind::CertificateExpiring, message, advice);
        findings.push(finding.critical_if(has_expired).detail(format!("Valid until {}", format_time(expiry_ms))));
    }
    if let Some(offset_ms) = clock_skew_ms(report.time_ms, inputs.now_ms) {
        let message = format!("{title}: its clock differs from the cluster's time");
        let finding =
            Finding::fixed(Kind::ClockSkew, message, "Check the time synchronization (NTP) of the control nodes");
        findings.push(finding.detail(format_skew(offset_ms)));
    }
}

/// A missing key matters only while a current value is encrypted with it.
fn check_keys(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let mut secrets = BTreeSet::new();
    let mut nodes = BTreeSet::new();
    for (id, report) in inputs.reports().filter(|(_, report)| !report.missing_keys.is_empty()) {
        for stored in inputs.state.flows().secrets().iter() {
            if stored.value.as_ref().is_some_and(|value| report.missing_keys.contains(&value.key)) {
                secrets.insert(stored.secret.qualified());
                nodes.insert(inputs.state.nodes().node_name(id));
            }
        }
    }
    if !secrets.is_empty() {
        let nodes = list_names(&Vec::from_iter(nodes));
        let message = format!("The key of {} is missing on {nodes}", format_count(secrets.len(), "secret"));
        let advice = "Run `longshore secret key load`, or put the values again; see `longshore secret list`";
        let finding = Finding::fixed(Kind::SecretKeyMissing, message, advice).critical();
        findings.push(Finding { subject: Subject::Secret, ..finding });
    }
}

fn check_webhooks(state: &State, findings: &mut Vec<Finding>) {
    for webhook in state.webhooks().iter() {
        let progress = &webhook.progress;
        let Some(since_ms) = progress.stopped_ms.or(progress.failing_ms) else { continue };
        let name = &webhook.name;
        let fault = if progress.stopped_ms.is_some() { "has stopped" } else { "is failing" };
        let message = format!("The webhook {name} {fault}, so its alerts are not sent");
        let advice = format!("Remove the cause, then run `longshore webhook test {name}`");
        let finding = Finding::fixed(Kind::WebhookFailing, message, advice).about(Subject::Webhook, name);
        findings.push(finding.detail(progress.error.clone()).since(since_ms));
    }
}

fn check_damage(inputs: &Inputs, findings: &mut Vec<Finding>) {
    for topic in BTreeSet::from_iter(inputs.health.values().flat_map(|health| &health.damaged_topics)) {
        let message = format!("Topic {topic} has records that are damaged or missing on every control node");
        let advice = "Readers get a gap. The nodes' logs name the files; copy them from a backup's directory of topics";
        findings.push(Finding::fixed(Kind::RecordsLost, message, advice).critical().about(Subject::Topic, topic));
    }
}

fn check_storage(state: &State, findings: &mut Vec<Finding>) {
    let topic_advice = "Consume records, reduce a topic's retention, or raise it with `longshore topic quota`";
    for (kind, noun, (used, quota), advice) in [
        (Kind::KeyQuota, "Keys", state.kv_usage(), "Delete keys, or raise it with `longshore cluster quota`"),
        (Kind::TopicQuota, "Topics", state.topics().usage(), topic_advice),
    ] {
        let percent = used.saturating_mul(100) / quota.max(1);
        if percent >= QUOTA_WARNING_PERCENT {
            let finding = Finding::fixed(kind, format!("{noun} use {percent}% of their quota"), advice);
            findings.push(finding.critical_if(percent >= QUOTA_FULL_PERCENT));
        }
    }
    for topic in state.topics().iter().filter(|topic| topic.records() > MAX_CONSUMER_LAG) {
        let name = topic.name();
        for group in topic.info().groups {
            let lag: u64 = group.offsets.iter().map(|(_, lag)| lag).sum();
            if lag > MAX_CONSUMER_LAG {
                let message = format!("Topic {name}: the group {} is {lag} records behind", group.name);
                let advice = format!("Check its consumer; see `longshore topic show {name}`");
                findings.push(Finding::fixed(Kind::ConsumerLag, message, advice).about(Subject::Topic, name));
            }
        }
    }
}

fn check_admissions(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let waiting = inputs.state.auth().admissions().filter(|admission| admission.is_waiting());
    let names: Vec<_> = waiting.map(|admission| admission.ticket.name.clone()).collect();
    if !names.is_empty() {
        let message = format!("{} waiting for admission", format_count(names.len(), "worker"));
        let advice = "See why with `longshore node waiting`, then admit them with `longshore node admit`";
        let finding = Finding::fixed(Kind::AdmissionWaiting, message, advice).detail(list_names(&names));
        findings.push(Finding { subject: Subject::Worker, amount: names.len(), ..finding });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::Failure;

    const NOW_MS: u64 = 20_000 * DAY_MS;

    fn problems(health: Option<NodeHealth>, report: Result<Diagnostics, Failure>) -> Vec<String> {
        let id = NodeId::from_u128(2);
        let mut inputs = Inputs { now_ms: NOW_MS, quorum: true, controls: [id].into(), ..Inputs::default() };
        inputs.health.insert(inputs.me, healthy());
        inputs.health.extend(health.map(|health| (id, health)));
        inputs.diagnostics.insert(id, report);
        let mut findings = Vec::new();
        check(&inputs, &mut findings);
        findings.iter().map(|finding| format!("{} {}", finding.severity, finding.kind)).collect()
    }

    fn healthy() -> NodeHealth {
        NodeHealth { applied: Some(50_000), disk_total: Some(1 << 40), disk_free: Some(50 << 30), ..Default::default() }
    }

    fn report() -> Diagnostics {
        Diagnostics { time_ms: NOW_MS - 900, certificate_expiry_ms: Some(NOW_MS + 15 * DAY_MS), ..Default::default() }
    }

    #[test]
    fn control_node_that_cannot_be_checked_is_a_problem() {
        let failure = |code| Err(Failure::new(code, "no"));
        assert_eq!(problems(Some(healthy()), failure(Code::Unsupported)), ["warning unchecked"]);
        assert_eq!(problems(None, failure(Code::Timeout)), ["critical control_node_down"]);
    }

    #[test]
    fn each_fault_of_a_control_node_is_one_problem() {
        for (health, expected) in [
            (NodeHealth { disk_free: Some(1 << 30), ..healthy() }, "warning disk_low"),
            (NodeHealth { disk_free: Some(1 << 20), ..healthy() }, "critical disk_full"),
            (NodeHealth { disk_short: true, ..healthy() }, "critical disk_full"),
            (NodeHealth { is_behind: true, ..healthy() }, "warning control_node_lagging"),
        ] {
            assert_eq!(problems(Some(health), Ok(report())), [expected]);
        }
        for (report, expected) in [
            (Diagnostics { time_ms: 0, ..report() }, "warning clock_skew"),
            (Diagnostics { certificate_expiry_ms: Some(NOW_MS + 1), ..report() }, "warning certificate_expiring"),
            (Diagnostics { certificate_expiry_ms: Some(NOW_MS), ..report() }, "critical certificate_expiring"),
            (Diagnostics { backup_error: Some("full".to_owned().into()), ..report() }, "warning backup_failed"),
            (Diagnostics { truncated: true, ..report() }, "warning unchecked"),
        ] {
            assert_eq!(problems(Some(healthy()), Ok(report)), [expected]);
        }
        assert!(problems(Some(healthy()), Ok(Diagnostics { missing_keys: vec![7], ..report() })).is_empty());
    }
}
