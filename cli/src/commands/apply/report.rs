//! The changes that `apply` will make, in the form in which they are printed.

use crate::common::options;
use crate::common::plan;
use crate::output;
use longshore_api::Danger;
use longshore_api::instances::{InstancePlan, RolloutOptions, UnsettledReason, Window};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The plan as it is printed.
#[derive(Default, Serialize)]
pub(super) struct Report {
    /// The apply file's top-level `name`, which marks the instances that it manages.
    pub(super) name: Option<String>,
    pub(super) dry_run: bool,
    pub(super) changes: Vec<Change>,
    /// The number of instances and topics that already match the file.
    pub(super) unchanged: usize,
    /// The unchanged instances whose rollout waits for `flow promote` or for its maintenance window.
    pub(super) waiting: Vec<WaitingRollout>,
    /// The instances that `--no-retry` leaves alone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) not_retried: Vec<String>,
    /// Only a dry run asks the workers for these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) adoptions: Vec<super::projects::Adoption>,
    /// The dangers of the changes of topics. Those of an instance are in its plan.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) topic_dangers: Vec<Danger>,
}

/// One printed entry of the plan: an `action`, such as `start`, on a resource of some `kind`, such as `instance`.
#[derive(Serialize)]
pub(super) struct Change {
    pub(super) action: &'static str,
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) fields: Vec<FieldChange>,
    /// What the change does to the tasks of an instance, if that is known in advance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) plan: Option<InstancePlan>,
    /// What the change's rollout waits for.
    #[serde(skip)]
    pub(super) delays: Vec<String>,
}

/// A changed field. `null` means that the value is unset.
#[derive(Serialize)]
pub(super) struct FieldChange {
    field: String,
    from: Value,
    to: Value,
}

/// A rollout to the specification in the file that `apply` does not advance.
#[derive(Serialize)]
pub(super) struct WaitingRollout {
    pub(super) instance: String,
    /// What the rollout waits for: `promotion` or `window`.
    pub(super) waits_for: UnsettledReason,
}

impl Report {
    pub(super) fn warns_of(&self, warning: &String) -> bool {
        self.changes.iter().flat_map(|change| &change.plan).any(|plan| plan.warnings.contains(warning))
    }

    pub(super) fn dangers(&self) -> Vec<Danger> {
        let of_instances = self.changes.iter().flat_map(|change| &change.plan).flat_map(|plan| &plan.dangers);
        of_instances.chain(&self.topic_dangers).cloned().collect()
    }

    /// Prints each change with its fields and its effect on tasks, then the totals.
    pub(super) fn print(&self) -> anyhow::Result<()> {
        for Change { action, kind, name, fields, plan, delays } in &self.changes {
            let action = if *action == "wait" { "wait for" } else { action };
            output::line(&output::sanitize(&format!("{action} {kind} {name}")))?;
            for FieldChange { field, from, to } in fields {
                let change = match (from, to) {
                    (Value::Null, to) => to.to_string(),
                    (from, Value::Null) => format!("{from} -> unset"),
                    (from, to) => format!("{from} -> {to}"),
                };
                output::line(&output::sanitize(&format!("    {field}: {change}")))?;
            }
            if let Some(plan) = plan {
                plan::print_effects(plan)?;
            }
            delays.iter().try_for_each(|delay| output::line(&format!("    {delay}")))?;
        }
        plan::describe_dangers(&self.topic_dangers).try_for_each(|danger| output::line(&danger))?;
        for WaitingRollout { instance, waits_for } in &self.waiting {
            let state = if *waits_for == UnsettledReason::Window {
                "is waiting for its window"
            } else {
                "is waiting for promotion"
            };
            output::line(&output::sanitize(&format!("the rollout of {instance} {state}")))?;
        }
        for name in &self.not_retried {
            output::line(&output::sanitize(&format!(
                "skip instance {name}, whose change has already failed or was rolled back"
            )))?;
        }
        self.adoptions.iter().try_for_each(|adoption| output::line(&adoption.describe()))?;
        let changes = match self.changes.len() {
            0 => "no changes".to_owned(),
            count => output::format_count(count, "change"),
        };
        output::line(&format!("{changes}, {} unchanged", self.unchanged))
    }
}

pub(super) fn field_change(name: &str, from: impl Serialize, to: impl Serialize) -> FieldChange {
    FieldChange { field: name.to_owned(), from: json!(from), to: json!(to) }
}

/// Removes the fields whose old and new values are equal.
pub(super) fn changed_fields(fields: impl IntoIterator<Item = FieldChange>) -> Vec<FieldChange> {
    fields.into_iter().filter(|field| field.from != field.to).collect()
}

/// Returns the old and new value of every argument in either map, including unchanged ones.
pub(super) fn compare_args(from: &BTreeMap<String, Value>, to: &BTreeMap<String, Value>) -> Vec<FieldChange> {
    let names: BTreeSet<&String> = from.keys().chain(to.keys()).collect();
    names.into_iter().map(|name| field_change(&format!("args.{name}"), from.get(name), to.get(name))).collect()
}

/// Returns the stored rollout options that differ.
pub(super) fn compare_options(from: Option<&RolloutOptions>, to: Option<&RolloutOptions>) -> Vec<FieldChange> {
    let pairs = options::list_stored(from).into_iter().zip(options::list_stored(to));
    changed_fields(pairs.map(|((key, from), (_, to))| field_change(&format!("rollout.{key}"), from, to)))
}

/// Returns the change of an instance's maintenance window, or nothing if both windows are equal.
pub(super) fn compare_windows(from: Option<&Window>, to: Option<&Window>) -> Vec<FieldChange> {
    changed_fields([field_change("window", from.map(options::describe_window), to.map(options::describe_window))])
}
