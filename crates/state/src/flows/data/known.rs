//! Remembers which workers have files of an instance, to notice a task that starts without them.
//!
//! Unlike a location, which guides placement, this covers every task whose data is not `scratch`, and only directories
//! that have files or are pinned.

use crate::flows::data::Locations;
use crate::flows::tasks::Task;
use longshore_wire::data::{DataContents, DataNote, is_default};
use longshore_wire::{Labels, NodeId};
use serde::{Deserialize, Serialize};

/// The worker, the instance and its app.
pub(crate) type KnownDataKey = (NodeId, String, String);

/// Stored in snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownData {
    /// See [`DataContents::empty_start_ms`].
    pub(super) empty_start_ms: u64,
    /// Under `--per`, the label for which the data was written.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(super) group: Labels,
    /// Set if the data was on a machine that this worker has replaced, and has not been loaded here.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_missing: bool,
    /// Set if an operator has let the instance start without this data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_released: bool,
}

impl Task {
    pub(crate) fn data_contents(&self) -> Option<DataContents> {
        self.status.as_ref()?.deployment.as_ref()?.data
    }

    pub fn reported_data_note(&self) -> Option<&DataNote> {
        self.status.as_ref()?.deployment.as_ref()?.data_note.as_ref()
    }
}

impl Locations {
    /// Whether a worker is expected to have any data.
    pub fn has_known_data(&self, node: NodeId) -> bool {
        self.known_data_on(node).next().is_some()
    }

    /// Forgets the data of one instance on a worker, or that of all.
    pub(crate) fn forget_known_data(&mut self, node: NodeId, instance: Option<&str>) {
        let keys = self.known_data_on(node).filter(|((_, name, _), _)| instance.is_none_or(|only| only == name));
        for key in keys.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.known.remove(&key);
        }
    }

    pub(crate) fn known_data_on(&self, node: NodeId) -> impl Iterator<Item = (&KnownDataKey, &KnownData)> {
        self.known.range((node, String::new(), String::new())..).take_while(move |(key, _)| key.0 == node)
    }
}
