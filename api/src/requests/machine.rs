//! The reply of the built-in request handler `node`.

responses! {
    /// Information about a worker's machine. Other worker implementations may omit any field.
    #[serde(default)]
    pub struct MachineInfo {
        /// The operating system and kernel.
        pub system: String,
        /// The CPU architecture.
        pub architecture: String,
        /// The number of CPUs.
        pub cpus: Option<u32>,
        /// The load averages over 1, 5 and 15 minutes.
        pub load: Vec<f64>,
        /// The total and available memory.
        pub memory: Option<Space>,
        /// A lower limit on the memory of all tasks, such as that of the worker's container, in bytes.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub memory_limit: Option<u64>,
        /// The file systems, starting with the one that holds the data directory.
        pub disks: Vec<DiskSpace>,
        /// The machine's IP addresses, excluding loopback.
        pub addresses: Vec<String>,
        /// Seconds since the machine booted.
        pub uptime_s: Option<u64>,
        /// The Longshore release that the worker runs.
        pub release: String,
    }

    /// The capacity of memory or of a file system.
    pub struct Space {
        /// The total size in bytes.
        pub total: u64,
        /// The number of bytes available to applications.
        pub available: u64,
    }

    /// The capacity of a mounted file system.
    pub struct DiskSpace {
        /// The mount point.
        pub path: String,
        /// The total and available space.
        #[serde(flatten)]
        pub space: Space,
    }
}
