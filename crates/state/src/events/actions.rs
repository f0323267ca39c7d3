//! The audit event of each command. The match has no `_` arm, so a new command does not compile until it has an event
//! or is listed as internal.
//!
//! An event only names objects. It never contains a value, a verifier, an argument's value or a webhook's URL.

use super::writes::DataWrite;
use crate::auth::admission::AdmissionCommand;
use crate::auth::hold::Naming;
use crate::command::Command;
use crate::event::{NewEvent, list_names};
use crate::flows::Flows;
use crate::flows::options::UpgradeTarget;
use crate::flows::record::DesiredInstanceState;
use crate::outcome::Reply;
use crate::queue::QueueCommand;
use crate::secrets::reseal::KeyRotationCommand;
use crate::secrets::{SecretCommand, SecretName};
use crate::topics::TopicCommand;
use crate::webhooks::WebhookCommand;
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::version::{VersionDetails, describe_source};
use longshore_wire::{NodeId, TaskId};
use std::collections::BTreeSet;

/// Builds the audit event of a successful command. `flows` is the state before the command.
#[allow(clippy::too_many_lines, reason = "one arm for each command")]
#[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn audit_event(flows: &Flows, command: &Command, reply: &Reply) -> Option<NewEvent> {
    let on_nodes = |event: NewEvent, nodes: &[NodeId]| {
        let event = event.on_nodes(&Vec::from_iter(nodes.iter().map(|node| flows.nodes().node_name(*node))));
        if flows.level() >= SAFE_CHANGES { event.with_node_ids(nodes) } else { event }
    };
    let node_event = |kind, verb, id: NodeId| {
        let name = flows.nodes().node_name(id);
        NewEvent::action(kind, format!("{verb} node {name}")).with_node(id, &name)
    };
    let instance_event = |kind, verb, name| {
        object_event(kind, verb, "instance", name).with("app", flows.instances.get(name).map(|found| &found.app))
    };
    let task_event = |kind, verb, id: &TaskId| {
        let task = flows.task(id)?;
        let event =
            object_event(kind, verb, "task", id.as_str()).with("instance", &task.instance).with("app", &task.app);
        Some(event.with_node(task.node, &flows.nodes().node_name(task.node)))
    };
    let version =
        if let Reply::Installed { version, .. } | Reply::Started { version, .. } = reply { *version } else { 0 };
    Some(match command {
        Command::Kv(_)
        | Command::Txn(_)
        | Command::Append(_)
        | Command::GrantLease { .. }
        | Command::RevokeLease { .. }
        | Command::Topic(TopicCommand::Commit(_)) => DataWrite::from_command(command)?.into_event(reply)?,

        Command::SetVoters { desired } => setting_event("voters", Some(*desired)),
        Command::SetWorkerLimit { workers } => setting_event("worker_limit", *workers),
        Command::SetStrict { strict } => {
            let text = format!("turned strict mode {}", if *strict { "on" } else { "off" });
            NewEvent::action("cluster.configured", text).with("setting", "strict").with("value", strict)
        }
        Command::SetQuota { bytes } => setting_event("quota", *bytes),
        Command::SetWriteLimit { writes } => setting_event("write_limit", *writes),
        Command::SetDedupCapacity { outcomes } => setting_event("remembered", Some(*outcomes)),
        Command::Topic(TopicCommand::SetQuota { bytes }) => setting_event("topic_quota", *bytes),

        Command::RemoveNode { node: id } => node_event("node.removed", "removed", *id),
        Command::SetDesiredState { nodes, desired, .. } => {
            let kind = match desired {
                DesiredNodeState::Ready => "node.ready",
                DesiredNodeState::Standby => "node.standby",
                DesiredNodeState::Drained => "node.drain",
            };
            on_nodes(NewEvent::action(kind, format!("requested state {desired}")), nodes)
        }
        Command::AcceptEmptyData(nodes) => {
            on_nodes(NewEvent::action("data.abandoned", "let tasks start without their earlier data".to_owned()), nodes)
        }
        Command::SetLabels { nodes, set, removed } => {
            let mut parts = Vec::new();
            if set.items().next().is_some() {
                parts.push(format!("set labels {set}"));
            }
            if !removed.is_empty() {
                parts.push(format!("removed labels {}", removed.join(", ")));
            }
            let text = parts.join(" and ");
            on_nodes(NewEvent::action("node.labelled", text).with("labels", set).with("removed", removed), nodes)
        }
        Command::Admission(AdmissionCommand::Admit(id) | AdmissionCommand::AdmitWithLabels { node: id, .. }) => {
            node_event("admission.granted", "admitted", *id)
        }
        Command::Admission(AdmissionCommand::AdmitAs { node, naming, .. }) => {
            let (name, replaces) = match naming {
                Naming::Name(name) => (name.clone(), None),
                Naming::Replaces(old) => (flows.nodes().node_name(*old), Some(flows.nodes().node_name(*old))),
            };
            NewEvent::action("admission.granted", format!("admitted a new machine as {name}"))
                .with_node(*node, &name)
                .with("replaces", replaces)
        }
        Command::Admission(AdmissionCommand::Remove(id)) => node_event("admission.removed", "dropped the admission of", *id),
        Command::Admission(AdmissionCommand::ReplaceKey(_)) => {
            NewEvent::action("admission.rekeyed", "replaced the ticket key".to_owned())
        }

        Command::InstallApp { manifest, digest, details, .. } => {
            let VersionDetails { commit, dirty, note, .. } = details;
            let source = describe_source(commit.as_deref(), *dirty, note.as_deref()).map(|text| format!(" ({text})"));
            let text = format!("deployed version {version} of app {}{}", manifest.name, source.unwrap_or_default());
            let event = NewEvent::action("app.deployed", text).with("app", &manifest.name).with("version", version);
            event.with("sha256", digest).with("commit", commit).with("dirty", dirty.then_some(true)).with("note", note)
        }
        Command::RemoveApp { app } => object_event("app.removed", "removed", "app", app),
        Command::PurgeApp { app } => object_event("app.purged", "purged", "app", app),
        Command::StartInstance(spec) => object_event("flow.started", "started", "instance", &spec.instance)
            .with("app", &spec.app)
            .with("flow", &spec.flow)
            .with("version", version)
            .with("on", spec.on.describe(spec.topic.as_deref()))
            .with("where", &spec.selector)
            .with("arg_names", Vec::from_iter(spec.args.keys())),
        Command::SetInstance { instance: name, desired } => match desired {
            DesiredInstanceState::Running => instance_event("flow.resumed", "resumed", name),
            DesiredInstanceState::Paused => instance_event("flow.paused", "paused", name),
            DesiredInstanceState::Stopped => instance_event("flow.stopped", "stopped", name),
        },
        Command::Upgrade { instance: name, to, .. } => match to {
            UpgradeTarget::Previous => instance_event("flow.rollback", "requested a rollback of", name),
            UpgradeTarget::Newest | UpgradeTarget::Version(_) => instance_event("flow.upgrade", "requested an upgrade of", name),
        }
        .with("version", flows.instances.get(name).and_then(|instance| flows.apps.resolve_version(instance, *to))),
        Command::Update(update) => instance_event("flow.update", "requested an update of", &update.instance)
            .with("version", update.version)
            .with("on", &update.on)
            .with("where", &update.selector)
            .with("arg_names", Vec::from_iter(update.args.keys().chain(&update.unset_args))),
        Command::Planned { request, .. } => audit_event(flows, request.as_ref()?, reply)?,
        Command::Promote { instance: name, .. } => instance_event("flow.promote", "promoted", name),
        Command::ReleaseInstance(name) => instance_event("flow.released", "released", name),
        Command::RunNow { instance: name, node } => {
            instance_event("flow.run", "requested a run of", name).with("worker", node.map(|node| flows.nodes().node_name(node)))
        }
        Command::RestartTask(id) => task_event("task.restart", "requested a restart of", id)?,
        Command::StopTask(id) => task_event("task.stop", "requested a stop of", id)?,

        Command::CreateCredential { verifier, .. } => object_event("credential.created", "created", "credential", &verifier.credential),
        Command::AddSecret { verifier } => object_event("credential.rotated", "added a secret to", "credential", &verifier.credential),
        Command::RetireSecret { credential, .. } => object_event("credential.retired", "retired a secret of", "credential", credential),
        Command::RevokeCredential { credential } => object_event("credential.revoked", "revoked", "credential", credential),
        Command::Secret(SecretCommand::Put { secret: name, .. }) => secret_event("secret.put", "put", name),
        Command::Secret(SecretCommand::Revoke { secret: name, .. }) => {
            secret_event("secret.put", "revoked and replaced", name).with("revoked", true)
        }
        Command::Secret(SecretCommand::Remove(name)) => secret_event("secret.removed", "removed", name),
        Command::Secret(SecretCommand::UseKey { key, replaces }) => {
            if flows.secrets().key() != *replaces {
                return None;
            }
            object_event("secret.key_created", "created secret", "key", &format!("{key:016x}"))
        }
        Command::KeyRotation(KeyRotationCommand::Start { key, .. }) => {
            object_event("secret.key_rotated", "rotated to secret", "key", &format!("{key:016x}"))
        }
        Command::KeyRotation(KeyRotationCommand::Reseal(_)) => return None,
        Command::Webhook(WebhookCommand::Add(webhook)) => {
            object_event("webhook.added", "added", "webhook", &webhook.name).with("kinds", &webhook.kinds)
        }
        Command::Webhook(WebhookCommand::Remove(name)) => object_event("webhook.removed", "removed", "webhook", name),
        Command::CreateToken(token) => {
            let scope = if token.join.is_some() { "join".to_owned() } else { token.scope.to_string() };
            object_event("token.created", "created", "token", &token.name)
                .with("scope", scope)
                .with("where", &token.selector)
                .with("provider", token.login.as_ref().map(|login| &login.provider))
                .with("subject", token.login.as_ref().map(|login| &login.subject))
                .with("hold", token.join.as_ref().and_then(|grant| grant.hold.then_some(true)))
                .with("replaces", token.join.as_ref().and_then(|grant| grant.replaces).map(|old| flows.nodes().node_name(old)))
        }
        Command::RevokeToken { name } => object_event("token.revoked", "revoked", "token", name),
        Command::RevokeTokenTree { name } => {
            let created = flows.auth.tokens_created_by(name);
            let mut text = format!("revoked token {name}");
            if !created.is_empty() {
                text = format!("{text}, and those that it created: {}", list_names(&created));
            }
            NewEvent::action("token.revoked", text).with("token", name).with("cascade", created.len())
        }
        Command::Join { token, name, verifier, .. } => object_event("token.used", "joined with", "token", token)
            .with("credential", &verifier.credential)
            .on_nodes(std::slice::from_ref(name)),

        Command::Topic(TopicCommand::Create { topic, partitions, keep }) => object_event("topic.created", "created", "topic", topic)
            .with("partitions", partitions)
            .with("keep", keep),
        Command::Topic(TopicCommand::SetRetention { topic, keep }) => {
            object_event("topic.updated", "changed the retention of", "topic", topic).with("keep", keep)
        }
        Command::Topic(TopicCommand::Delete { topic }) => object_event("topic.deleted", "deleted", "topic", topic),
        Command::Topic(TopicCommand::AssignGroup { topic, group, app }) => {
            object_event("topic.updated", &format!("gave app {app} the group {group} of"), "topic", topic).with("group", group).with("app", app)
        }
        Command::Topic(TopicCommand::DeleteGroup { topic, group }) => {
            object_event("topic.group_deleted", &format!("deleted group {group} of"), "topic", topic).with("group", group)
        }

        Command::DismissIncidents(incidents) => {
            let kind = serde_json::to_value(incidents.first()?.0.kind).ok()?;
            let names = Vec::from_iter(BTreeSet::from_iter(incidents.iter().map(|(key, _)| key.name.clone())));
            let workers = Vec::from_iter(BTreeSet::from_iter(incidents.iter().filter_map(|(key, _)| key.worker)));
            // The tokens of these workers' sites see the event, so it names only what all of the workers share.
            let name = if let [name] = names.as_slice() { Some(name) } else { None };
            let suffix = name.map(|name| format!(" of {name}")).unwrap_or_default();
            let event = NewEvent::action("status.ack", format!("dismissed {}{suffix}", kind.as_str()?));
            let event = event.with("problem", kind).with("name", name);
            if workers.is_empty() { event } else { on_nodes(event, &workers) }
        }

        Command::DismissVacancies(keys) => {
            let workers = Vec::from_iter(BTreeSet::from_iter(keys.iter().map(|(worker, _)| *worker)));
            let event = NewEvent::action("status.ack", "dismissed task_missing".to_owned());
            on_nodes(event.with("problem", "task_missing"), &workers)
        }

        Command::Queue(QueueCommand::Cancel { id, force }) => {
            object_event("queue.cancelled", "cancelled queue", "entry", &id.to_string()).with("force", force)
        }
        // The queue records `queue.added` itself, because a long list of workers takes several events.
        Command::Queue(_) => return None,

        // Not audited: lease renewals, and the bookkeeping for `data.remove` and `data.restore`.
        Command::RenewLease { .. }
        | Command::SetDataLocation { .. }
        // Internal.
        | Command::InitCluster { .. }
        | Command::RegisterControl(_)
        | Command::RegisterWorker(_)
        | Command::SetConnected { .. }
        | Command::SetAlive { .. }
        | Command::SetRing { .. }
        | Command::RemoveExpiredWorkers { .. }
        | Command::SetLevel { .. }
        | Command::SetWorkerLevel { .. }
        | Command::SetPlatform { .. }
| Command::SetCapacity { .. }
        | Command::SetSiteAddresses { .. }
        | Command::DropVersions(_)
        | Command::EndWave(_)
        | Command::Assign(_)
        | Command::CloseWorkers(_)
        | Command::ReleaseWorkers(_)
        | Command::ClaimTick { .. }
        | Command::PinImage(_)
        | Command::ReleaseLeases { .. }
        | Command::ReportChanges { .. }
        | Command::SetStartError { .. }
        | Command::Fenced { .. }
        | Command::ByTask { .. }
        | Command::ReportTasks { .. }
        | Command::BindCredential { .. }
        | Command::AddOwnSecret { .. }
        | Command::Admission(AdmissionCommand::CreateKey(_) | AdmissionCommand::Wait { .. })
        | Command::Problem(_)
        | Command::EndLeaseWait
        | Command::Webhook(WebhookCommand::Progress { .. } | WebhookCommand::Seal { .. })
        | Command::Topic(TopicCommand::Expire { .. })
        | Command::SetDefaultQuotas(_)
        | Command::Outbox(_)
        | Command::Response(_)
        | Command::Audited { .. }
        | Command::RecordEvent { .. } => return None,
    })
}

/// Builds an event with the text "VERB FIELD NAME", and `name` in the detail `field`.
fn object_event(kind: &str, verb: &str, field: &'static str, name: &str) -> NewEvent {
    NewEvent::action(kind, format!("{verb} {field} {name}")).with(field, name)
}

/// Builds the audit event for a change to an app's secret.
fn secret_event(kind: &str, verb: &str, secret: &SecretName) -> NewEvent {
    let event = NewEvent::action(kind, format!("{verb} secret {secret}"));
    event.with("app", &secret.app).with("secret", &secret.name).with("where", &secret.selector)
}

/// Builds the audit event for a changed cluster setting. A `value` of `None` means that it was reset to its default.
fn setting_event(name: &str, value: Option<impl Into<u64>>) -> NewEvent {
    let value: Option<u64> = value.map(Into::into);
    let text = value.map_or_else(|| format!("reset {name} to its default"), |value| format!("set {name} to {value}"));
    NewEvent::action("cluster.configured", text).with("setting", name).with("value", value)
}
