//! Checks the workers' names, connections, disks, clocks and outboxes.

use super::planned::PlannedGaps;
use crate::blockage;
use crate::finding::{Finding, Scope, format_free_space, format_skew};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::Headline;
use longshore_state::{Node, State, Task};
use longshore_wire::NodeId;
use longshore_wire::info::{DiskFault, DiskLevel};
use longshore_wire::level::release_numbers;
use longshore_wire::task::{DesiredNodeState, NodeState};
use std::collections::BTreeMap;

/// The time that a new worker may take to attach to its owner.
const LAUNCH_GRACE_MS: u64 = 15_000;

pub(super) fn check(inputs: &Inputs, gaps: &PlannedGaps, findings: &mut Vec<Finding>) {
    let oldest_control = inputs.state.nodes().controls().map(|node| release_numbers(&node.release)).min().flatten();
    let is_upgrading = inputs.reports().any(|(_, report)| !report.upgrading.is_empty());
    for node in inputs.state.nodes().workers() {
        // The releases differ during any upgrade, but a worker below the floor has already stopped getting changes.
        if !is_upgrading || node.is_below_floor() {
            findings.extend(check_release(&inputs.state, node, oldest_control));
        }
        findings.extend(check_connection(inputs, gaps, node));
        findings.extend(check_missing_data(inputs, node));
        findings.extend(check_name(inputs, node));
        findings.extend(check_ignored_settings(inputs, node));
        if let Some(clone) = &node.clone {
            let texts = ["shares its node id with another machine", "share their node ids with other machines"];
            let advice = "Its disk was copied after it had joined. On the copy, stop the worker, move its configuration and data aside, and run `longshore join`. Make images with `longshore join --at-boot`, and copy them before their first boot";
            let address = clone.remote.as_ref().map(|address| format!("The copy connects from {address}"));
            findings.push(warning(Kind::WorkerCloned, node.id, texts, advice).detail(address));
        }
    }
    for (_, report) in inputs.reports() {
        for &(worker, level, free) in &report.disks {
            let (kind, texts) = match level {
                DiskLevel::Full => (Kind::DiskFull, ["is out of disk space", "are out of disk space"]),
                DiskLevel::Low => (Kind::DiskLow, ["is low on disk space", "are low on disk space"]),
            };
            let finding = warning(kind, worker, texts, "Free some space; `longshore data list` shows what apps store");
            findings.push(finding.critical_if(level == DiskLevel::Full).detail(format_free_space(free)));
        }
        for &(worker, fault) in &report.disk_faults {
            let (kind, texts, advice) = describe_disk_fault(fault);
            findings.push(warning(kind, worker, texts, advice).critical());
        }
        for (worker, task) in &report.unmanaged {
            let texts = ["runs a task that the restore has lost", "run tasks that the restore has lost"];
            let advice = "Set the worker's labels, put the task's secrets, first those of single sites, and apply your file again, so that the cluster watches and updates the task. `longshore node drain` ends it";
            findings
                .push(warning(Kind::TaskUnplaced, *worker, texts, advice).critical().detail(format!("task {task}")));
        }
        for (worker, error) in &report.config_errors {
            let texts = ["runs with its last good configuration", "run with their last good configurations"];
            let advice = "Correct the file, and restart the worker; `longshore node configure NODE --set worker.shell=true` allows a shell for that";
            findings.push(warning(Kind::SettingIgnored, *worker, texts, advice).detail(error.to_string()));
        }
        for (worker, error) in &report.certificate_errors {
            let texts = [
                "would reject a certificate at its next reconnect",
                "would reject a certificate at their next reconnect",
            ];
            let advice = "Put the previous certificate back, or send the new CA: `longshore node configure NODE --set tls.verify=ca --set tls.ca_file=@FILE`";
            findings
                .push(warning(Kind::CertificateRejected, *worker, texts, advice).critical().detail(error.to_string()));
        }
        for &(worker, offset_ms) in &report.clocks {
            let advice = "Check the time synchronization (NTP): schedules and windows follow the worker's clock";
            let finding = warning(Kind::ClockSkew, worker, ["has a wrong clock", "have wrong clocks"], advice);
            findings.push(finding.detail(format_skew(offset_ms)));
        }
    }
    check_outboxes(inputs, findings);
    check_rejected(inputs, findings);
}

