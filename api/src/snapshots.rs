//! Backups. A snapshot contains every value and verifier, so only admins may read it.

routes! {
    /// Downloads the whole state as one file.
    SAVE: GET "/v1/snapshot", Admin, ((), ()) -> Raw;
    /// Downloads an app's archive by its SHA-256.
    ARCHIVE: GET "/v1/snapshot/archives/{digest}", Admin, ((), ()) -> Raw;
}

responses! {
    /// The scheduled backups of one control node.
    pub struct SnapshotSchedule {
        /// The directory in which snapshots are saved.
        pub folder: String,
        /// The interval between snapshots, in milliseconds.
        pub every_ms: u64,
        /// The number of snapshots to retain.
        pub keep: usize,
        /// The file of the latest snapshot.
        pub file: Option<String>,
        /// When the latest snapshot was taken, in Unix milliseconds.
        pub taken_ms: Option<u64>,
        /// The age of the latest snapshot, in milliseconds.
        pub age_ms: Option<u64>,
        /// Why the last attempt failed or is incomplete.
        pub failure: Option<String>,
    }
}
