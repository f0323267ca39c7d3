//! The request ids of a queue's latest appends, so that an app can retry one whose response it has missed.

use longshore_wire::RequestId;
use longshore_wire::topic::NewRecord;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

const MAX_IDS: usize = 10_000;

#[derive(Default)]
pub(super) struct RecentIds {
    checksums: HashMap<RequestId, u64>,
    /// Oldest first.
    ids: VecDeque<RequestId>,
}

impl RecentIds {
    /// Whether `id` was used for the same records; `None` if it is new.
    pub(super) fn matches(&self, id: RequestId, records: &[NewRecord]) -> Option<bool> {
        self.checksums.get(&id).map(|known| *known == checksum(records))
    }

    pub(super) fn insert(&mut self, id: RequestId, records: &[NewRecord]) {
        self.push(id, checksum(records));
    }

    pub(super) fn extend(&mut self, newer: Self) {
        for id in newer.ids {
            self.push(id, newer.checksums[&id]);
        }
    }

    fn push(&mut self, id: RequestId, checksum: u64) {
        if self.checksums.insert(id, checksum).is_none() {
            self.ids.push_back(id);
        }
        if self.ids.len() > MAX_IDS
            && let Some(oldest) = self.ids.pop_front()
        {
            self.checksums.remove(&oldest);
        }
    }
}

fn checksum(records: &[NewRecord]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for NewRecord { key, value, partition } in records {
        (key, value, partition).hash(&mut hasher);
    }
    hasher.finish()
}
