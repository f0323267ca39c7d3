//! Derives the audit event of each command. The match has no `_` arm, so a new command does not compile until it has an
//! event or is listed as internal.

use super::body::{Action, InstanceAction};
use super::writes::DataWrite;
use crate::auth::admission::AdmissionCommand;
use crate::auth::hold::Naming;
use crate::auth::tokens::Scope;
use crate::command::Command;
use crate::event::NodeRef;
use crate::flows::Flows;
use crate::flows::options::UpgradeTarget;
use crate::flows::record::DesiredInstanceState;
use crate::outcome::Reply;
use crate::queue::QueueCommand;
use crate::secrets::SecretCommand;
use crate::secrets::reseal::KeyRotationCommand;
use crate::topics::TopicCommand;
use crate::webhooks::WebhookCommand;
use longshore_wire::TaskId;
use std::collections::BTreeSet;

/// Returns the audit event of a successful command. `flows` is the state before the command.
#[allow(clippy::too_many_lines, reason = "one arm for each command")]
#[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn audit_event(flows: &Flows, command: &Command, reply: &Reply) -> Option<Action> {
    let registry = flows.nodes();
    let configure = |setting: &str, value: Option<u64>| Action::Configure { setting: setting.to_owned(), value };
    let on_instance = |name: &String, action| {
        let app = flows.instances.get(name).map(|instance| instance.app.clone());
        Action::Instance { instance: name.clone(), app, action }
    };
    let on_task = |id: &TaskId, is_restart| {
        let task = flows.task(id)?;
        let node = registry.node_ref(task.node);
        Some(Action::Task {
            task: id.clone(),
            instance: task.instance.clone(),
            app: task.app.clone(),
            node,
            is_restart,
        })
    };
    let version =
        if let Reply::Installed { version, .. } | Reply::Started { version, .. } = reply { *version } else { 0 };
    Some(match command {
        Command::Kv(_)
        | Command::Txn(_)
        | Command::Append(_)
        | Command::GrantLease { .. }
        | Command::RevokeLease { .. }
        | Command::Topic(TopicCommand::Commit(_) | TopicCommand::Checkpoint(_)) => DataWrite::from_command(command)?.into_action(reply)?,

        Command::SetVoters { desired } => configure("voters", Some(u64::from(*desired))),
        Command::SetWorkerLimit { workers } => configure("worker_limit", workers.map(u64::from)),
        Command::SetStrict { strict } => Action::SetStrict(*strict),
        Command::SetQuota { bytes } => configure("quota", *bytes),
        Command::SetWriteLimit { writes } => configure("write_limit", writes.map(u64::from)),
        Command::SetDedupCapacity { outcomes } => configure("remembered", Some(u64::from(*outcomes))),
        Command::Topic(TopicCommand::SetQuota { bytes }) => configure("topic_quota", *bytes),

        Command::RemoveNode { node } => Action::RemoveNode(registry.node_ref(*node)),
        Command::SetDesiredState { nodes, desired, .. } => {
            Action::SetDesiredState { desired: *desired, nodes: registry.node_list(nodes) }
        }
        Command::AcceptEmptyData(nodes) => Action::AcceptEmptyData(registry.node_list(nodes)),
        Command::SetLabels { nodes, set, removed } => {
            Action::SetLabels { set: set.clone(), removed: removed.clone(), nodes: registry.node_list(nodes) }
        }
        Command::Admission(AdmissionCommand::Admit(node) | AdmissionCommand::AdmitWithLabels { node, .. }) => {
            Action::Admit(registry.node_ref(*node))
        }
        Command::Admission(AdmissionCommand::AdmitAs { node, naming, .. }) => {
            let (name, is_replacement) = match naming {
                Naming::Name(name) => (name.clone(), false),
                Naming::Replaces(old) => (registry.node_name(*old), true),
            };
            Action::AdmitAs { node: NodeRef { id: *node, name }, is_replacement }
        }
        Command::Admission(AdmissionCommand::Remove(node)) => Action::RemoveAdmission(registry.node_ref(*node)),
        Command::Admission(AdmissionCommand::ReplaceKey(_)) => Action::ReplaceTicketKey,

        Command::InstallApp { manifest, digest, details, .. } => Action::InstallApp {
            app: manifest.name.clone(),
            version,
            digest: *digest,
            commit: details.commit.clone(),
            dirty: details.dirty,
            note: details.note.clone(),
        },
        Command::RemoveApp { app } => Action::RemoveApp(app.clone()),
        Command::PurgeApp { app } => Action::PurgeApp(app.clone()),
        Command::StartInstance(spec) => {
            let action = InstanceAction::Start {
                flow: spec.flow.clone(),
                version,
                on: spec.on.describe(spec.topic.as_deref()),
                selector: spec.selector.clone(),
                arg_names: spec.args.keys().cloned().collect(),
            };
            Action::Instance { instance: spec.instance.clone(), app: Some(spec.app.clone()), action }
        }
        Command::SetInstance { instance, desired } => match desired {
            DesiredInstanceState::Running => on_instance(instance, InstanceAction::Resume),
            DesiredInstanceState::Paused => on_instance(instance, InstanceAction::Pause),
            DesiredInstanceState::Stopped => on_instance(instance, InstanceAction::Stop),
        },
        Command::Upgrade { instance: name, to, .. } => {
            let version = flows.instances.get(name).and_then(|instance| flows.apps.resolve_version(instance, *to));
            match to {
                UpgradeTarget::Previous => on_instance(name, InstanceAction::Rollback { version }),
                UpgradeTarget::Newest | UpgradeTarget::Version(_) => on_instance(name, InstanceAction::Upgrade { version }),
            }
        }
        Command::Update(update) if update.restart => on_instance(&update.instance, InstanceAction::Restart),
        Command::Update(update) => {
            let action = InstanceAction::Update {
                version: update.version,
                on: update.on.clone(),
                selector: update.selector.clone(),
                arg_names: update.args.keys().chain(&update.unset_args).cloned().collect(),
            };
            on_instance(&update.instance, action)
        }
        Command::Planned { request, .. } => audit_event(flows, request.as_ref()?, reply)?,
        Command::Promote { instance, .. } => on_instance(instance, InstanceAction::Promote),
        Command::ReleaseInstance(instance) => on_instance(instance, InstanceAction::Release),
        Command::RunNow { instance, node } => {
            on_instance(instance, InstanceAction::Run { worker: node.map(|node| registry.node_name(node)) })
        }
        Command::RestartTask(id) => on_task(id, true)?,
        Command::StopTask(id) => on_task(id, false)?,

        Command::CreateCredential { verifier, .. } => Action::CreateCredential(verifier.credential.clone()),
        Command::AddSecret { verifier } => Action::RotateCredential(verifier.credential.clone()),
        Command::RetireSecret { credential, .. } => Action::RetireCredential(credential.clone()),
        Command::RevokeCredential { credential } => Action::RevokeCredential(credential.clone()),
        Command::Secret(SecretCommand::Put { secret, .. }) => Action::PutSecret { secret: secret.clone(), revokes: false },
        Command::Secret(SecretCommand::Revoke { secret, .. }) => Action::PutSecret { secret: secret.clone(), revokes: true },
        Command::Secret(SecretCommand::Remove(secret)) => Action::RemoveSecret(secret.clone()),
        Command::Secret(SecretCommand::UseKey { key, replaces }) => {
            if flows.secrets().key() != *replaces {
                return None;
            }
            Action::CreateSecretKey(*key)
        }
        Command::KeyRotation(KeyRotationCommand::Start { key, .. }) => Action::RotateSecretKey(*key),
        Command::KeyRotation(KeyRotationCommand::Reseal(_)) => return None,
        Command::Webhook(WebhookCommand::Add(webhook)) => {
            Action::AddWebhook { name: webhook.name.clone(), kinds: webhook.kinds.clone() }
        }
        Command::Webhook(WebhookCommand::Remove(name)) => Action::RemoveWebhook(name.clone()),
        Command::CreateToken(token) => Action::CreateToken {
            name: token.name.clone(),
            scope: if token.join.is_some() { Scope::Join } else { token.scope },
            selector: token.selector.clone(),
            login: token.login.as_ref().map(|login| (login.provider.clone(), login.subject.clone())),
            hold: token.join.as_ref().is_some_and(|grant| grant.hold),
            replaces: token.join.as_ref().and_then(|grant| grant.replaces).map(|old| registry.node_name(old)),
        },
        Command::RevokeToken { name } => Action::RevokeToken { name: name.clone(), cascade: None },
        Command::RevokeTokenTree { name } => {
            Action::RevokeToken { name: name.clone(), cascade: Some(flows.auth.tokens_created_by(name)) }
        }
        Command::Join { token, name, verifier, .. } => {
            Action::Join { token: token.clone(), credential: verifier.credential.clone(), worker: name.clone() }
        }

        Command::Topic(TopicCommand::Create { topic, partitions, keep }) => {
            Action::CreateTopic { topic: topic.clone(), partitions: *partitions, keep: *keep }
        }
        Command::Topic(TopicCommand::SetRetention { topic, keep }) => Action::SetRetention { topic: topic.clone(), keep: *keep },
        Command::Topic(TopicCommand::Delete { topic }) => Action::DeleteTopic(topic.clone()),
        Command::Topic(TopicCommand::AssignGroup { topic, group, app }) => {
            Action::AssignGroup { topic: topic.clone(), group: group.clone(), app: app.clone() }
        }
        Command::Topic(TopicCommand::DeleteGroup { topic, group }) => {
            Action::DeleteGroup { topic: topic.clone(), group: group.clone() }
        }

        Command::DismissIncidents(incidents) => {
            let problem = serde_json::to_value(incidents.first()?.0.kind).ok()?.as_str()?.to_owned();
            let mut names = BTreeSet::from_iter(incidents.iter().map(|(key, _)| &key.name));
            let workers = Vec::from_iter(BTreeSet::from_iter(incidents.iter().filter_map(|(key, _)| key.worker)));
            // The tokens of these workers' sites see the event, so it names only what all of the workers share.
            let name = if names.len() == 1 { names.pop_first().cloned() } else { None };
            Action::Dismiss { problem, name, workers: (!workers.is_empty()).then(|| registry.node_list(&workers)) }
        }
        Command::DismissVacancies(keys) => {
            let workers = Vec::from_iter(BTreeSet::from_iter(keys.iter().map(|(worker, _)| *worker)));
            Action::Dismiss { problem: "task_missing".to_owned(), name: None, workers: Some(registry.node_list(&workers)) }
        }

        Command::Queue(QueueCommand::Cancel { id, force }) => Action::CancelQueueEntry { id: *id, force: *force },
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
        | Command::Topic(TopicCommand::Expire { .. } | TopicCommand::Trim(_) | TopicCommand::Seal)
        | Command::SetDefaultQuotas(_)
        | Command::HoldDeletions { .. }
        | Command::ReleaseDeletions
        | Command::Outbox(_)
        | Command::Response(_)
        | Command::Audited { .. }
        | Command::RecordEvent { .. } => return None,
    })
}
