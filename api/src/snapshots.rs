//! Backups. A snapshot holds every value and verifier, so only admins may read it.

routes! {
    /// Downloads the whole state as one file.
    SAVE: GET "/v1/snapshot", Admin, ((), ()) -> Raw;
    /// Downloads an app's archive by its SHA-256.
    ARCHIVE: GET "/v1/snapshot/archives/{digest}", Admin, ((), ()) -> Raw;
}

responses! {
    /// The scheduled backups of one control node.
    pub struct SnapshotSchedule {
        /// Where they are saved.
        pub folder: String,
        /// The interval.
        pub every_ms: u64,
        /// How many are kept.
        pub keep: usize,
        /// The newest one.
        pub file: Option<String>,
        /// When it was taken, in Unix milliseconds.
        pub taken_ms: Option<u64>,
        /// Its age.
        pub age_ms: Option<u64>,
        /// Why the last attempt failed or is incomplete.
        pub failure: Option<String>,
    }
}
