//! Checkpoints: a consumer's offsets, state and results, which take effect together.

use super::{Commit, NewRecord};

requests! {
    /// A checkpoint, or one part of it.
    pub struct Checkpoint {
        /// A random number other than 0, which is the same in all parts and in all attempts.
        pub id: u64,
        /// The offsets. All parts must start with the same partition, and only those of the last part are stored.
        pub commit: Commit,
        /// In the last part, one state for each offset, in the same order.
        #[serde(default)]
        pub states: Vec<NewState>,
        /// The records to append.
        #[serde(default)]
        pub results: Vec<Results>,
        /// The number of this part, from 0.
        #[serde(default)]
        pub part: u32,
        /// Whether another part follows. The cluster holds the results back until the last one.
        #[serde(default)]
        pub more: bool,
        /// Whether to advance the topic's time to the present, which its readers see in a `progress` line.
        #[serde(default)]
        pub advance_time: bool,
    }

    /// What the next consumer of a partition needs to know besides the offset.
    pub struct NewState {
        /// The partition number.
        pub partition: u32,
        /// Rejects the checkpoint unless this is the `id` of the partition's saved state, or 0 if it has none.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub previous: Option<u64>,
        /// Any text.
        pub state: String,
    }

    /// The records that a checkpoint appends to one topic.
    pub struct Results {
        /// The topic's name.
        pub topic: String,
        /// The records.
        pub records: Vec<NewRecord>,
    }
}

responses! {
    /// The state that the last checkpoint of a partition has stored. Any other commit for the partition removes it.
    pub struct SavedState {
        /// The partition number.
        pub partition: u32,
        /// The checkpoint's id.
        pub id: u64,
        /// The consumer's text.
        pub state: String,
    }
}