/// A machine runs its tasks until the cluster stops them, which it cannot do without a session.
fn check_rejected(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let rejected = inputs.reports().flat_map(|(_, report)| &report.rejected);
    let machines: BTreeMap<_, _> = rejected.map(|(id, name, address)| (id, (name, address))).collect();
    for (name, address) in machines.into_values() {
        let message = format!("{name} is not in the cluster, but keeps trying to connect, and may still run its tasks");
        let advice = "Switch the machine off, or join it again with a new token, which stops its old tasks";
        let detail = address.as_ref().map(|address| format!("It connects from {address}"));
        let finding = Finding::fixed(Kind::WorkerRejected, message, advice).detail(detail);
        findings.push(finding.about(Subject::Worker, name));
    }
}

/// A worker that was offline during an upgrade lacks the protections of the new release.
fn check_release(state: &State, node: &Node, oldest_control: Option<[u32; 3]>) -> Option<Finding> {
    let texts = if node.is_below_floor() && node.state != NodeState::Launching {
        [
            "keeps its tasks, but gets no changes until it is upgraded",
            "keep their tasks, but get no changes until they are upgraded",
        ]
    } else if release_numbers(&node.release)? < oldest_control? {
        ["runs an older release than the control nodes", "run an older release than the control nodes"]
    } else {
        return None;
    };
    let advice = if state.queue().upgrade_of(node.id).is_some() {
        "Its upgrade is queued; `longshore queue list` shows the progress"
    } else {
        "Upgrade it with `longshore node upgrade FILE`. If it is off, add `--queue` once the feature level is unpinned"
    };
    Some(warning(Kind::WorkerOutdated, node.id, texts, advice).detail(format!("It has {}", node.version())))
}

fn check_ignored_settings(inputs: &Inputs, node: &Node) -> impl Iterator<Item = Finding> + use<> {
    let nodes = inputs.state.nodes();
    let changed = node.ignored_labels.iter().flat_map(|configured| configured.changed_items(&node.labels));
    let unset = Vec::from_iter(changed.filter(|name| node.set_labels.get(name).is_none())).join(", ");
    let labels = (!unset.is_empty()).then(|| {
        let texts = [
            "has other node.labels than the cluster has for it",
            "have other node.labels than the cluster has for them",
        ];
        let advice = "Only `longshore node label` changes its labels. Run that, or correct its node.labels";
        warning(Kind::SettingIgnored, node.id, texts, advice).detail(unset)
    });
    // `check_name` reports the name of another node.
    let name = node.ignored_name.as_ref().filter(|name| nodes.nodes_named(name).next().is_none()).map(|name| {
        let texts = ["has another node.name than the cluster has for it", "have another node.name than the cluster has for them"];
        let advice = "Correct its node.name. To rename it, stop it, run `longshore node remove NAME`, start it, and run `longshore node admit NAME --name NEW`";
        warning(Kind::SettingIgnored, node.id, texts, advice).detail(format!("It calls itself {name}"))
    });
    let ephemeral = node.is_ephemeral_ignored.then(|| {
        let texts = ["has set node.ephemeral too late", "have set node.ephemeral too late"];
        let advice = "It counts only when a worker first connects. Unset it, or remove the worker and join it again";
        warning(Kind::SettingIgnored, node.id, texts, advice)
    });
    labels.into_iter().chain(name).chain(ephemeral)
}

