//! Describes what a change does to the tasks of an instance. Only the cluster plans.

use crate::common::instance::format_on;
use crate::common::options;
use crate::common::progress;
use crate::common::task;
use crate::output::display_text;
use crate::output::warn;
use crate::output::{self, format_count, format_names};
use longshore_api::instances::{Instance, InstancePlan, RolloutKind, Specification, StartRollout};
use serde_json::Value;
use std::collections::BTreeSet;

/// Prints a plan under the name of its instance.
pub(crate) fn print(plan: &InstancePlan) -> anyhow::Result<()> {
    let InstancePlan { instance, from_version, to_version, .. } = plan;
    let versions =
        if from_version == to_version { to_version.to_string() } else { format!("{from_version} -> {to_version}") };
    output::line(&format!("instance {} (version {versions})", display_text(instance)))?;
    print_effects(plan)
}

/// Prints the plans of a change that may concern several instances.
pub(crate) fn print_all(plans: &[InstancePlan]) -> anyhow::Result<()> {
    if plans.is_empty() {
        return output::line("no task is affected");
    }
    plans.iter().try_for_each(print)
}

/// Prints one indented line for each effect of a plan.
pub(crate) fn print_effects(plan: &InstancePlan) -> anyhow::Result<()> {
    print_warnings(plan);
    describe_effects(plan).iter().try_for_each(|effect| output::line(&format!("    {effect}")))
}

/// Warns of the stored options and protections that do not apply to a change.
pub(crate) fn print_warnings(plan: &InstancePlan) {
    for warning in &plan.warnings {
        warn(Some(warning));
    }
}

fn describe_effects(plan: &InstancePlan) -> Vec<String> {
    let mut effects = Vec::new();
    let restarts = if plan.restarts_only_changed_services { "restarts the changed services of" } else { "restarts" };
    for (verb, workers) in
        [(restarts, &plan.restart), ("ends", &plan.end), ("starts", &plan.start), ("freezes", &plan.frozen)]
    {
        if !workers.is_empty() {
            effects.push(format!("{verb} {}: {}", format_count(workers.len(), "task"), format_names(workers)));
        }
    }
    if !plan.may_restart.is_empty() {
        let tasks = format_count(plan.may_restart.len(), "task");
        let workers = format_names(&plan.may_restart);
        effects.push(format!("renders the templates of {tasks} again, and restarts those that change: {workers}"));
    }
    if !plan.images.is_empty() {
        effects.push(format!("changes the image of {}", output::sanitize(&plan.images.join(", "))));
    }
    if !plan.sites.is_empty() {
        effects.push(format!("changes the files of {}", format_names(&plan.sites)));
    }
    effects.extend(describe_separations(plan));
    if plan.unchanged > 0 {
        let condition = if plan.separated.is_empty() { "untouched" } else { "running" };
        effects.push(format!("leaves {} {condition}", format_count(plan.unchanged, "task")));
    }
    for secret in &plan.secrets {
        let value = if secret.older { "an OLDER value" } else { "another value" };
        let tasks = format_count(secret.tasks, "task");
        effects.push(format!("gives {tasks} {value} of the secret {}", display_text(&secret.secret)));
    }
    if effects.is_empty() {
        effects.push("affects no task".to_owned());
    }
    effects.extend(describe_dangers(&plan.dangers));
    effects
}

/// Describes each danger of a plan, with the flag that accepts it.
pub(crate) fn describe_dangers(dangers: &[longshore_api::Danger]) -> impl Iterator<Item = String> {
    dangers.iter().map(|danger| format!("needs --{}: {}", danger.consent, output::sanitize(&danger.text)))
}

/// Describes the tasks that a change of labels separates from the providers in their site, for each service.
pub(crate) fn describe_separations(plan: &InstancePlan) -> impl Iterator<Item = String> {
    plan.separated.iter().map(|(service, workers)| {
        let tasks = format_count(workers.len(), "task");
        let service = display_text(service);
        format!("separates {tasks} from the current providers of {service}: {}", format_names(workers))
    })
}

