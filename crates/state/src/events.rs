//! The event history: JSON records in the built-in topic `events`.
//!
//! ```text
//! actions   audit events of operators' commands
//! writes    audit events of writes to keys, leases and records, which can be very frequent
//! changes   events of nodes and rollouts
//! tasks     events of tasks
//! services  events of the services of a Compose project
//! delivery  events of blocked tasks and dropped events
//! record    appends an event, and trims a full partition
//! nodes     matches events against selectors
//! redact    hides command lines from all readers but admins
//! read      all partitions, merged by id
//! ```
//!
//! Apply writes these records, so their wording and the partition sizes can only change with a new feature level.

pub(crate) mod actions;
pub(crate) mod changes;
mod delivery;
mod nodes;
pub(crate) mod read;
mod record;
mod redact;
mod replacements;
mod runs;
mod services;
mod tasks;
pub(crate) mod writes;
