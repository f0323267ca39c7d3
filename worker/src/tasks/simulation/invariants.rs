//! What must hold after every step. The checks look at the simulated processes, not at what the workers report.

use super::app::{App, LEDGER};
use super::site::Message;
use super::task::Transition;
use super::world::World;
use longshore_wire::worker::LEASE_TERM_MS;
use std::collections::BTreeSet;

/// What the invariants remember of earlier steps.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Each site, instance and secret version with which a process has started.
    used_values: BTreeSet<(usize, String, u64)>,
}

/// A change of a process in the latest step.
struct Observation {
    /// The index of the simulated worker on which the process has changed.
    site: usize,
    instance: String,
    transition: Transition,
}

/// Checks the latest step. Panics if it has violated an invariant.
pub(super) fn check(world: &mut World) {
    for observation in take_observations(world) {
        working_process_is_stopped_only_for_a_prepared_one(&observation);
        secrets_move_forward(&observation, &world.app, &mut world.memory);
        connected_site_keeps_its_lease(&observation, world);
    }
    exclusive_task_runs_at_most_once(world);
}

/// A revoked or removed value never leaves the cluster again.
pub(super) fn erased_value_is_not_sent(message: &Message, app: &App) {
    let Message::Deploy(deployment, values) = message else { return };
    for version in values {
        assert!(!app.values[version].is_erased, "the erased value {version} was sent to {}", deployment.spec.task);
    }
}

/// A worker stops a working process only if the specification that replaces it can start at that moment.
fn working_process_is_stopped_only_for_a_prepared_one(Observation { site, instance, transition }: &Observation) {
    if let Transition::Replacing(Err(reason)) = transition {
        panic!("a working task was stopped for one that cannot start: {instance} on site {site}: {reason}");
    }
}

/// A process gets an older value than one of its predecessors only after an explicit rollback of secrets.
fn secrets_move_forward(Observation { site, instance, transition }: &Observation, app: &App, memory: &mut Memory) {
    let Transition::Started(secrets) = transition else { return };
    for version in secrets.values() {
        let secret = &app.values[version].secret;
        for (newer, value) in app.values.range(version + 1..).filter(|(_, value)| value.secret == *secret) {
            let was_used = memory.used_values.contains(&(*site, instance.clone(), *newer));
            assert!(
                !was_used || value.rolled_back_on.contains(instance.as_str()),
                "an older secret is back without a rollback: {instance} on site {site} has {version} after {newer}"
            );
        }
        memory.used_values.insert((*site, instance.clone(), *version));
    }
}

/// No change lets the lease of a task expire while its worker is connected.
fn connected_site_keeps_its_lease(Observation { site, instance, transition }: &Observation, world: &World) {
    if matches!(transition, Transition::LeaseExpired) && world.sites[*site].is_online() {
        let connected_ms = world.now - world.proxies[*site].attached_at;
        assert!(connected_ms < LEASE_TERM_MS, "a lease has expired on a connected site: {instance} on site {site}");
    }
}

fn exclusive_task_runs_at_most_once(world: &World) {
    let tasks = world.sites.iter().filter_map(|site| site.task(LEDGER));
    assert!(tasks.filter(|task| task.process.is_some()).count() <= 1, "an exclusive task runs twice");
}

fn take_observations(world: &mut World) -> Vec<Observation> {
    let mut observations = Vec::new();
    for (site, worker) in world.sites.iter_mut().enumerate() {
        for task in worker.tasks.values_mut() {
            while let Some(transition) = task.transitions.pop_front() {
                observations.push(Observation { site, instance: task.machine.spec().instance.clone(), transition });
            }
        }
    }
    observations
}
