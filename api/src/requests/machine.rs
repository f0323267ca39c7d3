//! The reply of the built-in service `node`.

responses! {
    /// A worker's machine. Other implementations of a worker may omit any field.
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
        /// Main memory.
        pub memory: Option<Space>,
        /// File systems, starting with that of the data directory.
        pub disks: Vec<DiskSpace>,
        /// IP addresses, without loopback.
        pub addresses: Vec<String>,
        /// Seconds since the machine booted.
        pub uptime_s: Option<u64>,
        /// The worker's release.
        pub release: String,
    }

    /// The size of memory or of a file system.
    pub struct Space {
        /// All bytes.
        pub total: u64,
        /// Bytes that programs can still use.
        pub available: u64,
    }

    /// A file system.
    pub struct DiskSpace {
        /// Its mount point.
        pub path: String,
        /// Its size.
        #[serde(flatten)]
        pub space: Space,
    }
}
