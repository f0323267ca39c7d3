//! The default quotas of keys and topics, which fit the memory and the disk of the smallest voter.

use crate::command::Command;
use crate::kv::DEFAULT_KV_QUOTA_BYTES;
use crate::machine::State;
use crate::nodes::cluster::DefaultQuotas;
use crate::outcome::{Outcome, Reply};
use crate::topics::DEFAULT_TOPIC_QUOTA_BYTES;
use std::sync::Arc;

/// A default quota that shrinks leaves at least this room, even if the stored data already exceeds what fits.
const MIN_ROOM_BYTES: u64 = 32 << 20;

impl State {
    /// The command that fits the default quotas to a voter that has `memory` bytes for keys, and `free_disk` bytes on
    /// its disk. Topics get half of the disk space that nothing else uses. `None` if neither would change by a tenth.
    pub fn default_quotas_update(&self, memory: u64, free_disk: u64) -> Option<Command> {
        let old = self.cluster()?.default_quotas;
        let old = old.unwrap_or(DefaultQuotas { keys: DEFAULT_KV_QUOTA_BYTES, topics: DEFAULT_TOPIC_QUOTA_BYTES });
        let (keys, topics) = (self.kv_usage().0, self.topics.usage().0);
        let fit = |wanted: u64, used: u64, old: u64| wanted.max(old.min(used + MIN_ROOM_BYTES));
        let new = DefaultQuotas {
            keys: fit(memory.min(DEFAULT_KV_QUOTA_BYTES), keys, old.keys),
            topics: fit(free_disk.saturating_add(topics) / 2, topics, old.topics),
        };
        let has_changed = |old: u64, new: u64| old.abs_diff(new) > old / 10;
        (has_changed(old.keys, new.keys) || has_changed(old.topics, new.topics))
            .then_some(Command::SetDefaultQuotas(Some(new)))
    }

    pub(super) fn set_default_quotas(&mut self, quotas: Option<DefaultQuotas>) -> Outcome {
        if let Some(cluster) = &mut self.nodes_mut().cluster {
            Arc::make_mut(cluster).default_quotas = quotas;
        }
        self.update_quotas();
        Ok(Reply::Done)
    }

    /// Passes the quotas of the cluster record to the stores.
    pub(crate) fn update_quotas(&mut self) {
        let (keys, defaults) =
            self.cluster().map_or((None, None), |cluster| (cluster.kv_quota, cluster.default_quotas));
        self.kv.set_quota(keys.or(defaults.map(|defaults| defaults.keys)));
        self.topics.default_quota = defaults.map(|defaults| defaults.topics);
    }
}
