//! The options with which an operator starts or upgrades an instance.

use longshore_wire::data::is_default;
use longshore_wire::deployment::Window;
use longshore_wire::lease::LeaseLength;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

/// Maximum number of partitions per instance. One task may hold all of them, and lists them in every report.
pub const MAX_PARTITIONS: u32 = 4096;

/// The parameters with which an instance is started.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct InstanceSpec {
    /// The instance's name.
    pub instance: String,
    pub app: String,
    /// The app version; `None` for the newest.
    pub version: Option<u32>,
    pub flow: String,
    /// Arguments that differ from the flow's defaults.
    pub args: BTreeMap<String, Value>,
    /// The number of tasks or partitions.
    pub on: Distribution,
    /// The label for each of whose values `on` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<String>,
    /// The selector of eligible workers; empty for all workers.
    pub selector: String,
    /// What happens to a task whose worker is lost; `None` for the default: `wait` under `--on all` or `--per` and
    /// for Compose, and otherwise `replace` while the task has no data.
    pub when_lost: Option<WhenLost>,
    /// The length of the tasks' leases; `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseLength>,
    /// Whether the instance starts paused.
    pub paused: bool,
    /// The topic whose partitions the workers share. Apply replaces `on` with their number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The `name` field of the `longshore apply` file that manages the instance, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "owner")]
    pub managed_by: Option<String>,
    /// The options for later rollouts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rollout_defaults: RolloutOptions,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flags: Option<Box<StartFlags>>,
    /// The maintenance window in which tasks switch to a new specification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
}

impl InstanceSpec {
    /// Sets `on` and `topic` from the text of a [`PlacementSpec`].
    ///
    /// # Errors
    /// A message that lists the valid forms.
    pub fn with_on(self, text: &str) -> Result<Self, String> {
        match text.parse()? {
            PlacementSpec::TopicPartitions(topic) => Ok(Self { topic: Some(topic), ..self }),
            PlacementSpec::On(on) => Ok(Self { on, topic: None, ..self }),
        }
    }
}

/// What happens to a task whose worker is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WhenLost {
    /// The task's lease expires, and it is then started on another worker.
    Replace,
    /// The task keeps running on its worker, and is not moved.
    Wait,
}

/// Whether the leased tasks of an instance with a task count start elsewhere without their data. It is no part of a
/// specification, because it changes no task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failover {
    /// Like `Always`, for an instance from below feature level 14, where `replace` may have been only the default.
    #[default]
    Unchosen,
    /// A task that has data is pinned to it.
    WithoutData,
    /// The operator has stated `replace`.
    Always,
}

impl Failover {
    /// What follows from the `when_lost` that an operator has stated, or omitted.
    pub(crate) fn for_stated(when_lost: Option<WhenLost>) -> Self {
        if when_lost == Some(WhenLost::Replace) { Self::Always } else { Self::WithoutData }
    }
}

/// How many workers an instance runs on. The text form is `all`, `one`, a number, or `partitions:N`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Distribution {
    /// Every matching worker, including those that join later.
    #[default]
    All,
    /// Exactly one worker.
    One,
    /// This number of workers.
    Count(NonZeroU32),
    /// The matching workers share this number of partitions.
    Partitions(u32),
}

impl Distribution {
    /// Formats the value as the operator wrote it, which is `partitions:TOPIC` if there is a topic.
    pub fn describe(self, topic: Option<&str>) -> String {
        topic.map_or_else(|| self.to_string(), |topic| format!("partitions:{topic}"))
    }

    /// The number of tasks, if it is fixed.
    pub fn task_count(self) -> Option<usize> {
        match self {
            Self::All | Self::Partitions(_) => None,
            Self::One => Some(1),
            Self::Count(count) => Some(count.get() as usize),
        }
    }
}

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("partitions:")) {
            ("all", _) => Ok(Self::All),
            ("one", _) => Ok(Self::One),
            (_, Some(count)) => match count.parse() {
                Ok(count @ 1..=MAX_PARTITIONS) => Ok(Self::Partitions(count)),
                _ => Err(format!("'{text:.80}': the number of partitions must be 1 to {MAX_PARTITIONS}")),
            },
            (_, None) => text.parse().map(Self::Count).map_err(|_| {
                format!(
                    "'{text:.80}': expected `all`, `one`, a number of workers, `partitions:N` or `partitions:TOPIC`"
                )
            }),
        }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.pad("all"),
            Self::One => f.pad("one"),
            Self::Count(count) => f.pad(&count.to_string()),
            Self::Partitions(count) => f.pad(&format!("partitions:{count}")),
        }
    }
}

