//! The replicated state machine: commands, apply, reads, ring, placement, snapshot.
//!
//! Every control node applies the same commands in the same order and must reach the same [`State`]. Nothing here
//! performs IO, reads a clock, uses randomness or depends on the order of a hash map. Apply never fails: a rejection is
//! an outcome like any other. Loops outside this crate read the new state and act on it.
//!
//! An old log must replay to the same bytes, so the text of data notes and incidents changes only with a feature level.
//! Events are stored as types, and worded when they are read. Rejection messages can be reworded too, because their text
//! affects no decision and no eviction from the `dedup` cache. So can rollout failure reasons, which the leader composes
//! and the log carries.
//!
//! Each module owns its records and rules. `kv` and `topics` are independent. The others are layers: [`State`] contains
//! [`Flows`], which contains [`Auth`], which contains [`Nodes`]. A rule cannot reach a higher layer, and a caller
//! names the layer that it reads. [`Rollouts`], [`placement::Placer`] and [`SecretResolver`] only read the state.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod auth;
mod command;
mod deadlines;
mod dedup;
mod diff;
mod event;
mod events;
mod flows;
pub mod gate;
mod history;
mod incidents;
mod kv;
mod machine;
mod nodes;
mod outboxes;
mod outcome;
pub mod placement;
mod plan;
mod problems;
mod proposals;
pub mod queue;
pub mod reconcile;
mod responses;
mod rollouts;
mod secrets;
mod services;
mod shares;
pub mod snapshot;
mod timers;
mod topics;
mod webhooks;

pub use auth::Auth;
pub use auth::admission::{Admission, AdmissionCommand, AdmissionStatus, Ticket, TicketKey};
pub use auth::credentials::{Credential, Holder, MAX_CREDENTIALS, MAX_VALID_SECRETS, wrong_holder_message};
pub use auth::hold::{Hold, Naming};
pub use auth::logins::{IdToken, Login};
pub use auth::replacements::{ReplacedWorker, Succession};
pub use auth::token_tree::Maker;
pub use auth::tokens::{JoinGrant, MAX_TOKENS, Scope, Token};
pub use command::{Command, Proposal, SpacePriority, Writer};
pub use deadlines::Deadlines;
pub use dedup::DEFAULT_DEDUP_CAPACITY;
pub use event::{AUDIT_DROPPED_KIND, CLUSTER_ACTOR, Category, NewEvent, kind_matches, list_names};
pub use events::read::{EVENT_KINDS, Event, check_kind};
pub use events::stored::event_json;
pub use events::writes::DataWrite;
pub use flows::Flows;
pub use flows::assign::{Assignment, Move};
pub use flows::data::Locations;
pub use flows::delivery::LossHistory;
pub use flows::image_pins::{ImageDecision, PinImage};
pub use flows::numbered_specs::Specification;
pub use flows::options::{
    Batch, Canary, Distribution, Failover, InstanceSpec, MAX_PARTITIONS, PlacementSpec, RolloutOptions,
    RolloutOverrides, StartFlags, UpgradeOptions, UpgradeTarget, WhenLost, WindowChange,
};
pub use flows::overdue::OverdueRun;
pub use flows::record::{App, AppVersion, DesiredInstanceState, Instance};
pub use flows::replay::WaveResult;
pub use flows::rollout::{Freeze, Rollout, RolloutPlan, RolloutState, Update, VersionWarning};
pub use flows::secrets::{ExposedSecret, OutdatedSecret, SecretResolver, SecretRollout, SecretRolloutKind};
pub use flows::tables::{Apps, Instances, Tasks};
pub use flows::tasks::Task;
pub use flows::vacancies::VacancyKey;
pub use flows::view::TaskView;
pub use history::{History, HistoryItem};
pub use incidents::{INCIDENT_LIFETIME_MS, Incident, IncidentKey, IncidentKind, Incidents, MAX_INCIDENTS_PER_COMMAND};
pub use kv::{DEFAULT_KV_QUOTA_BYTES, KvGap, KvRecord, Lease, MAX_TTL_MS, MIN_TTL_MS, check_txn};
pub use longshore_wire::level::CURRENT as LEVEL;
pub use machine::{Counts, MAX_DOWNTIME_MS, State};
pub use nodes::cluster::{AppRemoval, Cluster, LostHistory};
pub use nodes::level::BinaryTooOldError;
pub use nodes::record::{CloneAlarm, Closing, ConnectionInfo, ControlNode, Node, StoredSecret, WorkerNode};
pub use nodes::registry::{DEFAULT_WORKERS_PER_CREDENTIAL, SHORT_ID_RESERVATION_ENTRIES, check_worker_addresses};
pub use nodes::ring::Ring;
pub use nodes::roster::{Change, LeaveReason, NodeView, Roster};
pub use nodes::selector::Selector;
pub use nodes::settings::MAX_NODES_PER_COMMAND;
pub use nodes::{Nodes, ring, selector};
pub use outboxes::{OutboxCommand, Outboxes};
pub use outcome::{Outcome, Reply};
pub use placement::coverage::{Shortages, SkipReason};
pub use plan::{Danger, InstancePlan, SecretPlan};
pub use problems::{
    CaseFacts, CaseId, Headline, MAX_CASES_PER_COMMAND, OpenCase, OpenProblems, ProblemCommand, ProblemId,
};
pub use proposals::{EntryError, decode_proposals, pack_proposals};
pub use responses::{ResponseCommand, StoredResponse};
pub use rollouts::{ChangeKind, Rollouts, Stage, resolve_options, unmatched_selectors};
pub use secrets::reseal::{KeyRotationCommand, SealedItem};
pub use secrets::{Sealed, SecretCommand, SecretName, SecretVersion, Secrets};
pub use services::{MAX_SITE_WORKERS, NotReady, Outlook, ServiceIndex, ServiceProvider, ServiceRequest, ServiceUser};
pub use topics::{
    DEFAULT_TOPIC_QUOTA_BYTES, NoFiles, RecordRef, Segment, SegmentFiles, SegmentId, Topic, TopicCommand, Topics, Trim,
    Unreadable, check_checkpoint, check_commit, partition_of,
};
pub use webhooks::{HEARTBEAT_KIND, StoredTarget, Webhook, WebhookCommand, WebhookProgress, WebhookTarget, Webhooks};
