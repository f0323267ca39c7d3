//! The audit events of commands.
//!
//! An event only names objects. It never contains a value, a verifier, an argument's value or a webhook's URL.

use crate::auth::tokens::Scope;
use crate::event::{Category, NewEvent, NodeList, NodeRef, list_names};
use crate::secrets::SecretName;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::topic::Retention;
use longshore_wire::version::describe_source;
use longshore_wire::{Digest, Labels, RequestId, TaskId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    Write {
        kind: WriteKind,
        objects: Vec<String>,
    },
    /// A setting of the cluster has changed. Without a value, it is back at its default.
    Configure {
        setting: String,
        value: Option<u64>,
    },
    SetStrict(bool),
    PinLevel,
    UnpinLevel,

    RemoveNode(NodeRef),
    SetDesiredState {
        desired: DesiredNodeState,
        nodes: NodeList,
    },
    AcceptEmptyData(NodeList),
    SetLabels {
        set: Labels,
        removed: Vec<String>,
        nodes: NodeList,
    },
    Admit(NodeRef),
    AdmitAs {
        node: NodeRef,
        is_replacement: bool,
    },
    RemoveAdmission(NodeRef),
    ReplaceTicketKey,

    InstallApp {
        app: String,
        version: u32,
        digest: Digest,
        commit: Option<String>,
        dirty: bool,
        note: Option<String>,
    },
    RemoveApp(String),
    PurgeApp(String),
    Instance {
        instance: String,
        app: Option<String>,
        action: InstanceAction,
    },
    Task {
        task: TaskId,
        instance: String,
        app: String,
        node: NodeRef,
        is_restart: bool,
    },

    CreateCredential(String),
    RotateCredential(String),
    RetireCredential(String),
    RevokeCredential(String),
    PutSecret {
        secret: SecretName,
        revokes: bool,
    },
    RemoveSecret(SecretName),
    CreateSecretKey(u64),
    RotateSecretKey(u64),
    AddWebhook {
        name: String,
        kinds: Vec<String>,
    },
    RemoveWebhook(String),
    CreateToken {
        name: String,
        scope: Scope,
        selector: Option<String>,
        /// The provider and the subject of a login.
        login: Option<(String, String)>,
        hold: bool,
        replaces: Option<String>,
    },
    /// `cascade` lists the tokens that this one has created, if they were revoked with it.
    RevokeToken {
        name: String,
        cascade: Option<Vec<String>>,
    },
    Join {
        token: String,
        credential: String,
        worker: String,
    },

    CreateTopic {
        topic: String,
        partitions: Option<u32>,
        keep: Option<Retention>,
    },
    SetRetention {
        topic: String,
        keep: Retention,
    },
    DeleteTopic(String),
    AssignGroup {
        topic: String,
        group: String,
        app: String,
    },
    DeleteGroup {
        topic: String,
        group: String,
    },

    Dismiss {
        problem: String,
        name: Option<String>,
        workers: Option<NodeList>,
    },
    CancelQueueEntry {
        id: RequestId,
        force: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum InstanceAction {
    Start { flow: String, version: u32, on: String, selector: String, arg_names: Vec<String> },
    Resume,
    Pause,
    Stop,
    Upgrade { version: Option<u32> },
    Rollback { version: Option<u32> },
    Update { version: Option<u32>, on: Option<String>, selector: Option<String>, arg_names: Vec<String> },
    Promote,
    Release,
    Run { worker: Option<String> },
    Restart,
}

/// A write of keys, leases or records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WriteKind {
    Put,
    Delete,
    Txn,
    GrantLease,
    RevokeLease,
    Append,
    Commit,
}

impl Action {
    #[allow(clippy::too_many_lines, reason = "one arm for each action")]
    pub(super) fn describe(&self) -> NewEvent {
        let event = |kind, text: &str| NewEvent::action(kind, text.to_owned());
        let node_event = |kind, verb, node: &NodeRef| event(kind, &format!("{verb} {}", node.name)).about(node);
        match self {
            Self::Write { kind, objects } => kind.describe(objects),
            Self::Configure { setting, value } => {
                let text = match value {
                    Some(value) => format!("set {setting} to {value}"),
                    None => format!("reset {setting} to its default"),
                };
                event("cluster.configured", &text).with("setting", setting).with("value", value)
            }
            Self::SetStrict(strict) => {
                let text = format!("turned strict mode {}", if *strict { "on" } else { "off" });
                event("cluster.configured", &text).with("setting", "strict").with("value", strict)
            }
            Self::PinLevel => event("cluster.level_held", "pinned the feature level"),
            Self::UnpinLevel => event("cluster.level_released", "unpinned the feature level"),

            Self::RemoveNode(node) => node_event("node.removed", "removed node", node),
            Self::SetDesiredState { desired, nodes } => {
                let kind = match desired {
                    DesiredNodeState::Ready => "node.ready",
                    DesiredNodeState::Standby => "node.standby",
                    DesiredNodeState::Drained => "node.drain",
                };
                event(kind, &format!("requested state {desired}")).about_all(nodes)
            }
            Self::AcceptEmptyData(nodes) => {
                event("data.abandoned", "let tasks start without their earlier data").about_all(nodes)
            }
            Self::SetLabels { set, removed, nodes } => {
                let mut parts = Vec::new();
                if set.items().next().is_some() {
                    parts.push(format!("set labels {set}"));
                }
                if !removed.is_empty() {
                    parts.push(format!("removed labels {}", removed.join(", ")));
                }
                let event = event("node.labelled", &parts.join(" and "));
                event.with("labels", set).with("removed", removed).about_all(nodes)
            }
            Self::Admit(node) => node_event("admission.granted", "admitted node", node),
            Self::AdmitAs { node, is_replacement } => {
                let event = node_event("admission.granted", "admitted a new machine as", node);
                event.with("replaces", is_replacement.then_some(&node.name))
            }
            Self::RemoveAdmission(node) => node_event("admission.removed", "dropped the admission of node", node),
            Self::ReplaceTicketKey => event("admission.rekeyed", "replaced the ticket key"),

            Self::InstallApp { app, version, digest, commit, dirty, note } => {
                let source = describe_source(commit.as_deref(), *dirty, note.as_deref());
                let source = source.map(|text| format!(" ({text})")).unwrap_or_default();
                event("app.deployed", &format!("deployed version {version} of app {app}{source}"))
                    .with("app", app)
                    .with("version", version)
                    .with("sha256", digest)
                    .with("commit", commit)
                    .with("dirty", dirty.then_some(true))
                    .with("note", note)
            }
            Self::RemoveApp(app) => object_event("app.removed", "removed", "app", app),
            Self::PurgeApp(app) => object_event("app.purged", "purged", "app", app),
            Self::Instance { instance, app, action } => action.describe(instance, app.as_deref()),
            Self::Task { task, instance, app, node, is_restart } => {
                let (kind, verb) = if *is_restart {
                    ("task.restart", "requested a restart of")
                } else {
                    ("task.stop", "requested a stop of")
                };
                object_event(kind, verb, "task", task.as_str()).with("instance", instance).with("app", app).about(node)
            }

            Self::CreateCredential(name) => object_event("credential.created", "created", "credential", name),
            Self::RotateCredential(name) => object_event("credential.rotated", "added a secret to", "credential", name),
            Self::RetireCredential(name) => {
                object_event("credential.retired", "retired a secret of", "credential", name)
            }
            Self::RevokeCredential(name) => object_event("credential.revoked", "revoked", "credential", name),
            Self::PutSecret { secret, revokes: false } => secret_event("secret.put", "put", secret),
            Self::PutSecret { secret, revokes: true } => {
                secret_event("secret.put", "revoked and replaced", secret).with("revoked", true)
            }
            Self::RemoveSecret(secret) => secret_event("secret.removed", "removed", secret),
            Self::CreateSecretKey(key) => {
                object_event("secret.key_created", "created secret", "key", &format!("{key:016x}"))
            }
            Self::RotateSecretKey(key) => {
                object_event("secret.key_rotated", "rotated to secret", "key", &format!("{key:016x}"))
            }
            Self::AddWebhook { name, kinds } => {
                object_event("webhook.added", "added", "webhook", name).with("kinds", kinds)
            }
            Self::RemoveWebhook(name) => object_event("webhook.removed", "removed", "webhook", name),
            Self::CreateToken { name, scope, selector, login, hold, replaces } => {
                object_event("token.created", "created", "token", name)
                    .with("scope", scope)
                    .with("where", selector)
                    .with("provider", login.as_ref().map(|(provider, _)| provider))
                    .with("subject", login.as_ref().map(|(_, subject)| subject))
                    .with("hold", hold.then_some(true))
                    .with("replaces", replaces)
            }
            Self::RevokeToken { name, cascade } => {
                let text = match cascade.as_deref() {
                    None | Some([]) => format!("revoked token {name}"),
                    Some(created) => {
                        format!("revoked token {name}, and those that it created: {}", list_names(created))
                    }
                };
                event("token.revoked", &text).with("token", name).with("cascade", cascade.as_ref().map(Vec::len))
            }
            Self::Join { token, credential, worker } => object_event("token.used", "joined with", "token", token)
                .with("credential", credential)
                .on_nodes(std::slice::from_ref(worker)),

            Self::CreateTopic { topic, partitions, keep } => object_event("topic.created", "created", "topic", topic)
                .with("partitions", partitions)
                .with("keep", keep),
            Self::SetRetention { topic, keep } => {
                object_event("topic.updated", "changed the retention of", "topic", topic).with("keep", keep)
            }
            Self::DeleteTopic(topic) => object_event("topic.deleted", "deleted", "topic", topic),
            Self::AssignGroup { topic, group, app } => {
                let verb = format!("gave app {app} the group {group} of");
                object_event("topic.updated", &verb, "topic", topic).with("group", group).with("app", app)
            }
            Self::DeleteGroup { topic, group } => {
                let verb = format!("deleted group {group} of");
                object_event("topic.group_deleted", &verb, "topic", topic).with("group", group)
            }

            Self::Dismiss { problem, name, workers } => {
                let suffix = name.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
                let event = event("status.ack", &format!("dismissed {problem}{suffix}"));
                let event = event.with("problem", problem).with("name", name);
                match workers {
                    Some(workers) => event.about_all(workers),
                    None => event,
                }
            }
            Self::CancelQueueEntry { id, force } => {
                object_event("queue.cancelled", "cancelled queue", "entry", &id.to_string()).with("force", force)
            }
        }
    }
}

impl InstanceAction {
    fn describe(&self, instance: &str, app: Option<&str>) -> NewEvent {
        let event = |kind, verb| object_event(kind, verb, "instance", instance).with("app", app);
        match self {
            Self::Start { flow, version, on, selector, arg_names } => event("flow.started", "started")
                .with("flow", flow)
                .with("version", version)
                .with("on", on)
                .with("where", selector)
                .with("arg_names", arg_names),
            Self::Resume => event("flow.resumed", "resumed"),
            Self::Pause => event("flow.paused", "paused"),
            Self::Stop => event("flow.stopped", "stopped"),
            Self::Upgrade { version } => event("flow.upgrade", "requested an upgrade of").with("version", version),
            Self::Rollback { version } => event("flow.rollback", "requested a rollback of").with("version", version),
            Self::Update { version, on, selector, arg_names } => event("flow.update", "requested an update of")
                .with("version", version)
                .with("on", on)
                .with("where", selector)
                .with("arg_names", arg_names),
            Self::Restart => event("flow.restart", "requested a restart of"),
            Self::Promote => event("flow.promote", "promoted"),
            Self::Release => event("flow.released", "released"),
            Self::Run { worker } => event("flow.run", "requested a run of").with("worker", worker),
        }
    }
}

impl WriteKind {
    /// The kind of the event, the start of its text, and the field that names what was written.
    pub(crate) const fn words(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Put => ("kv.put", "wrote key", "key"),
            Self::Delete => ("kv.delete", "deleted key", "key"),
            Self::Txn => ("kv.txn", "ran a transaction:", "operations"),
            Self::GrantLease => ("lease.granted", "granted lease", "lease"),
            Self::RevokeLease => ("lease.revoked", "revoked lease", "lease"),
            Self::Append => ("topic.append", "appended to topic", "topic"),
            Self::Commit => ("topic.commit", "committed offsets of", "group"),
        }
    }

    fn describe(self, objects: &[String]) -> NewEvent {
        let (kind, verb, field) = self.words();
        let event = NewEvent::new(Category::Data, kind, format!("{verb} {}", list_names(objects)));
        if self == Self::Txn { event.with(field, objects) } else { event.with(field, objects.first()) }
    }
}

/// Builds an event with the text "VERB FIELD NAME", and `name` in the detail `field`.
fn object_event(kind: &str, verb: &str, field: &'static str, name: &str) -> NewEvent {
    NewEvent::action(kind, format!("{verb} {field} {name}")).with(field, name)
}

fn secret_event(kind: &str, verb: &str, secret: &SecretName) -> NewEvent {
    let event = NewEvent::action(kind, format!("{verb} secret {secret}"));
    event.with("app", &secret.app).with("secret", &secret.name).with("where", &secret.selector)
}
