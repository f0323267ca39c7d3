//! Tests of the task state machine, without processes.

mod deployments;
mod schedules;

use super::*;
use crate::tasks::process::lifecycle::Deadlines;
use crate::tasks::process::lifecycle::{Lease, RunOutcome, StopCause};
use crate::testing::with_settings;
use longshore_wire::deployment::Deployment;
use longshore_wire::task::{Ready, RestartPolicy, TaskStatus};
use longshore_wire::verdict::STABLE_RUN_MS;
use std::collections::BTreeSet;

/// Returns the default specification of the test task `t-1`.
fn spec() -> TaskSpec {
    crate::testing::spec("t-1", &["x"])
}

/// Advances the machine to `now`, without any activity on the task's socket.
fn tick(machine: &mut TaskMachine, now: u64) -> Option<Action> {
    machine.tick(SocketActivity::default(), now)
}

/// Asserts that the machine wants to start a run at `now`, and simulates that start.
fn start(machine: &mut TaskMachine, now: u64) {
    assert_eq!(tick(machine, now), Some(Action::Start));
    machine.start_run(now);
    machine.run_mut().unwrap().record_guard_status(None, now);
}

/// Sends a specification that replaces the process if its revision is higher.
fn assign(machine: &mut TaskMachine, spec: TaskSpec, now: u64) {
    machine.deploy(Deployment { restart_revision: spec.revision, ..spec.into() }, now);
}

/// Returns a machine whose first run started at time 0.
fn started(spec: TaskSpec) -> TaskMachine {
    let mut machine = TaskMachine::known(spec);
    start(&mut machine, 0);
    machine
}

/// Returns the outcome of a run whose process has exited with `code`.
fn exited(code: impl Into<Option<i32>>) -> RunOutcome {
    RunOutcome::Exited { code: code.into(), cause: None, description: "ended".into() }
}

/// Returns when the current run gets SIGTERM and SIGKILL, if a stop was requested.
fn stop_deadlines(machine: &TaskMachine) -> Option<(u64, u64)> {
    machine.run().unwrap().desired_state().stop.map(|Deadlines { term, kill }| (term, kill))
}

/// Round-trips a task through its stored form, as a worker restart does.
fn reload(machine: &TaskMachine) -> TaskMachine {
    let stored = serde_json::to_vec(&StoredTask::from(machine.clone())).unwrap();
    serde_json::from_slice::<StoredTask>(&stored).unwrap().into()
}

#[test]
fn restart_backoff_doubles_up_to_a_minute_and_resets_after_a_long_run() {
    let mut machine = started(spec());
    let mut now = 0;
    for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
        machine.finish_run(exited(1), now);
        now += seconds * 1000;
        assert_eq!((tick(&mut machine, now - 1), machine.deadline(now - 1)), (None, Some(now)));
        start(&mut machine, now);
    }
    assert_eq!(machine.status(now).restarts, 8);
    for age_ms in [STABLE_RUN_MS / 2, STABLE_RUN_MS] {
        tick(&mut machine, now + age_ms);
    }
    machine.finish_run(exited(1), now + STABLE_RUN_MS);
    assert_eq!(machine.deadline(now), Some(now + STABLE_RUN_MS + 1000));
}

#[test]
fn restart_policy_determines_the_state_after_a_run() {
    use TaskState::{Complete, Failed, Pending, Stopped};
    let stopped_by_guard = |cause| RunOutcome::Exited { code: Some(0), cause: Some(cause), description: String::new() };
    let not_started = |permanent| RunOutcome::NotStarted { reason: String::new(), permanent };
    for (outcome, is_interrupted, expected) in [
        (exited(0), false, [Pending, Complete, Complete]),
        (exited(1), false, [Pending, Pending, Failed]),
        (exited(None), false, [Pending, Pending, Failed]),
        (exited(0), true, [Pending, Pending, Stopped]),
        (stopped_by_guard(StopCause::Shutdown), false, [Pending, Pending, Stopped]),
        (stopped_by_guard(StopCause::Lease), false, [Pending; 3]),
        (not_started(false), false, [Pending; 3]),
        (not_started(true), false, [Failed; 3]),
    ] {
        let states = [RestartPolicy::Always, RestartPolicy::OnFailure, RestartPolicy::Never].map(|restart| {
            let mut machine = started(with_settings(&spec(), |settings| settings.restart = restart));
            if is_interrupted {
                machine.process.interrupt(1000, 1);
            }
            let mut machine = reload(&machine);
            machine.finish_run(outcome.clone(), 2);
            machine.status(2).state
        });
        assert_eq!(states, expected, "{outcome:?}");
    }
}

