//! The default quotas of keys and topics, which together fit the memory of the smallest voter.

use crate::command::Command;
use crate::kv::DEFAULT_KV_QUOTA_BYTES;
use crate::machine::State;
use crate::nodes::cluster::DefaultQuotas;
use crate::outcome::{Outcome, Reply};
use crate::topics::DEFAULT_TOPIC_QUOTA_BYTES;
use std::sync::Arc;

/// A default quota leaves at least this room, even if the stored data already exceeds the capacity.
const MIN_ROOM_BYTES: u64 = 32 << 20;

impl State {
    /// The command that fits the default quotas to a `capacity` in bytes, unless they were fitted to it before. Keys
    /// and topics each get what they hold now, and half of the rest.
    pub fn default_quotas_update(&self, capacity: u64) -> Option<Command> {
        let (keys, topics) = (self.kv_usage().0, self.topics.usage().0);
        let room = (capacity.saturating_sub(keys + topics) / 2).max(MIN_ROOM_BYTES);
        let fitted = (capacity < DEFAULT_KV_QUOTA_BYTES + DEFAULT_TOPIC_QUOTA_BYTES).then(|| DefaultQuotas {
            capacity,
            keys: DEFAULT_KV_QUOTA_BYTES.min(keys + room),
            topics: DEFAULT_TOPIC_QUOTA_BYTES.min(topics + room),
        });
        let [old, new] = [self.cluster()?.default_quotas, fitted].map(|quotas| quotas.map(|quotas| quotas.capacity));
        (old != new).then_some(Command::SetDefaultQuotas(fitted))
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