/// Describes what a planned rollout would wait for: promotion after its first tasks (the canary), and the maintenance
/// window. `planned` is the result of a dry run.
pub(crate) fn describe_delays(planned: &Instance, request: &StartRollout) -> Vec<String> {
    let Some(rollout) = progress::spec_rollout(planned).filter(|rollout| rollout.state.is_in_progress()) else {
        return Vec::new();
    };
    if planned.plan.as_ref().is_some_and(|plan| !can_be_delayed(plan)) {
        return Vec::new();
    }
    let uses_window = (!request.now || rollout.canary.is_some()) && rollout.kind != Some(RolloutKind::Rollback);
    let mut delays = Vec::new();
    if let Some(canary) = &rollout.canary {
        let canary = display_text(canary);
        delays.push(format!("holds the rollout after its canary ({canary}) until `longshore flow promote`"));
    }
    if let Some(window) = planned.window.as_ref().filter(|_| uses_window) {
        let exception = if rollout.canary.is_some() { ", which the canary ignores" } else { "" };
        delays.push(format!("waits for the window {}{exception}", options::describe_window(window)));
    }
    delays
}

/// Whether a canary or a window can delay a plan. Neither delays a mere change of placement.
fn can_be_delayed(plan: &InstancePlan) -> bool {
    !plan.restart.is_empty() || (!plan.start.is_empty() && plan.from_version != plan.to_version)
}

/// Describes each setting that differs between two specifications, as `version: 2 -> 1`.
pub(crate) fn compare_specs(from: &Specification, to: &Specification) -> Vec<String> {
    let selector = |spec: &Specification| match spec.selector.as_str() {
        "" => "any worker".to_owned(),
        selector => selector.to_owned(),
    };
    let mut settings = vec![
        ("version".to_owned(), from.version.to_string(), to.version.to_string()),
        ("on".to_owned(), format_on(&from.on, from.per.as_deref()), format_on(&to.on, to.per.as_deref())),
        ("where".to_owned(), selector(from), selector(to)),
        ("when_lost".to_owned(), from.when_lost.to_string(), to.when_lost.to_string()),
    ];
    for name in from.args.keys().chain(to.args.keys()).collect::<BTreeSet<_>>() {
        let value = |spec: &Specification| spec.args.get(name).map_or("the default".to_owned(), Value::to_string);
        settings.push((format!("args.{name}"), value(from), value(to)));
    }
    settings.retain(|(_, old, new)| old != new);
    settings.iter().map(|(name, old, new)| output::sanitize(&format!("{name}: {old} -> {new}"))).collect()
}

/// Returns the sorted names of the workers that have a task of the instance.
pub(crate) fn assigned_workers(instance: &Instance) -> Vec<String> {
    let mut names: Vec<String> = instance.tasks.iter().filter(|task| task.assigned).map(task::worker_name).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::instances::SecretPlan;

    #[test]
    fn plan_names_workers_and_older_secret_values() {
        let plan = InstancePlan {
            restart: vec!["w1".into()],
            end: vec!["w2".into(), "w3".into()],
            secrets: vec![SecretPlan { secret: "web/db".into(), tasks: 1, older: true }],
            ..InstancePlan::default()
        };
        assert_eq!(
            describe_effects(&plan),
            ["restarts 1 task: w1", "ends 2 tasks: w2, w3", "gives 1 task an OLDER value of the secret web/db"]
        );
    }

    #[test]
    fn canary_and_window_delay_a_new_process_but_not_a_change_of_placement() {
        let (same, workers) = (InstancePlan::default, || vec!["w1".to_owned()]);
        let upgrade = || InstancePlan { to_version: 1, ..same() };
        assert!(can_be_delayed(&InstancePlan { restart: workers(), ..same() }));
        assert!(can_be_delayed(&InstancePlan { start: workers(), ..upgrade() }));
        assert!(!can_be_delayed(&InstancePlan { start: workers(), end: workers(), ..same() }));
        assert!(!can_be_delayed(&InstancePlan { unchanged: 1, ..upgrade() }));
    }
}