#[test]
fn task_is_running_only_once_ready_and_does_not_start_while_paused() {
    for (ready, state_after_delay) in [(Ready::After(500), TaskState::Running), (Ready::Socket, TaskState::Starting)] {
        let spec = || with_settings(&spec(), |settings| settings.ready = ready);
        let mut machine = TaskMachine::known(TaskSpec { paused: true, ..spec() });
        assert_eq!((tick(&mut machine, 0), machine.status(0).state), (None, TaskState::Paused));
        assign(&mut machine, TaskSpec { update: 2, ..spec() }, 0);
        assign(&mut machine, TaskSpec { paused: true, update: 1, ..spec() }, 0);
        start(&mut machine, 0);
        for (now, ready, state) in
            [(499, false, TaskState::Starting), (500, false, state_after_delay), (501, true, TaskState::Running)]
        {
            machine.tick(SocketActivity { ready, ..SocketActivity::default() }, now);
            assert_eq!(machine.status(now).state, state);
        }
    }
}

/// Builds a lease that was requested at the given boot-clock time, in milliseconds.
fn lease(requested_at: u64, length_ms: u64) -> Lease {
    Lease { requested_at, length: length_ms.try_into().unwrap() }
}

#[test]
fn short_lease_overrides_a_longer_stop_timeout() {
    let mut machine = TaskMachine::known(TaskSpec {
        exclusive: true,
        ..with_settings(&spec(), |settings| settings.stop_timeout_ms = Some(600_000))
    });
    machine.grant_lease(1, lease(0, 6000));
    assert_eq!(tick(&mut machine, 3000), None, "half of the lease has elapsed");
    machine.grant_lease(1, lease(4000, 6000));
    start(&mut machine, 4000);
    machine.process.stop(600_000, 4000);
    let deadlines = machine.run().unwrap().desired_state().deadlines().unwrap();
    assert!(deadlines.term <= 10_000 && deadlines.kill == 12_000, "{deadlines:?}");
}

#[test]
fn an_exclusive_task_starts_only_under_a_fresh_lease_for_its_revision() {
    let mut machine = TaskMachine::known(TaskSpec { exclusive: true, ..spec() });
    machine.grant_lease(2, lease(0, 30_000));
    assert_eq!(tick(&mut machine, 0), None);
    machine.grant_lease(1, lease(0, 30_000));
    assert_eq!(tick(&mut reload(&machine), 0), None);
    assert_eq!(tick(&mut machine, 15_000), None, "the grant was processed too late");
    machine.grant_lease(1, lease(20_000, 30_000));
    start(&mut machine, 21_000);
    assert_eq!(machine.run().unwrap().desired_state().lease, Some(20_000));
    machine.run_mut().unwrap().record_guard_status(Some(StopCause::Lease), 50_000);
    machine.grant_lease(1, lease(51_000, 30_000));
    assert_eq!(machine.run().unwrap().desired_state().lease, Some(20_000), "an expired lease must not be renewed");
    machine.finish_run(
        RunOutcome::Exited { code: Some(0), cause: Some(StopCause::Lease), description: String::new() },
        52_000,
    );
    start(&mut machine, 52_000);
}

#[test]
fn higher_revision_starts_only_after_the_old_process_has_drained_and_exited() {
    let mut machine = started(spec());
    assign(&mut machine, spec(), 1);
    assert_eq!(stop_deadlines(&machine), None);
    assign(&mut machine, TaskSpec { revision: 9, ..spec() }, 1000);
    assert_eq!((tick(&mut machine, 1000), stop_deadlines(&machine)), (None, Some((31_000, 41_000))));
    machine.tick(SocketActivity { drained: true, ..SocketActivity::default() }, 2000);
    assert_eq!(stop_deadlines(&machine), Some((2000, 12_000)));
    assert_eq!((machine.status(2000).started_revision(), machine.status(2000).state), (1, TaskState::Stopping));
    machine.finish_run(exited(143), 3000);
    start(&mut machine, 3000);
    let status = machine.status(3000);
    assert_eq!((status.revision, status.restarts, status.exit_code), (9, 0, None));
}

#[test]
fn after_a_stop_only_a_higher_revision_starts() {
    for (revision, action) in [(1, Action::Remove), (2, Action::Start)] {
        let mut machine = started(spec());
        machine.process.stop(10_000, 0);
        machine.process.stop(10_000, 4000);
        let mut machine = reload(&machine);
        assign(&mut machine, TaskSpec { revision, update: 5, ..spec() }, 4000);
        assert_eq!(stop_deadlines(&machine), Some((5000, 10_000)));
        machine.finish_run(exited(143), 6000);
        assert_eq!(tick(&mut machine, 6000), Some(action));
    }
}

#[test]
fn partition_is_reported_until_the_task_releases_it_or_exits() {
    let after_reassignment = |is_watching| {
        let mut machine = started(TaskSpec { partitions: [(0, 1), (1, 1)].into(), ..spec() });
        assign(&mut machine, TaskSpec { partitions: [(1, 1), (2, 7)].into(), update: 7, ..spec() }, 5000);
        machine.tick(SocketActivity { is_watching, ..SocketActivity::default() }, 5000);
        assert_eq!((machine.status(5000).partitions, machine.status(5000).update), (vec![0, 1, 2], 7));
        machine
    };
    let mut cooperative = after_reassignment(true);
    let partitions = cooperative.run().unwrap().partitions();
    assert_eq!((partitions.held, partitions.to_release), ([(1, 1), (2, 7)].into(), [(0, 1)].into()));
    cooperative.tick(SocketActivity { released: [0].into(), ..SocketActivity::default() }, 6000);
    assert_eq!((cooperative.status(6000).partitions, cooperative.run().unwrap().deadline()), (vec![1, 2], None));

    let mut slow = after_reassignment(true);
    assert_eq!((stop_deadlines(&slow), slow.run().unwrap().deadline()), (None, Some(35_000)));
    tick(&mut slow, 35_000);
    for mut machine in [slow, after_reassignment(false)] {
        assert!(stop_deadlines(&machine).is_some());
        machine.finish_run(exited(143), 36_000);
        start(&mut machine, 36_000);
        assert_eq!((machine.status(36_000).partitions, machine.status(36_000).restarts), (vec![1, 2], 0));
    }
}

