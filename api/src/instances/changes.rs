//! What a change will do to an instance, and which tasks it has not reached.

use super::Specification;
use std::collections::BTreeMap;

responses! {
    /// What a change does to the tasks of one instance, once its rollout has finished.
    pub struct InstancePlan {
        /// The instance's name.
        pub instance: String,
        /// The app version before the change.
        pub from_version: u32,
        /// The app version after the change.
        pub to_version: u32,
        /// The names of the workers whose task restarts, sorted.
        pub restart: Vec<String>,
        /// Whether the tasks are Compose projects, in which only the services that change restart.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub restarts_only_changed_services: bool,
        /// The names of the workers whose task restarts if its templates use a label that changes, sorted.
        #[serde(default)]
        pub may_restart: Vec<String>,
        /// The names of the workers whose task ends, sorted.
        pub end: Vec<String>,
        /// The names of the workers whose task starts for the first time, sorted.
        pub start: Vec<String>,
        /// The names of the workers whose task is frozen, sorted.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub frozen: Vec<String>,
        /// The number of tasks that keep running without a restart.
        pub unchanged: usize,
        /// The services whose built or packed image changes.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub images: Vec<String>,
        /// The site directories whose files change, or that are added or removed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub sites: Vec<String>,
        /// The secrets whose value changes for some tasks.
        pub secrets: Vec<SecretPlan>,
        /// For each service, the workers whose task no longer shares a site with any of its current providers, sorted.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub separated: BTreeMap<String, Vec<String>>,
        /// A sentence for each stored rollout option that does not apply to the change, and for data that it leaves behind.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub warnings: Vec<String>,
        /// The dangers for which the change is refused, unless its request accepts them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub dangers: Vec<crate::Danger>,
    }

    /// A secret whose value a change replaces.
    pub struct SecretPlan {
        /// The secret, as `APP/NAME`.
        pub secret: String,
        /// The number of tasks that get another value.
        pub tasks: usize,
        /// Whether the tasks return to an older value.
        pub older: bool,
    }

    /// What a rollback would change: either the specification, or the values of secrets.
    pub struct RollbackPreview {
        /// The specification that the rollback leaves.
        pub from: Specification,
        /// The specification that the rollback returns to. It equals `from` if only secrets change.
        pub to: Specification,
        /// The secrets that return to an older value, as `APP/NAME`. All other secrets keep their newest value.
        pub secrets: Vec<String>,
        /// The secrets that get their newest value back, because the rollback reverses an earlier one.
        pub restored_secrets: Vec<String>,
    }

    /// A secret whose newest value some tasks of an instance lack.
    pub struct OutdatedSecret {
        /// The secret, as `APP/NAME`.
        pub secret: String,
        /// The number of tasks that have an older value.
        pub tasks: usize,
        /// Whether a rollback withdrew the newest value from the instance. Store a value again to end that.
        pub withdrawn: bool,
    }

    /// The tasks that could not prepare the latest change, were rolled back by their worker, or failed after it.
    pub struct FailedChanges {
        /// The number of tasks.
        pub count: usize,
        /// The first ten tasks, sorted by worker.
        pub tasks: Vec<FailedChange>,
    }

    /// A task on which a change failed.
    pub struct FailedChange {
        /// The task's id.
        pub task: String,
        /// The worker's name.
        pub node: String,
        /// The app version that the task runs.
        pub version: u32,
        /// A description of the failure.
        pub reason: String,
        /// Whether the worker returned to the last version that worked.
        pub rolled_back: bool,
    }

}

enums! {}