/// Returns the kind, the texts for one and for several nodes, and the advice.
pub(super) const fn describe_disk_fault(fault: DiskFault) -> (Kind, [&'static str; 2], &'static str) {
    match fault {
        DiskFault::NoInodes => (
            Kind::DiskFull,
            ["is out of inodes on its disk", "are out of inodes on their disks"],
            "Delete files, since no new one can be created; `du --inodes` finds them",
        ),
        DiskFault::ReadOnly => (
            Kind::DiskReadOnly,
            ["has a read-only disk", "have read-only disks"],
            "Look for disk errors in the kernel's log, then repair or replace the disk",
        ),
    }
}

fn check_connection(inputs: &Inputs, gaps: &PlannedGaps, node: &Node) -> Option<Finding> {
    let unchecked =
        |texts| warning(Kind::Unchecked, node.id, texts, "Check the control nodes: `longshore cluster status`");
    let offline = |texts, state: NodeState| {
        let advice = "Check the machine's power and network; `longshore doctor` tests the connection from there";
        warning(Kind::WorkerOffline, node.id, texts, advice).listed_as(state).since(node.since_ms)
    };
    match inputs.worker_state(node.id) {
        None | Some(NodeState::Connecting) => Some(unchecked(["is in an unknown state", "are in an unknown state"])),
        Some(state @ NodeState::Launching) => {
            (inputs.age_ms(node.since_ms) >= LAUNCH_GRACE_MS).then(|| offline(["never connected"; 2], state))
        }
        Some(state @ NodeState::NotConnected) if let Some(command) = gaps.command(node.id) => {
            let advice = "Wait for it; this warning becomes critical if the worker is not back in time";
            let finding = warning(Kind::WorkerOffline, node.id, ["is restarting", "are restarting"], advice);
            Some(finding.critical().listed_as(state).since(node.since_ms).detail(format!("`{command}`")))
        }
        Some(state @ NodeState::NotConnected) => {
            let is_expected = node.ephemeral || node.desired_state == DesiredNodeState::Drained;
            let reason = disconnect_reason(&inputs.state, node, Some(state));
            let labels = node.format_labels();
            let parts: Vec<_> = reason.into_iter().chain([labels.as_str()]).filter(|part| !part.is_empty()).collect();
            let finding = offline(["is not connected", "are not connected"], state).critical_if(!is_expected);
            Some(finding.detail((!parts.is_empty()).then(|| parts.join(" · "))))
        }
        Some(_) => {
            let report = inputs.state.nodes().owner_of(node.id).and_then(|(owner, _)| inputs.diagnostics.get(&owner));
            let text = "could not be checked for disk space, clock and connections";
            report.is_none_or(Result::is_err).then(|| unchecked([text; 2]))
        }
    }
}

/// Explains why a node in the displayed state `shown` cannot connect, if the cluster knows.
pub fn disconnect_reason(state: &State, node: &Node, shown: Option<NodeState>) -> Option<&'static str> {
    if state.auth().replaced_worker(node.id).is_some() {
        return Some("a new machine has joined to replace it");
    }
    let is_secret_invalid = shown == Some(NodeState::NotConnected)
        && state.auth().credential(&node.credential).is_some_and(|credential| !credential.accepts(node.secret));
    is_secret_invalid.then_some("the node's secret is no longer valid")
}

/// The texts name no other node, because the worker's site sees them.
fn check_name(inputs: &Inputs, node: &Node) -> Option<Finding> {
    let nodes = inputs.state.nodes();
    let texts = if nodes.workers_with_same_name(node).next().is_some() {
        ["has the name of another node", "share their names with other nodes"]
    } else if node.ignored_name.as_ref().is_some_and(|name| nodes.nodes_named(name).next().is_some()) {
        ["has tried to take the name of another node", "have tried to take the names of other nodes"]
    } else {
        return None;
    };
    let advice = "Find it in `longshore node list`, and correct its node.name. If nobody should have changed that, run `longshore node remove SHORT_ID --revoke`";
    Some(warning(Kind::DuplicateName, node.id, texts, advice).detail(format!("Its short id is {}", node.short_id)))
}

fn check_missing_data(inputs: &Inputs, node: &Node) -> Option<Finding> {
    let instances = inputs.state.flows().data().missing_data(node.id);
    let (first, name) = (instances.first()?, &node.name);
    let advice = format!(
        "Run `longshore data load {first} {name} FILE`, then `longshore node ready {name}`. To start without the data, add `--empty`"
    );
    let texts = ["has replaced a machine, and lacks its data", "have replaced machines, and lack their data"];
    Some(warning(Kind::DataMissing, node.id, texts, &advice).detail(format!("The data of {}", instances.join(", "))))
}

/// Reports the blocked outboxes that do not appear as a blocked task, such as that of a stopped flow.
fn check_outboxes(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let state = &*inputs.state;
    for (worker, backlog) in state.outboxes().iter() {
        let Some(blockage) = blockage::describe_outbox(state, worker, backlog).blocked else { continue };
        let shows_it = |task: &Task| {
            blockage::outboxes(state, task).any(|other| other.is_same_queue(backlog))
                && blockage::of_outbox(state, task, inputs.now_ms).is_some()
        };
        if !state.flows().tasks().desired_on(worker).any(shows_it) {
            let texts = ["has a blocked outbox", "have blocked outboxes"];
            let finding = warning(Kind::OutboxBlocked, worker, texts, &blockage.advice).critical();
            findings.push(finding.detail(format!("{}: {}", backlog.data_name(), blockage.cause)).since(blockage.since));
        }
    }
}

fn warning(kind: Kind, worker: NodeId, texts: [&'static str; 2], advice: &str) -> Finding {
    let finding = Finding::new(kind, Headline::workers(texts), advice);
    Finding { subject: Subject::Worker, scope: Scope::Worker(worker), ..finding }
}
