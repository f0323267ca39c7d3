//! The CPU and memory usage of tasks. Workers measure it for each request, which requires no quorum.

use crate::tasks::TaskState;

routes! {
    /// Measures the CPU and memory usage of tasks.
    ///
    /// Each worker samples for one second. The response takes up to 20 seconds if workers are slow.
    TASKS: GET "/v1/usage/tasks", Read, (UsageQuery, ()) -> Json<UsageReport>, site();
}

requests! {
    /// Selects the tasks to measure.
    pub struct UsageQuery {
        /// Only the tasks of this instance.
        pub instance: Option<String>,
        /// Only this task.
        pub task: Option<String>,
        /// Only tasks on this worker, by name or id.
        pub node: Option<String>,
        /// Only tasks on workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The order of the tasks; `cpu` by default.
        pub sort: Option<UsageOrder>,
        /// The maximum number of tasks in the response; unlimited by default. With 0, the tasks are only counted.
        pub limit: Option<u32>,
    }
}

responses! {
    /// The usage of the selected tasks.
    pub struct UsageReport {
        /// The number of selected tasks, regardless of `limit`.
        pub total: usize,
        /// The tasks in the requested order. Those without a value come last.
        pub tasks: Vec<TaskUsage>,
        /// The workers that sent no measurements, regardless of `limit`.
        pub unanswered: Vec<UnansweredWorker>,
    }

    /// The usage of all processes of a task. The values are unset if it has no process, or if `error` is set.
    pub struct TaskUsage {
        /// The task's id.
        pub task: String,
        /// The name of the task's instance.
        pub instance: String,
        /// The worker's node id.
        pub node: String,
        /// The worker's name.
        pub node_name: String,
        /// The task's current state.
        pub state: TaskState,
        /// The number of times that the worker has restarted the task.
        pub restarts: u32,
        /// The id of the task's main process on the worker's machine.
        pub pid: Option<u32>,
        /// The number of processes.
        pub processes: Option<u32>,
        /// The average number of CPUs in use. Unset if the task started during the measurement.
        pub cpu: Option<f64>,
        /// The task's `limits.cpu`, in CPUs.
        pub cpu_limit: Option<f64>,
        /// The resident memory, without the page cache. Shared memory counts once.
        pub memory_bytes: Option<u64>,
        /// The task's `limits.memory`.
        pub memory_limit_bytes: Option<u64>,
        /// Why the task could not be measured.
        pub error: Option<String>,
    }

    /// A worker whose tasks could not be measured.
    pub struct UnansweredWorker {
        /// The worker's node id.
        pub node: String,
        /// The worker's name.
        pub node_name: String,
        /// The kind of failure.
        pub cause: UnansweredCause,
        /// The failure, for display.
        pub detail: String,
    }
}

enums! {
    /// The order of measured tasks.
    pub enum UsageOrder {
        /// The highest CPU usage first.
        Cpu,
        /// The highest memory usage first.
        Memory,
        /// The most restarts first.
        Restarts,
        /// By the names of instance and worker.
        Name,
    }

    /// Why a worker sent no measurements.
    pub enum UnansweredCause {
        /// The worker is not connected.
        Offline,
        /// The worker did not respond in time.
        Timeout,
        /// The worker runs a release before 0.9.0.
        Unsupported,
        /// The request failed for another reason.
        Failed,
    }
}
