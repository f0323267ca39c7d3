//! Converts the state to and from snapshot records. Indexes and totals are not stored, but recomputed.

use crate::auth::Auth;
use crate::auth::admission::{Admission, TicketKey};
use crate::auth::credentials::Credential;
use crate::auth::logins::IdToken;
use crate::auth::replacements::ReplacedWorker;
use crate::auth::tokens::Token;
use crate::dedup::{CachedReply, Dedup};
use crate::flows::Flows;
use crate::flows::data::{KnownData, KnownDataKey, Location};
use crate::flows::failed_runs::RunKey;
use crate::flows::record::{App, AppVersion, Instance};
use crate::flows::tasks::Task;
use crate::flows::vacancies::{Vacancy, VacancyKey};
use crate::incidents::{Incident, IncidentKey};
use crate::kv::Lease;
use crate::machine::State;
use crate::nodes::Nodes;
use crate::nodes::cluster::Cluster;
use crate::nodes::record::Node;
use crate::nodes::ring::{Ring, SlotState};
use crate::outboxes::WorkerOutbox;
use crate::problems::{CaseId, OpenCase};
use crate::queue::QueueRecord;
use crate::responses::ResponseRecord;
use crate::secrets::SecretVersion;
use crate::topics::TopicRecord;
use crate::webhooks::Webhook;
use longshore_wire::kv::KvEntry;
use longshore_wire::{NodeId, RequestId, ShortId, StatusMessage, level};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// One record of a snapshot. Variant and field names are part of the format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "only one record exists at a time")]
pub(super) enum Record<'a> {
    /// The first record, with the counters and the cluster record.
    Head {
        /// The index of the last applied log entry.
        applied: u64,
        /// The last number that was issued as a revision or lease id.
        #[serde(rename = "stamp")]
        last_revision: u64,
        /// The revision of the key-value store.
        kv_revision: u64,
        cluster: Option<Cow<'a, Cluster>>,
        /// The minimum number of cached outcomes.
        #[serde(rename = "remembered")]
        dedup_capacity: u32,
        /// The log index of the newest evicted outcome.
        #[serde(rename = "forgotten")]
        evicted_index: u64,
    },
    /// The hash ring: the control nodes that share it, and the owner and epoch of each slot.
    Ring {
        owners: Cow<'a, [NodeId]>,
        slots: Cow<'a, [SlotState]>,
    },
    Credential(Cow<'a, Credential>),
    Token(Cow<'a, Token>),
    RevokedIdToken(IdToken),
    Webhook(Cow<'a, Webhook>),
    /// The id of a key that seals secrets. The last such record is the current key.
    SecretKey(u64),
    Secret(Cow<'a, SecretVersion>),
    /// The key for admission tickets, with which a restored cluster recognizes workers' secrets.
    TicketKey(TicketKey),
    Admission(Cow<'a, Admission>),
    ReplacedWorker(Cow<'a, ReplacedWorker>),
    Node(Cow<'a, Node>),
    /// The short id of a removed node, and the log index until which it is reserved.
    Reserved {
        short_id: ShortId,
        until: u64,
    },
    /// Leases come before the keys that are attached to them.
    Lease(Lease),
    Kv(KvEntry),
    /// A topic's metadata, a chunk of its records, or the topic quota.
    Topics(TopicRecord),
    Outbox(NodeId, Cow<'a, WorkerOutbox>),
    /// A stored response to an API write with a request id, or the eviction index of those responses.
    Responses(ResponseRecord),
    /// One version of an app. A manifest lists every file, so all versions together might not fit into one record.
    AppVersion(Cow<'a, AppVersion>),
    Instance(Cow<'a, Instance>),
    Task(Cow<'a, Task>),
    /// The record of which worker stores an instance's data.
    DataLocation(Cow<'a, Location>),
    KnownData(KnownDataKey, KnownData),
    /// A queued request, one of its targets, or a stored setting.
    Queue(QueueRecord),
    Incident(IncidentKey, Incident),
    /// One case of an announced problem.
    Problem(CaseId, OpenCase),
    Vacancy(VacancyKey, Vacancy),
    FailedRun(RunKey, StatusMessage),
    /// A group of cached outcomes. Groups are stored oldest first.
    Outcomes {
        outcomes: Cow<'a, [(RequestId, CachedReply)]>,
        /// The log index of the group's newest outcome; `None` for the newest group, which is not full.
        last: Option<u64>,
    },
    /// The trailer, with the number of records before it.
    End {
        records: u64,
    },
}

impl Record<'_> {
    /// The lowest feature level at which a snapshot may hold this record.
    const fn level(&self) -> u32 {
        match self {
            Self::Vacancy(..) | Self::FailedRun(..) => level::SITE_PROBLEMS,
            Self::Head { .. }
            | Self::Ring { .. }
            | Self::Credential(_)
            | Self::Token(_)
            | Self::Node(_)
            | Self::Reserved { .. }
            | Self::Lease(_)
            | Self::Kv(_)
            | Self::AppVersion(_)
            | Self::Instance(_)
            | Self::Task(_)
            | Self::Outcomes { .. }
            | Self::End { .. } => level::FIRST,
            Self::Topics(_) | Self::Webhook(_) | Self::Responses(_) => level::TOPICS,
            Self::SecretKey(_) | Self::Secret(_) => level::TASK_CONFIG,
            Self::ReplacedWorker(_) => level::SAFE_CHANGES,
            Self::Outbox(..) => level::SAFE_CHANGES,
            Self::Queue(QueueRecord::Setting(..)) => level::STORED_SETTINGS,
            Self::RevokedIdToken(_) => level::REVOCATIONS,
            Self::Queue(_) => level::SAFE_CHANGES,
            Self::Incident(..) | Self::KnownData(..) => level::INCIDENTS,
            Self::Problem(..) => level::PROBLEMS,
            Self::DataLocation(_) => level::DURABLE_WORKERS,
            Self::TicketKey(_) | Self::Admission(_) => level::DURABLE_WORKERS,
        }
    }
}

/// Passes every record of the state except the trailer to `push`, in a fixed order.
pub(super) fn for_each<'a>(state: &'a State, mut push: impl FnMut(Record<'a>) -> io::Result<()>) -> io::Result<()> {
    list_fields(state);
    let mut push = |record: Record<'a>| {
        debug_assert!(record.level() <= state.level(), "the record needs a higher feature level than the cluster has");
        push(record)
    };
    push(Record::Head {
        applied: state.nodes().applied,
        last_revision: state.nodes().last_revision,
        kv_revision: state.kv.revision(),
        cluster: state.cluster().map(Cow::Borrowed),
        dedup_capacity: state.dedup.capacity(),
        evicted_index: state.dedup.evicted_index(),
    })?;
    push(Record::Ring {
        owners: Cow::Borrowed(state.nodes().ring.owners()),
        slots: Cow::Borrowed(state.nodes().ring.slots()),
    })?;
    let credentials = state.auth().credentials().map(|credential| Record::Credential(Cow::Borrowed(credential)));
    let tokens = state.auth().tokens().map(|token| Record::Token(Cow::Borrowed(token)));
    let nodes = state.nodes().iter().map(|node| Record::Node(Cow::Borrowed(node)));
    let reserved =
        state.nodes().reserved_short_ids.iter().map(|(id, until)| Record::Reserved { short_id: *id, until: *until });
    let versions = state.flows.apps.iter().flat_map(|app| app.versions.values());
    let apps = versions.map(|version| Record::AppVersion(Cow::Borrowed(version)));
    let instances = state.flows.instances.iter().map(|instance| Record::Instance(Cow::Borrowed(instance)));
    let tasks = state.flows.tasks.iter().map(|task| Record::Task(Cow::Borrowed(task)));
    let full = state.dedup.full_groups().map(|(outcomes, last)| (Cow::Borrowed(outcomes), Some(last)));
    let groups = full.chain([(Cow::Owned(state.dedup.newest_group()), None)]);
    let outcomes = groups.map(|(outcomes, last)| Record::Outcomes { outcomes, last });
    let leases = state.leases().map(|(lease, _)| Record::Lease(lease));
    let kv = leases.chain(state.kv.iter().map(Record::Kv));
    let mut all = credentials
        .chain(tokens)
        .chain(state.auth().revoked_id_tokens.iter().copied().map(Record::RevokedIdToken))
        .chain(state.webhooks.iter().map(|webhook| Record::Webhook(Cow::Borrowed(webhook))))
        .chain(state.flows.secrets.keys().iter().copied().map(Record::SecretKey))
        .chain(state.flows.secrets.versions().map(|version| Record::Secret(Cow::Borrowed(version))))
        .chain(state.auth().ticket_key.map(Record::TicketKey))
        .chain(state.auth().admissions.values().map(|admission| Record::Admission(Cow::Borrowed(admission))))
        .chain(state.auth().replaced_workers.values().map(|replaced| Record::ReplacedWorker(Cow::Borrowed(replaced))))
        .chain(nodes)
        .chain(reserved)
        .chain(apps)
        .chain(instances)
        .chain(tasks)
        .chain(state.flows.locations.all.values().map(|location| Record::DataLocation(Cow::Borrowed(location))))
        .chain(state.flows.locations.known.iter().map(|(key, known)| Record::KnownData(key.clone(), known.clone())))
        .chain(state.flows.vacancies.by_worker.iter().map(|(key, it)| Record::Vacancy(key.clone(), it.clone())))
        .chain(state.flows.failed_runs.by_place.iter().map(|(key, it)| Record::FailedRun(key.clone(), it.clone())))
        .chain(state.outboxes.by_node.iter().map(|(node, outbox)| Record::Outbox(*node, Cow::Borrowed(outbox))))
        .chain(state.queue.snapshot().map(Record::Queue))
        .chain(state.incidents.iter().map(|(key, incident)| Record::Incident(key.clone(), incident.clone())))
        .chain(state.problems.iter().map(|(id, case)| Record::Problem(id.clone(), case.clone())))
        .chain(outcomes)
        .chain(state.responses.snapshot().map(Record::Responses))
        .chain(kv)
        .chain(state.topics.snapshot().map(Record::Topics));
    all.try_for_each(push)
}

/// Lists every field, so that a new one does not compile until [`for_each`] writes it, or it is marked as derived.
const fn list_fields(state: &State) {
    let State {
        flows: below,
        kv: _,
        topics: _,
        outboxes: _,
        webhooks: _,
        queue: _,
        incidents: _,
        problems: _,
        responses: _,
        dedup: _,
    } = state;
    let Flows { auth: below, apps: _, instances: _, tasks: _, locations: _, secrets: _, vacancies: _, failed_runs: _ } =
        below;
    let Auth {
        nodes: below,
        credentials: _,
        tokens: _,
        token_digests: _index,
        revoked_id_tokens: _,
        ticket_key: _,
        admissions: _,
        replaced_workers: _,
    } = below;
    let Nodes {
        applied: _,
        last_revision: _,
        cluster: _,
        by_id: _,
        reserved_short_ids: _,
        ring: _,
        // Derived when the snapshot is read.
        short_ids: _,
        controls: _,
        names: _,
        shared_names: _,
    } = below;
}

/// Applies one record to the state.
pub(super) fn restore(state: &mut State, record: Record<'_>) {
    match record {
        Record::Head { applied, last_revision, kv_revision, cluster, dedup_capacity, evicted_index } => {
            state.dedup = Arc::new(Dedup::restore(dedup_capacity, evicted_index));
            state.nodes_mut().applied = applied;
            state.nodes_mut().last_revision = last_revision;
            state.kv.restore_revision(kv_revision);
            state.nodes_mut().cluster = cluster.map(|cluster| Arc::new(cluster.into_owned()));
            state.update_quotas();
        }
        Record::Ring { owners, slots } => {
            state.nodes_mut().ring = Ring::restore(owners.into_owned(), slots.into_owned())
        }
        Record::Credential(credential) => {
            state.auth_mut().credentials.insert(credential.name.clone(), Arc::new(credential.into_owned()));
        }
        Record::Token(token) => {
            state.auth_mut().insert_token(token.into_owned());
        }
        Record::RevokedIdToken(id_token) => drop(state.auth_mut().revoked_id_tokens.insert(id_token)),
        Record::Webhook(webhook) => state.webhooks.insert(webhook.into_owned()),
        Record::SecretKey(id) => state.flows.secrets.keys.push(id),
        // The insert cannot fail, because the selector was validated when the secret was put.
        Record::Secret(version) => drop(state.flows.secrets.insert(version.into_owned())),
        Record::TicketKey(key) => state.auth_mut().ticket_key = Some(key),
        Record::Admission(admission) => {
            state.auth_mut().admissions.insert(admission.node, Arc::new(admission.into_owned()));
        }
        Record::ReplacedWorker(replaced) => {
            state.auth_mut().replaced_workers.insert(replaced.node, Arc::new(replaced.into_owned()));
        }
        Record::Node(node) => state.nodes_mut().insert_node(node.into_owned()),
        Record::Reserved { short_id, until } => {
            state.nodes_mut().reserved_short_ids.insert(short_id, until);
        }
        Record::Lease(lease) => state.kv.restore_lease(lease),
        Record::Outbox(node, outbox) => drop(state.outboxes.by_node.insert(node, Arc::new(outbox.into_owned()))),
        Record::Topics(record) => state.topics.restore(record),
        Record::Responses(record) => state.responses.restore(record),
        Record::Queue(record) => state.queue.restore(record),
        Record::Incident(key, incident) => drop(state.incidents.by_key.insert(key, incident)),
        Record::Problem(id, case) => drop(state.problems.cases.insert(id, case)),
        Record::Kv(entry) => state.kv.restore(entry),
        Record::AppVersion(version) => {
            let name = version.manifest.name.clone();
            let mut app = state
                .flows
                .apps
                .by_name
                .remove(&name)
                .unwrap_or_else(|| Arc::new(App { name: name.clone(), versions: BTreeMap::new() }));
            Arc::make_mut(&mut app).versions.insert(version.version, version.into_owned());
            state.flows.apps.by_name.insert(name, app);
        }
        Record::Instance(instance) => {
            state.flows.instances.insert(instance.into_owned());
        }
        Record::DataLocation(location) => state.flows.locations.insert(location.into_owned()),
        Record::KnownData(key, known) => drop(state.flows.locations.known.insert(key, known)),
        Record::Vacancy(key, vacancy) => drop(state.flows.vacancies.by_worker.insert(key, vacancy)),
        Record::FailedRun(key, failure) => drop(state.flows.failed_runs.by_place.insert(key, failure)),
        Record::Task(task) => state.flows.tasks.insert(task.into_owned()),
        Record::Outcomes { outcomes, last } => {
            Arc::make_mut(&mut state.dedup).restore_group(outcomes.into_owned(), last);
        }
        // The trailer holds no state, and the reader has already checked its count.
        Record::End { .. } => {}
    }
}

/// Computes the derived fields, after all records have been restored.
pub(super) fn finish(state: &mut State) {
    let slots: Vec<_> = state.nodes().workers().map(Node::slot).collect();
    for slot in slots {
        state.nodes_mut().ring.count_worker(slot);
    }
}
