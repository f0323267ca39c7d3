//! The event history: JSON records in the built-in topic `events`.
//!
//! ```text
//! actions   audit events of operators' commands
//! writes    audit events of writes to keys, leases and records, which can be very frequent
//! changes   events of nodes and rollouts
//! tasks     events of tasks
//! read      all partitions, merged by id
//! ```
//!
//! Apply writes these records, so their wording and the partition sizes can only change with a new feature level.

pub(crate) mod actions;
pub(crate) mod changes;
pub(crate) mod read;
mod runs;
mod tasks;
pub(crate) mod writes;

use crate::event::{Category, NewEvent, format_time};
use crate::topics::Topics;
use serde_json::json;

impl Topics {
    /// Assigns the next id to an event, and appends it to its category's partition of the `events` topic.
    pub(crate) fn record_event(&mut self, who: &str, time_ms: u64, event: &NewEvent) {
        const MIB: u64 = 1024 * 1024;
        let NewEvent { category, kind, text, details } = event;
        let (partition, max_bytes) = match category {
            Category::Audit => (0, 32 * MIB),
            Category::Cluster => (1, MIB),
            Category::Nodes => (2, 8 * MIB),
            Category::Tasks => (3, 8 * MIB),
            Category::Custom => (4, 4 * MIB),
            Category::Data => (5, 8 * MIB),
            Category::Summary => (6, 2 * MIB),
        };
        self.create_events_topic(7);
        let id = self.last_event_id() + 1;
        let time = format_time(time_ms);
        let mut record = json!({"id": id, "time": time, "kind": kind, "who": who, "text": text}).to_string();
        record.insert_str(record.len() - 1, details);
        self.append_event(partition, time_ms, Some(kind), record.as_bytes(), max_bytes);
    }
}
