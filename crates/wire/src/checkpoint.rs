//! Checkpoints: a consumer's offsets, state and results, which take effect together. From level 14. These types are
//! also stored on disk.

use crate::data::is_default;
use crate::topic::{Append, Commit};
use serde::{Deserialize, Serialize};

/// Maximum total size of the states of one consumer group, which must fit into its description.
pub const MAX_STATE_BYTES: usize = 1024 * 1024;

/// A checkpoint, or one part of it. Repeating a part has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Chosen at random by the consumer, and the same in all parts. It is not 0.
    pub id: u64,
    /// The offsets. All parts must start with the same partition, and only those of the last part are stored.
    pub commit: Commit,
    /// In the last part, one state for each offset.
    pub states: Vec<NewState>,
    /// The records to append.
    pub results: Vec<Append>,
    /// The number of this part, from 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub part: u32,
    /// Whether another part follows. The cluster holds the results back until the last one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub more: bool,
    /// Whether to advance the topic's time to the present, as an append would.
    #[serde(default, skip_serializing_if = "is_default")]
    pub advance_time: bool,
}

/// What the next consumer of a partition needs to know besides the offset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewState {
    pub partition: u32,
    /// If set, the checkpoint is rejected unless this is the partition's [`SavedState::id`], or 0 if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<u64>,
    pub state: String,
}

/// The state that the last checkpoint of a partition has stored. Any other commit for the partition removes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedState {
    pub partition: u32,
    /// The checkpoint's id.
    pub id: u64,
    pub state: String,
}