#[test]
fn partition_that_the_process_never_received_is_not_complete() {
    let first = TaskSpec {
        update: 5,
        partitions: [(0, 5)].into(),
        ..with_settings(&spec(), |settings| settings.restart = RestartPolicy::OnFailure)
    };
    let mut machine = started(first.clone());
    assign(&mut machine, TaskSpec { update: 9, partitions: [(0, 5), (1, 9)].into(), ..first }, 1);
    machine.finish_run(exited(0), 2);
    assert_eq!((machine.status(2).state, machine.status(2).update), (TaskState::Complete, 5));
}

#[test]
fn a_replaced_task_gets_its_stop_timeout() {
    for (runtime, stop_timeout_ms, grace) in [("exec", None, 10_000), ("troy", None, 90_000), ("troy", Some(500), 500)]
    {
        let mut machine = started(TaskSpec {
            runtime: runtime.into(),
            ..with_settings(&spec(), |settings| settings.stop_timeout_ms = stop_timeout_ms)
        });
        assign(&mut machine, TaskSpec { revision: 9, ..spec() }, 0);
        machine.tick(SocketActivity { drained: true, ..SocketActivity::default() }, 0);
        assert_eq!(stop_deadlines(&machine), Some((0, grace)));
    }
}

#[test]
fn task_that_dropped_events_in_an_earlier_run_does_not_complete() {
    let mut machine = started(with_settings(&spec(), |settings| settings.restart = RestartPolicy::OnFailure));
    machine.run_mut().unwrap().losses = EventLosses { dropped: 2, invalid: 1 };
    machine = reload(&machine);
    machine.finish_run(exited(1), 0);
    machine = reload(&machine);
    start(&mut machine, 1000);
    machine.finish_run(exited(0), 1000);
    let TaskStatus { state, message, .. } = machine.status(1000);
    assert_eq!(
        (state, &*message.unwrap().to_string()),
        (TaskState::Failed, "2 events dropped; 1 event invalid; ended")
    );
}

#[test]
fn losses_survive_a_new_revision_and_a_restart_of_the_worker() {
    let mut machine = started(spec());
    let run = machine.run_mut().unwrap();
    run.losses = EventLosses { dropped: 2, invalid: 0 };
    run.drop_cause = Some("rejected".to_owned().into());
    assign(&mut machine, TaskSpec { revision: spec().revision + 1, ..spec() }, 0);
    machine.finish_run(exited(0), 0);
    machine = reload(&machine);
    start(&mut machine, 0);
    let TaskStatus { message, delivery, .. } = machine.status(0);
    assert_eq!(message.unwrap().to_string(), "2 events dropped in total");
    let delivery = delivery.unwrap();
    assert_eq!((delivery.losses.dropped, &*delivery.drop_cause.unwrap().to_string()), (2, "rejected"));
}

#[test]
fn blockage_survives_a_restart_of_the_worker_and_ends_with_its_process() {
    let mut machine = started(spec());
    let cause = "refused".to_owned().into();
    let blocked = Some(longshore_wire::delivery::Blockage { cause, since_ms: 1, intermittent: false });
    let run = machine.run_mut().unwrap();
    run.ready = true;
    run.throughput.update(Throughput { blocked, ..Throughput::default() }, 0);
    machine = reload(&machine);
    assert_eq!(machine.status(0).message.unwrap().to_string(), "blocked: refused");
    machine.finish_run(exited(1), 0);
    assert_eq!(machine.status(0).delivery, None);
}

#[test]
fn stopped_task_is_removed_only_when_the_cluster_has_its_last_losses() {
    let losses = EventLosses { dropped: 2, invalid: 0 };
    let mut machine = started(spec());
    machine.losses.recorded = Some(EventLosses::default());
    machine.process.stop(1000, 0);
    machine.run_mut().unwrap().losses = losses;
    machine.finish_run(exited(1), 0);
    machine = reload(&machine);
    assert_eq!(tick(&mut machine, 60_000), None);
    let status = machine.status(60_000);
    assert_eq!((status.state, status.delivery.unwrap().losses), (TaskState::Stopping, losses));
    for recorded in [Some(losses), None] {
        machine.losses.recorded = recorded;
        assert_eq!(tick(&mut machine, 60_000), Some(Action::Remove));
    }
}