impl Serialize for Distribution {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Distribution {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// The parsed value of `--on`, or of `on` in a request or an apply file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlacementSpec {
    /// A placement that does not depend on a topic: `all`, `one`, a number, or `partitions:N`.
    On(Distribution),
    /// `partitions:TOPIC`: the matching workers share the partitions of this topic.
    TopicPartitions(String),
}

impl PlacementSpec {
    /// A task on every matching worker.
    pub const ALL: Self = Self::On(Distribution::All);

    /// The topic of `partitions:TOPIC`.
    pub fn topic(&self) -> Option<&str> {
        match self {
            Self::TopicPartitions(topic) => Some(topic),
            Self::On(_) => None,
        }
    }

    /// Whether this is `partitions:N` or `partitions:TOPIC`.
    pub fn is_partitioned(&self) -> bool {
        matches!(self, Self::On(Distribution::Partitions(_)) | Self::TopicPartitions(_))
    }

    /// Whether this is `one` or `1`.
    pub fn is_single_task(&self) -> bool {
        matches!(self, Self::On(on) if on.task_count() == Some(1))
    }
}

impl FromStr for PlacementSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_prefix("partitions:") {
            Some(name) if longshore_wire::topic::check_name(name).is_ok() => Ok(Self::TopicPartitions(name.to_owned())),
            _ => text.parse().map(Self::On),
        }
    }
}

impl fmt::Display for PlacementSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::On(on) => on.fmt(f),
            Self::TopicPartitions(topic) => f.pad(&format!("partitions:{topic}")),
        }
    }
}

/// The version that an upgrade moves an instance to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeTarget {
    /// The app's newest version.
    Newest,
    /// The app version with this number.
    Version(u32),
    /// A rollback: the version that the instance had before its last upgrade started.
    #[serde(rename = "back")]
    Previous,
}

/// What a rollout stores of its [`RolloutOptions`], with the defaults filled in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeOptions {
    /// The number of tasks per wave.
    pub batch: Batch,
    /// The rollout fails once more tasks than this have failed.
    pub max_failures: usize,
    /// A task fails if it is not ready within this many milliseconds plus the flow's own `ready` time.
    pub deadline_ms: u64,
    /// How long a task must then stay ready. See `Deployment::min_ready_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_ready_ms: Option<u64>,
    /// Whether a failure starts a rollback automatically.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_rollback: bool,
}

impl Default for UpgradeOptions {
    fn default() -> Self {
        Self {
            batch: Batch::Percent(10),
            max_failures: 0,
            deadline_ms: 120_000,
            min_ready_ms: None,
            auto_rollback: false,
        }
    }
}

/// The number of tasks in one rollout wave. The text form is `10` or `10%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Batch {
    /// An absolute number.
    Count(usize),
    /// A percentage of the total.
    Percent(usize),
}

impl Batch {
    /// The wave size for `total` items; at least one.
    pub fn size_for(self, total: usize) -> usize {
        match self {
            Self::Count(count) => count.max(1),
            Self::Percent(percent) => total.saturating_mul(percent).div_ceil(100).max(1),
        }
    }
}

