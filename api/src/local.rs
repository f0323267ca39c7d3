//! A worker's own socket, for someone at the machine. These routes need no cluster.

use crate::logs::LogEntry;
use crate::tasks::{Container, TaskState};

routes! {
    /// Shows the link, the tasks and the disk of the worker that serves this socket.
    STATUS: GET "/v1/worker/status", Worker, ((), ()) -> Json<LocalStatus>;
    /// Streams the output of an instance's task on this worker.
    LOGS: GET "/v1/worker/instances/{instance}/logs", Worker, (LocalLogQuery, ()) -> Lines<LogEntry>;
    /// Restarts an instance's task on this worker, or one of its services.
    RESTART: POST "/v1/worker/instances/{instance}/restart", Worker, (LocalRestartQuery, ()) -> Json<LocalRestart>;
}

requests! {
    /// Selects the output to read.
    pub struct LocalLogQuery {
        /// Whether to wait for new output until the client closes the stream.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub follow: bool,
        /// Start this many lines before the end, counting only selected lines.
        pub tail: Option<u64>,
        /// Only lines from this time on: an age such as `10m`, a date, or a timestamp.
        pub since: Option<String>,
        /// Only lines up to this time, in the format of `since`.
        pub until: Option<String>,
        /// Only lines that contain this text.
        pub grep: Option<String>,
        /// Whether `grep` ignores case.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub ignore_case: bool,
        /// Only the output of this run, starting at 1.
        pub run: Option<u32>,
        /// Only the lines of this service of a Compose project.
        pub service: Option<String>,
    }

    /// Selects what to restart.
    pub struct LocalRestartQuery {
        /// Only this service of a Compose project.
        pub service: Option<String>,
        /// Whether to stop a running task even if it is known to be unable to start again.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
    }
}

responses! {
    /// What a worker knows of itself.
    pub struct LocalStatus {
        /// The worker's name.
        pub name: String,
        /// Why the worker is not connected to its cluster. `null` while it is connected.
        pub link_error: Option<String>,
        /// The worker's tasks.
        pub tasks: Vec<LocalTask>,
        /// The number of records that wait in the outbox.
        pub outbox_records: u64,
        /// The worker's data directory.
        pub data_dir: String,
        /// The free space on the disk of that directory, in bytes.
        pub free_bytes: u64,
        /// One sentence for each thing that is wrong.
        pub problems: Vec<String>,
    }

    /// A task, as its worker sees it.
    pub struct LocalTask {
        /// The task's id.
        pub task: String,
        /// The name of its instance.
        pub instance: String,
        /// The version of the app that it runs.
        pub version: u32,
        /// The task's state, as the worker sees it.
        pub state: TaskState,
        /// The reason for the state, if it needs one.
        pub reason: Option<String>,
        /// The path of the task's data directory.
        pub data: String,
        /// The containers of a Compose project.
        pub containers: Vec<Container>,
    }

    /// A restart that the worker has begun.
    pub struct LocalRestart {
        /// The task's id.
        pub task: String,
        /// Whether the restart has finished. If not, it continues.
        pub finished: bool,
    }
}
