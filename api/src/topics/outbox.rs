//! Types of the outbox, in which a worker stores records until it can deliver them.

use crate::tasks::Blockage;

responses! {
    /// The response to an append with `buffer=true`. The records have no offsets yet.
    pub struct Buffered {
        /// The topic's name.
        pub topic: String,
        /// The number of records that are now on the worker's disk.
        pub count: u64,
    }

    /// The records that a worker holds for one app and topic.
    pub struct OutboxBacklog {
        /// The topic's name.
        pub topic: String,
        /// The number of undelivered records.
        pub records: u64,
        /// The size of the undelivered records on disk.
        pub bytes: u64,
        /// When the oldest record was written, in Unix milliseconds by the worker's clock.
        pub oldest: Option<u64>,
        /// Why the records cannot be delivered although the worker is connected.
        pub blocked: Option<Blockage>,
    }
}