impl FromStr for Batch {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text.trim().parse(), text.strip_suffix('%').map(|percent| percent.trim().parse())) {
            (Ok(count @ 1..), _) => Ok(Self::Count(count)),
            (_, Some(Ok(percent @ 1..=100))) => Ok(Self::Percent(percent)),
            _ => Err(format!(
                "invalid batch size '{text:.80}': expected a number such as 10, or a percentage such as 10%"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distribution_round_trips_and_rejects_invalid_text() {
        for text in ["all", "one", "12", "partitions:64"] {
            assert_eq!(text.parse::<Distribution>().unwrap().to_string(), text);
        }
        for invalid in ["", "0", "-1", "some", "vnodes:4", "99999999999", "partitions:0", "partitions:4097"] {
            assert!(invalid.parse::<Distribution>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn placement_spec_round_trips_and_rejects_invalid_text() {
        for (text, topic, is_partitioned, is_single_task) in [
            ("all", None, false, false),
            ("one", None, false, true),
            ("1", None, false, true),
            ("3", None, false, false),
            ("partitions:1", None, true, false),
            ("partitions:orders", Some("orders"), true, false),
        ] {
            let spec: PlacementSpec = text.parse().unwrap();
            assert_eq!(spec.to_string(), text);
            assert_eq!(spec.topic(), topic, "{text}");
            assert_eq!(spec.is_partitioned(), is_partitioned, "{text}");
            assert_eq!(spec.is_single_task(), is_single_task, "{text}");
        }
        for text in ["", "0", "some", "partitions:", "partitions:0", "partitions:-x"] {
            assert!(text.parse::<PlacementSpec>().is_err(), "{text}");
        }
    }
}

/// The options of a rollout, as a command gives them or an instance stores them. [`UpgradeOptions`] is derived from it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RolloutOptions {
    /// See [`UpgradeOptions::batch`].
    pub batch: Option<Batch>,
    /// See [`UpgradeOptions::max_failures`].
    pub max_failures: Option<usize>,
    /// See [`UpgradeOptions::deadline_ms`].
    pub deadline_ms: Option<u64>,
    /// See [`UpgradeOptions::min_ready_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_ready_ms: Option<u64>,
    /// See [`UpgradeOptions::auto_rollback`].
    pub auto_rollback: Option<bool>,
    /// The tasks that try each new specification first.
    pub canary: Option<Canary>,
    /// The selector of the workers whose tasks keep their version and arguments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<String>,
}

impl RolloutOptions {
    /// The stored options, with the built-in default for each one that is unset.
    pub fn options(&self) -> UpgradeOptions {
        self.over(UpgradeOptions::default())
    }

    /// Takes each option that is unset here from `earlier`.
    pub(crate) fn or(self, earlier: &Self) -> Self {
        Self {
            batch: self.batch.or(earlier.batch),
            max_failures: self.max_failures.or(earlier.max_failures),
            deadline_ms: self.deadline_ms.or(earlier.deadline_ms),
            min_ready_ms: self.min_ready_ms.or(earlier.min_ready_ms),
            auto_rollback: self.auto_rollback.or(earlier.auto_rollback),
            canary: self.canary.or_else(|| earlier.canary.clone()),
            freeze: self.freeze.or_else(|| earlier.freeze.clone()),
        }
    }

    /// Returns `base` with the options that are set here.
    pub fn over(&self, base: UpgradeOptions) -> UpgradeOptions {
        UpgradeOptions {
            batch: self.batch.unwrap_or(base.batch),
            max_failures: self.max_failures.unwrap_or(base.max_failures),
            deadline_ms: self.deadline_ms.unwrap_or(base.deadline_ms),
            min_ready_ms: self.min_ready_ms.or(base.min_ready_ms),
            auto_rollback: self.auto_rollback.unwrap_or(base.auto_rollback),
        }
    }
}

/// Overrides what a rollout waits for: an operator's approval after the canaries (the tasks that try the change first),
/// and the instance's maintenance window.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RolloutOverrides {
    /// The tasks that try the change first. `None` uses the canary of a rollout that was never promoted, or else the
    /// one stored with the instance.
    pub canary: Option<Canary>,
    /// Whether tasks switch without waiting for the instance's maintenance window.
    pub now: bool,
    /// Replaces `Instance::change_freeze`. An empty text removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<String>,
    /// Makes an upgrade the rollback of the last specification, even if secrets or labels have changed since. Only the
    /// planner reads it, and the log has the resulting steps.
    #[serde(skip)]
    pub undoes_spec: bool,
}

impl RolloutOverrides {
    /// Whether the command has a flag that only a rollout can obey.
    pub(crate) fn need_rollout(&self) -> bool {
        self.now || self.canary.as_ref().is_some_and(|canary| *canary != Canary::Off)
    }
}

/// What a start asks for besides its specification. None of this is stored for later rollouts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StartFlags {
    /// The options for this start, and for the rollout that continues after a stop.
    pub options: RolloutOptions,
    #[serde(rename = "gates")]
    pub overrides: RolloutOverrides,
    /// Whether a stopped instance loses the stored options and the window that the start does not set.
    pub replaces_options: bool,
}

/// The tasks that form the first wave of a rollout, which then waits for `flow promote`. The text form is a number or a
/// selector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Canary {
    /// The rollout has no canary, even if the instance stores one. The text form is empty.
    Off,
    /// This number of tasks.
    Count(usize),
    /// The tasks on the workers that this selector matches.
    Selector(String),
}

impl FromStr for Canary {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_number = text.trim_end_matches('%').bytes().all(|byte| byte.is_ascii_digit());
        match text.parse::<NonZeroU32>() {
            _ if text.is_empty() => Ok(Self::Off),
            Ok(count) => Ok(Self::Count(count.get() as usize)),
            Err(_) if is_number => Err(format!(
                "invalid canary '{text:.80}': expected a number of tasks from 1, or a selector such as site=berlin"
            )),
            Err(_) => Ok(Self::Selector(text.to_owned())),
        }
    }
}

impl fmt::Display for Canary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => Ok(()),
            Self::Count(count) => count.fmt(f),
            Self::Selector(selector) => f.pad(selector),
        }
    }
}

/// A change to an instance's maintenance window.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WindowChange {
    Set(Window),
    Remove,
}
