//! The replicated state machine: commands, apply, reads, ring, placement, snapshot.
//!
//! Every control node applies the same commands in the same order and must come to the same [`State`], so nothing here
//! does input or output, reads a clock, draws a random number or depends on the order of a hash map. Apply never fails: a
//! refusal is an outcome like any other. Loops outside of this crate read the new state and act.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admission;
mod apps;
mod assign;
mod command;
mod coverage;
mod credentials;
mod data;
mod deadlines;
mod exclusive;
mod instances;
mod kv;
mod level;
mod lookup;
mod machine;
mod memory;
mod own_secrets;
pub mod placement;
mod proposals;
mod read;
mod record;
mod refound;
mod registry;
mod reports;
mod restore;
pub mod ring;
mod rollout;
mod roster;
pub mod selector;
mod shown;
pub mod snapshot;
mod spec;
mod tasks;
mod tokens;
mod wishes;

pub use admission::{Admission, AdmissionCommand, AdmissionStatus, Ticket, TicketKey};
pub use assign::{Assignment, Move};
pub use command::{Command, ControlNode, Holder, Outcome, Proposal, Reply, WorkerNode};
pub use coverage::{Shortages, SkipReason};
pub use credentials::{Credential, MAX_CREDENTIALS, MAX_VALID, StoredSecret, not_its_holder};
pub use data::AppRemoval;
pub use deadlines::Deadlines;
pub use kv::{KV_QUOTA, KvGap, KvRecord, Lease, MAX_TTL_MS, MIN_TTL_MS, check_txn};
pub use level::{LEVEL, TooOld};
pub use machine::State;
pub use memory::REMEMBERED;
pub use proposals::{EntryError, decode_proposals, pack_proposals};
pub use record::{App, AppVersion, CloneAlarm, Closing, Cluster, Instance, Node, Via, Wanted};
pub use refound::Counts;
pub use registry::{SHORT_ID_RESERVED, WORKERS_PER_CREDENTIAL};
pub use restore::LostHistory;
pub use ring::Ring;
pub use rollout::{Rollout, RolloutState, VersionWarning, WaveResult};
pub use roster::{Change, LeaveReason, NodeView, Roster};
pub use selector::Selector;
pub use shown::TaskView;
pub use spec::{Batch, InstanceSpec, MAX_PARTITIONS, On, Target, UpgradeOptions, WhenLost};
pub use tasks::Task;
pub use tokens::{JoinGrant, MAX_TOKENS, Scope, Token};
pub use wishes::MAX_NODES;
