//! The event history: the records of the built-in topic `events`.
//!
//! ```text
//! body      what an event records, as types, and their wording
//! actions   derives the audit events of operators' commands
//! writes    the same for writes to keys, leases and records, which can be very frequent
//! changes   derives the events of nodes and rollouts
//! tasks     derives the events of tasks, with `runs`, `services` and `delivery`
//! stored    the value of a record, and its JSON
//! replay    the records and the wording of older feature levels
//! record    appends an event, and trims a full partition
//! nodes     matches events against selectors
//! redact    hides command lines from all readers but admins
//! read      all partitions, merged by id
//! ```
//!
//! Apply writes these records, so the types and the partition sizes can only change with a new feature level.

pub(crate) mod actions;
pub(crate) mod body;
pub(crate) mod changes;
mod delivery;
mod nodes;
pub(crate) mod read;
mod record;
mod redact;
mod replacements;
mod replay;
mod runs;
mod services;
pub(crate) mod stored;
mod tasks;
pub(crate) mod writes;
