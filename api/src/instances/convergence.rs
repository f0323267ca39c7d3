//! Whether an instance has reached its desired state.

responses! {
    /// How an instance differs from its desired state.
    pub struct Convergence {
        /// Whether it does not differ, so that `reasons` is empty.
        pub settled: bool,
        /// The number of tasks that are in their desired state and are not failing, as far as the cluster can see.
        pub working: usize,
        /// Each reason for which it has not settled, once.
        pub reasons: Vec<Unsettled>,
    }

    /// Why tasks may not be interrupted for their change now.
    pub struct Wait {
        /// What the first of them waits for. Waits that end by themselves come first.
        pub reason: GateReason,
        /// Names that task's worker, and what it waits for.
        pub message: String,
        /// The number of tasks that wait.
        pub count: usize,
    }

    /// One reason for which an instance has not settled.
    pub struct Unsettled {
        /// What the instance waits for.
        pub reason: UnsettledReason,
        /// The number of tasks that have this reason; 1 if it is a reason of the whole instance.
        pub count: usize,
        /// The id of one of those tasks.
        pub task: Option<String>,
        /// Explains a reason of the whole instance.
        pub message: Option<String>,
    }
}

enums! {
    /// What the change of a task, or the reboot of a machine, waits for.
    pub enum GateReason {
        /// A task on the machine, or another task of the site, is being changed.
        Change,
        /// The machine, or another machine of the site, is rebooting.
        Reboot,
        /// A scheduled run is in progress, or is about to begin.
        ScheduledRun,
        /// The other tasks of the site are not ready.
        NotReady,
        /// The workers with the other tasks of the site are not connected.
        NotConnected,
        /// A task on the machine would not start again, for example because a secret has no value for it.
        CannotRestart,
    }

    /// Why an instance has not settled. Later releases add reasons.
    pub enum UnsettledReason {
        /// A rollout is in progress.
        Rollout,
        /// The rollout waits for the maintenance window.
        Window,
        /// The rollout waits to be promoted.
        Promotion,
        /// The last rollout of a specification has failed.
        RolloutFailed,
        /// Some tasks or partitions have yet to be placed.
        Placement,
        /// The instance runs wherever a worker matches, and waits for a first one to connect.
        NoWorker,
        /// A task's worker is not connected.
        NotConnected,
        /// A task has missed the last rollout, and catches up.
        CatchUp,
        /// A task is taking over a hand-run project, or waits for its turn to do so.
        Adoption,
        /// A task is starting, pausing or stopping.
        Transition,
        /// A task has a critical problem that may pass, such as a first crash or a missing runtime.
        Problem,
        /// A task runs again after failures, and has yet to show that it works.
        Recovering,
        /// A task is ready, but has not been for `min_ready`.
        MinReady,
        /// A task does not start again, or keeps failing.
        Failed,
        /// The last change has failed on a task's worker.
        ChangeFailed,
    }
}
