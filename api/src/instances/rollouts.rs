//! The options and the progress of rollouts.

use crate::requests::Batch;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

requests! {
    /// Options for a rollout. An unset option has the value from that rollout if it is already running, or else from
    /// the instance's `rollout_options`, or else its default.
    pub struct StartRollout {
        /// The target version; for an upgrade, by default the latest.
        pub to: Option<u32>,
        /// The number of tasks per wave; by default 10%.
        pub batch: Option<Batch>,
        /// The number of failed tasks to tolerate before the rollout stops; by default 0.
        pub max_failures: Option<usize>,
        /// How long a task may take to become ready, in milliseconds; by default 2 minutes.
        pub deadline_ms: Option<u64>,
        /// How long a task must then stay ready to count as healthy, in milliseconds; by default 10 seconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub min_ready_ms: Option<u64>,
        /// Whether the cluster rolls back automatically after a failure; by default false.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub auto_rollback: Option<bool>,
        /// The first wave, after which the rollout waits for promotion: a number of tasks, or a selector. An
        /// empty string means no canary.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub canary: Option<String>,
        /// A selector for workers whose tasks keep their version and arguments until the next change, in addition to
        /// the stored one. An empty string ends the freeze of an earlier request.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub freeze: Option<String>,
        /// Whether to ignore the instance's maintenance window.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub now: bool,
        /// For a rollback, what it undoes. It is needed only if the last change was that of a secret.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub undo: Option<Undo>,
        /// Whether to only return the `plan`, without changing anything.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
        /// For a dry run of an upgrade or an update, the archive to roll out in place of a version.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub archive: Option<crate::apps::PlannedArchive>,
    }

    /// Options for promoting a rollout.
    pub struct PromoteRollout {
        /// Whether to continue even if a canary is failing.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
        /// Whether to only return the `plan`, without changing anything.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }
}

impl StartRollout {
    /// The options of this request that an instance could also store.
    pub fn options(&self) -> RolloutOptions {
        let Self { batch, max_failures, deadline_ms, min_ready_ms, auto_rollback, canary, freeze, .. } = self.clone();
        RolloutOptions { batch, max_failures, deadline_ms, min_ready_ms, auto_rollback, canary, freeze }
    }
}

impl From<RolloutOptions> for StartRollout {
    fn from(options: RolloutOptions) -> Self {
        let RolloutOptions { batch, max_failures, deadline_ms, min_ready_ms, auto_rollback, canary, freeze } = options;
        Self { batch, max_failures, deadline_ms, min_ready_ms, auto_rollback, canary, freeze, ..Self::default() }
    }
}

responses! {
    /// The rollout options that are stored with an instance. They apply wherever a request leaves an option unset.
    #[derive(PartialEq)]
    pub struct RolloutOptions {
        /// The number of tasks per wave.
        pub batch: Option<Batch>,
        /// The number of failed tasks to tolerate before a rollout stops.
        pub max_failures: Option<usize>,
        /// How long a task may take to become ready, in milliseconds.
        pub deadline_ms: Option<u64>,
        /// How long a task must then stay ready to count as healthy, in milliseconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub min_ready_ms: Option<u64>,
        /// Whether a failed rollout is rolled back automatically.
        pub auto_rollback: Option<bool>,
        /// The first wave, after which a rollout waits for promotion: a number of tasks, or a selector.
        pub canary: Option<String>,
        /// A selector for the workers whose tasks keep their version and arguments.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub freeze: Option<String>,
    }

    /// A recurring maintenance window. Tasks switch to a new specification only while it is open.
    #[derive(PartialEq, Eq)]
    pub struct Window {
        /// A cron expression for the times at which the window opens.
        pub cron: String,
        /// How long the window stays open, in milliseconds.
        pub length_ms: u64,
        /// An IANA time zone name, or `local` for each worker's own zone. By default that of the window that this one
        /// replaces, or `UTC`.
        pub time_zone: Option<String>,
    }

    /// A failed rollout that is rolled back automatically.
    pub struct FailedRollout {
        /// The rollout's id.
        pub id: u64,
        /// The target version.
        pub to: u32,
        /// The number of the target specification.
        pub specification: u32,
        /// The wave in which the rollout stopped.
        pub wave: u32,
        /// A description of the last failure.
        pub reason: Option<String>,
        /// The id of the task that failed last, whose log may show why.
        pub failed_task: Option<String>,
    }

    /// The progress of an upgrade, update or rollback, or of a change of secrets.
    pub struct Rollout {
        /// The rollout's id, which is unique within the instance.
        pub id: u64,
        /// The target version.
        pub to: u32,
        /// The number of the target specification.
        pub specification: Option<u32>,
        /// Whether the rollout is running, waits for promotion (`held`), has failed or is complete.
        pub state: RolloutState,
        /// The current wave, starting at 1.
        pub wave: u32,
        /// The total number of tasks.
        pub tasks: usize,
        /// The number of tasks that run the target specification and are ready or complete.
        pub ready: usize,
        /// How many of the tasks counted in `ready` are complete.
        #[serde(default)]
        pub complete: usize,
        /// The number of tasks that have the change, but are not ready now.
        #[serde(default)]
        pub not_ready: usize,
        /// The number of tasks that will be updated when their workers reconnect.
        pub away: usize,
        /// How many of the tasks counted in `away` wait for the upgrade of a worker that runs a release before 0.9.0.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub awaiting_upgrade: usize,
        /// The number of tasks that keep another version or other arguments, because they are frozen.
        #[serde(default)]
        pub frozen: usize,
        /// The number of failed tasks, including those that have caught up since the rollout was complete.
        pub failures: usize,
        /// A description of the last failure. Before a promotion: why its canaries no longer work, if they do not.
        pub reason: Option<String>,
        /// Why the rollout is not making progress.
        pub waits: Option<String>,
        /// The rollout being reverted, if this is an automatic rollback.
        pub undoes: Option<FailedRollout>,
        /// What the rollout changes. Releases before 0.5 omit this.
        pub kind: Option<RolloutKind>,
        /// The secrets that the rollout changes, as `APP/NAME`.
        #[serde(default)]
        pub secrets: Vec<String>,
        /// The names of the labels that the rollout changes. Its kind is `secrets` then too.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub labels: Vec<String>,
        /// The operation that changed the secrets or labels.
        pub secret_operation: Option<SecretOperation>,
        /// The canary, until the rollout is promoted: a number of tasks, or a selector.
        pub canary: Option<String>,
        /// The number of tasks that have prepared the target and wait for their wave or window.
        #[serde(default)]
        pub staged: usize,
        /// The number of tasks whose workers are downloading the target's archive.
        #[serde(default)]
        pub downloading: usize,
        /// Whether every connected worker has staged the target, and only the maintenance window is awaited.
        #[serde(default)]
        pub waiting_for_window: bool,
        /// When the window next opens for a staged task, in Unix milliseconds.
        pub window_opens: Option<u64>,
        /// The number of tasks that were failing before the rollout and still are. They do not count as failures.
        #[serde(default)]
        pub excused: usize,
        /// The id of the task that failed last in this rollout, or else in the one that it undoes.
        pub failed_task: Option<String>,
    }
}

enums! {
    /// The state of a rollout.
    pub enum RolloutState {
        /// The rollout is in progress.
        Running,
        /// The rollout has stopped and needs operator action.
        Failed,
        /// The instance has the new specification.
        Complete,
        /// The canaries are ready, and the rollout waits to be promoted.
        Held,
    }

    /// What a rollback undoes.
    pub enum Undo {
        /// The last change of the version, the arguments or the placement. Secrets keep their values.
        Version,
        /// The new value of a secret, which must be the last change.
        Secret,
    }

    /// What a rollout changes.
    pub enum RolloutKind {
        /// The app version, and possibly other settings.
        Upgrade,
        /// Arguments or placement, at the same app version.
        Update,
        /// The instance returns to its previous specification.
        Rollback,
        /// The values of secrets. Every task keeps its specification.
        Secrets,
    }

    /// The operation that started a rollout of secrets.
    pub enum SecretOperation {
        /// A new value was stored.
        Put,
        /// A new value was stored, and the earlier ones were erased.
        Revoke,
        /// A value was removed.
        Remove,
        /// The newest value was withdrawn, and tasks return to an older one.
        Rollback,
        /// A worker's labels were changed.
        Label,
    }
}

impl RolloutState {
    /// Whether the rollout is running or waits for promotion.
    pub const fn is_in_progress(self) -> bool {
        matches!(self, Self::Running | Self::Held)
    }
}

/// Deserializes a response type as part of a request, where a misspelled field must be an error.
pub(super) fn deny_unknown_fields<'de, T, D>(deserializer: D) -> Result<Option<T>, D::Error>
where
    T: Serialize + DeserializeOwned,
    D: Deserializer<'de>,
{
    let Some(fields) = Option::<serde_json::Map<String, Value>>::deserialize(deserializer)? else { return Ok(None) };
    let parsed = T::deserialize(&fields).map_err(D::Error::custom)?;
    let known = serde_json::to_value(&parsed).map_err(D::Error::custom)?;
    // A known field that is null may not be serialized.
    match fields.iter().find(|(name, value)| !value.is_null() && known.get(name.as_str()).is_none()) {
        Some((name, _)) => Err(D::Error::custom(format!("unknown field `{name}`"))),
        None => Ok(Some(parsed)),
    }
}
