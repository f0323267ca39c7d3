//! The event history: JSON records in the built-in topic `events`.
//!
//! ```text
//! actions   what an operator's command did
//! writes    the same for keys, leases and records, which may come by the thousand
//! changes   what happened to nodes and rollouts
//! tasks     what happened to tasks
//! read      all partitions, merged by id
//! ```
//!
//! Apply writes the records, so their wording and the sizes of the partitions are part of the feature level.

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
    pub(crate) fn record(&mut self, who: &str, time_ms: u64, event: &NewEvent) {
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
        self.create_events(7);
        let (id, time) = (self.last_event_id() + 1, format_time(time_ms));
        let mut record = json!({"id": id, "time": time, "kind": kind, "who": who, "text": text}).to_string();
        record.insert_str(record.len() - 1, details);
        self.append_event(partition, time_ms, Some(kind), record.as_bytes(), max_bytes);
    }
}
