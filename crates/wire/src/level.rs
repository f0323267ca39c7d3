//! Feature levels: a single scale for the Raft commands that control nodes can apply and the tasks that workers can
//! run.
//!
//! A released level never changes. CONTRIBUTING.md says when a change needs a new one.

/// The feature level at which every log starts.
pub const FIRST: u32 = 1;
/// The feature level of release 0.1.0. It is assumed for a node that reports none.
pub const FLEET: u32 = 2;
/// The feature level from which the cluster records each worker's level.
pub const WORKER_LEVELS: u32 = 3;
/// The feature level that adds data policies, admission after a restore, resumable archives and numeric selectors.
pub const DURABLE_WORKERS: u32 = 4;
/// The feature level that adds topics, the event history and webhooks.
pub const TOPICS: u32 = 5;
/// The feature level that adds templates, secrets, health checks, schedules and numbered specifications.
pub const TASK_CONFIG: u32 = 6;
/// The feature level that adds heartbeats, and reports and commits that carry only changes.
pub const HEARTBEATS: u32 = 7;
/// The feature level that adds leases with a non-default length. They are granted in heartbeat replies.
pub const SHORT_LEASES: u32 = HEARTBEATS;
/// The feature level that adds tokens with a selector, and the scope `metrics`.
pub const SITE_TOKENS: u32 = 8;
/// The feature level that adds deployments, canaries, windows, `watch`, and secrets that move forward on their own.
pub const SAFE_CHANGES: u32 = 9;
/// The feature level that adds `data save` and `data load`.
pub const DATA_TRANSFER: u32 = SAFE_CHANGES;
/// The feature level that adds `shell` and `task exec`.
pub const SHELL: u32 = SAFE_CHANGES;
/// The feature level that adds verdicts, and rollouts that are planned outside apply.
pub const PLANNED_ROLLOUTS: u32 = 10;
/// The feature level that adds strict mode, names and labels that outlive a removal, and the makers of tokens.
pub const IDENTITY: u32 = PLANNED_ROLLOUTS;
/// The feature level that adds past incidents, and their dismissal.
pub const INCIDENTS: u32 = PLANNED_ROLLOUTS;
/// The feature level that adds the runtime `compose`, and a runtime for each flow.
pub const COMPOSE: u32 = PLANNED_ROLLOUTS;
/// The feature level that adds narrow rights, the node of a record, and the shares of sites.
pub const RIGHTS: u32 = PLANNED_ROLLOUTS;
/// The feature level that adds `data_from` and `schedule.overdue`.
pub const BACKUPS: u32 = PLANNED_ROLLOUTS;
/// The feature level that adds the rollout option `min_ready`.
pub const MIN_READY: u32 = 11;
/// The feature level that adds `task restart --service`.
pub const RESTART_SERVICE: u32 = MIN_READY;
/// The feature level that adds `adopt`, a login for each registry, and the details of a version.
pub const ADOPTION: u32 = MIN_READY;
/// The feature level that adds `freeze`, waves for the tasks that catch up, and a task's reason to wait.
pub const CATCH_UP_WAVES: u32 = MIN_READY;
/// The feature level that adds `node configure`, `node reboot`, and `max_failures` in the queue.
pub const MAINTENANCE: u32 = MIN_READY;
/// The feature level that adds the tokens of logins.
pub const LOGIN: u32 = MIN_READY;
/// The feature level that records one `task.ended` for a first run without an exit code.
pub const SINGLE_END: u32 = MIN_READY;
/// The feature level that adds the events of problems, missing runtimes, and the failures of a project's services.
pub const PROBLEMS: u32 = 12;
/// The feature level that adds the gate's clearance of reboots, stops that forget nothing, and the rights of frozen tasks.
pub const GATE: u32 = PROBLEMS;
/// The feature level that adds waves for adoptions, `adopt_accept` and `permissions`.
pub const ADOPTION_WAVES: u32 = PROBLEMS;
/// The feature level that adds `pack_images`, archives of more than 1 GiB, and the images among a version's details.
pub const IMAGES: u32 = PROBLEMS;
/// The feature level from which the cluster keeps what `node configure` has set.
pub const STORED_SETTINGS: u32 = PROBLEMS;
/// The feature level that records who has made a credential's secret or a webhook, and the ID tokens of revoked logins.
pub const REVOCATIONS: u32 = PROBLEMS;
/// The feature level from which the cluster refuses a Compose project that would fail over.
pub const COMPOSE_FAILOVER_CHECK: u32 = PROBLEMS;
/// The feature level that adds `site_dir`, `app import`, and adoptions that refuse every difference.
pub const SITE_DIRS: u32 = 13;
/// The feature level from which the stop of a task in an unknown state is not recorded as a start.
pub const UNKNOWN_STOPS: u32 = SITE_DIRS;
/// The feature level that remembers the sites that have lost a task, and adds heartbeats and alerts for each service.
pub const SITE_PROBLEMS: u32 = SITE_DIRS;
/// The feature level from which labels reach a task's templates in waves, and failed values halt later commands.
pub const VALUE_WAVES: u32 = SITE_DIRS;
/// A restore leaves the tasks running that have changed since its snapshot.
pub const KEPT_TASKS: u32 = SITE_DIRS;
/// The feature level from which versions age from their last use, an expired `--hold` token still lets a machine wait,
/// and a task's routine events displace no failures.
pub const LONG_LIFE: u32 = SITE_DIRS;
/// The feature level from which the defaults protect a task's data, a worker's identity and a version's images.
pub const SAFE_DEFAULTS: u32 = 14;
/// The lowest level at which a cluster serves, and the first release that supports it. Lower levels are only replayed.
pub const FLOOR: u32 = SITE_DIRS;
pub const FLOOR_RELEASE: &str = "0.9.0";
/// The highest level that this build supports.
pub const CURRENT: u32 = SAFE_DEFAULTS;

/// The key with which an operator pins the cluster's feature level: the level does not rise while the key exists. It is
/// an ordinary key so that every release can store it.
pub const PIN_KEY: &str = "longshore/level-hold";

/// Returns the numbers of a release such as `0.9.0+build`, by which releases are ordered.
pub fn release_numbers(release: &str) -> Option<[u32; 3]> {
    let numbers = release.split(['+', '-']).next()?.split('.').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()
}

/// The highest level among the features in use, or [`FIRST`]. Each feature is given as `(is_used, level)`.
pub(crate) fn required(features: impl IntoIterator<Item = (bool, u32)>) -> u32 {
    features.into_iter().filter(|(is_used, _)| *is_used).map(|(_, level)| level).fold(FIRST, u32::max)
}

/// The feature level that is assumed for a peer that reports none. Used as a serde default.
pub(crate) const fn unreported() -> u32 {
    FLEET
}
