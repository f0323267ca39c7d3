//! Tests of the task state machine, without processes.

mod schedules;

use super::*;
use crate::tasks::guard::Deadlines;
use crate::testing::with_settings;
use longshore_wire::task::Ready;

fn spec() -> TaskSpec {
    crate::testing::spec("t-1", &["x"])
}

fn tick(machine: &mut Machine, now: u64) -> Option<Action> {
    machine.tick(Activity::default(), now)
}

fn start(machine: &mut Machine, now: u64) {
    assert_eq!(tick(machine, now), Some(Action::Start));
    machine.begin(now);
    machine.run_mut().unwrap().heard(None, now);
}

fn started(spec: TaskSpec) -> Machine {
    let mut machine = Machine::new(spec);
    start(&mut machine, 0);
    machine
}

fn exit(code: impl Into<Option<i32>>) -> End {
    End::Ran { code: code.into(), cause: None, how: "ended".into() }
}

fn stop_of(machine: &Machine) -> Option<(u64, u64)> {
    machine.run().unwrap().wish().stop.map(|Deadlines { term, kill }| (term, kill))
}

/// Round-trips a task through its stored form, as a worker restart does.
fn reread(machine: &Machine) -> Machine {
    let stored = serde_json::to_vec(&StoredTask::from(machine.clone())).unwrap();
    serde_json::from_slice::<StoredTask>(&stored).unwrap().into()
}

#[test]
fn restart_backoff_doubles_up_to_a_minute_and_resets_after_a_long_run() {
    let mut machine = started(spec());
    let mut now = 0;
    for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
        machine.ended(exit(1), now);
        now += seconds * 1000;
        assert_eq!((tick(&mut machine, now - 1), machine.deadline(now - 1)), (None, Some(now)));
        start(&mut machine, now);
    }
    assert_eq!(machine.status(now).restarts, 8);
    machine.ended(exit(1), now + STEADY);
    assert_eq!(machine.deadline(now), Some(now + STEADY + 1000));
}

#[test]
fn restart_policy_determines_the_state_after_a_run() {
    use TaskState::{Complete, Failed, Pending, Stopped};
    let by_guard = |cause| End::Ran { code: Some(0), cause: Some(cause), how: String::new() };
    let not_started = |permanent| End::NotStarted { why: String::new(), permanent };
    for (end, is_interrupted, expected) in [
        (exit(0), false, [Pending, Complete, Complete]),
        (exit(1), false, [Pending, Pending, Failed]),
        (exit(None), false, [Pending, Pending, Failed]),
        (exit(0), true, [Pending, Pending, Stopped]),
        (by_guard(Cause::Shutdown), false, [Pending, Pending, Stopped]),
        (by_guard(Cause::Lease), false, [Pending; 3]),
        (not_started(false), false, [Pending; 3]),
        (not_started(true), false, [Failed; 3]),
    ] {
        let states = [RestartPolicy::Always, RestartPolicy::OnFailure, RestartPolicy::Never].map(|restart| {
            let mut machine = started(with_settings(&spec(), |settings| settings.restart = restart));
            if is_interrupted {
                machine.interrupt(1000, 1);
            }
            let mut machine = reread(&machine);
            machine.ended(end.clone(), 2);
            machine.status(2).state
        });
        assert_eq!(states, expected, "{end:?}");
    }
}

#[test]
fn task_is_running_only_once_ready_and_does_not_start_while_paused() {
    for (ready, later) in [(Ready::After(500), TaskState::Running), (Ready::Socket, TaskState::Starting)] {
        let mut machine = Machine::new(TaskSpec { paused: true, ..spec() });
        assert_eq!((tick(&mut machine, 0), machine.status(0).state), (None, TaskState::Paused));
        machine.order(TaskSpec { update: 2, ..with_settings(&spec(), |settings| settings.ready = ready) }, 0);
        machine.order(TaskSpec { paused: true, update: 1, ..spec() }, 0);
        start(&mut machine, 0);
        for (now, ready, state) in
            [(499, false, TaskState::Starting), (500, false, later), (501, true, TaskState::Running)]
        {
            machine.tick(Activity { ready, ..Activity::default() }, now);
            assert_eq!(machine.status(now).state, state);
        }
    }
}

fn lease(asked: u64, millis: u64) -> Lease {
    Lease { asked, length: millis.try_into().unwrap() }
}

#[test]
fn short_lease_overrides_a_longer_stop_timeout() {
    let mut machine = Machine::new(TaskSpec {
        exclusive: true,
        ..with_settings(&spec(), |settings| settings.stop_timeout_ms = Some(600_000))
    });
    machine.leased(1, lease(0, 6000));
    assert_eq!(tick(&mut machine, 3000), None, "half of the lease has elapsed");
    machine.leased(1, lease(4000, 6000));
    start(&mut machine, 4000);
    machine.stop(600_000, 4000);
    let deadlines = machine.run().unwrap().wish().deadlines().unwrap();
    assert!(deadlines.term <= 10_000 && deadlines.kill == 12_000, "{deadlines:?}");
}

#[test]
fn an_exclusive_task_starts_only_under_a_fresh_lease_for_its_revision() {
    let mut machine = Machine::new(TaskSpec { exclusive: true, ..spec() });
    machine.leased(2, lease(0, 30_000));
    assert_eq!(tick(&mut machine, 0), None);
    machine.leased(1, lease(0, 30_000));
    assert_eq!(tick(&mut reread(&machine), 0), None);
    assert_eq!(tick(&mut machine, 15_000), None, "the grant was processed too late");
    machine.leased(1, lease(20_000, 30_000));
    start(&mut machine, 21_000);
    assert_eq!(machine.run().unwrap().wish().lease, Some(20_000));
    machine.run_mut().unwrap().heard(Some(Cause::Lease), 50_000);
    machine.leased(1, lease(51_000, 30_000));
    assert_eq!(machine.run().unwrap().wish().lease, Some(20_000), "an expired lease must not be renewed");
    machine.ended(End::Ran { code: Some(0), cause: Some(Cause::Lease), how: String::new() }, 52_000);
    start(&mut machine, 52_000);
}

#[test]
fn higher_revision_is_reported_only_after_the_old_process_has_drained_and_exited() {
    let mut machine = started(spec());
    machine.order(spec(), 1);
    assert_eq!(stop_of(&machine), None);
    machine.order(TaskSpec { revision: 9, ..spec() }, 1000);
    assert_eq!((tick(&mut machine, 1000), stop_of(&machine)), (None, Some((31_000, 41_000))));
    machine.tick(Activity { drained: true, ..Activity::default() }, 2000);
    assert_eq!(stop_of(&machine), Some((2000, 12_000)));
    assert_eq!((machine.status(2000).revision, machine.status(2000).state), (1, TaskState::Stopping));
    machine.ended(exit(143), 3000);
    start(&mut machine, 3000);
    let status = machine.status(3000);
    assert_eq!((status.revision, status.restarts, status.exit_code), (9, 0, None));
}

#[test]
fn after_a_stop_only_a_higher_revision_starts() {
    for (revision, action) in [(1, Action::Forget), (2, Action::Start)] {
        let mut machine = started(spec());
        machine.stop(10_000, 0);
        machine.stop(10_000, 4000);
        let mut machine = reread(&machine);
        machine.order(TaskSpec { revision, update: 5, ..spec() }, 4000);
        assert_eq!(stop_of(&machine), Some((5000, 10_000)));
        machine.ended(exit(143), 6000);
        assert_eq!(tick(&mut machine, 6000), Some(action));
    }
}

#[test]
fn partition_is_reported_until_the_task_releases_it_or_exits() {
    let changed = |follows| {
        let mut machine = started(TaskSpec { partitions: [(0, 1), (1, 1)].into(), ..spec() });
        machine.order(TaskSpec { partitions: [(1, 1), (2, 7)].into(), update: 7, ..spec() }, 5000);
        machine.tick(Activity { follows, ..Activity::default() }, 5000);
        assert_eq!((machine.status(5000).partitions, machine.status(5000).update), (vec![0, 1, 2], 7));
        machine
    };
    let mut willing = changed(true);
    let told = willing.run().unwrap().partitions();
    assert_eq!((told.keep, told.release), ([(1, 1), (2, 7)].into(), [(0, 1)].into()));
    willing.tick(Activity { released: [0].into(), ..Activity::default() }, 6000);
    assert_eq!((willing.status(6000).partitions, willing.deadline(6000)), (vec![1, 2], None));

    let mut slow = changed(true);
    assert_eq!((stop_of(&slow), slow.deadline(5000)), (None, Some(35_000)));
    tick(&mut slow, 35_000);
    for mut machine in [slow, changed(false)] {
        assert!(stop_of(&machine).is_some());
        machine.ended(exit(143), 36_000);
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
    machine.order(TaskSpec { update: 9, partitions: [(0, 5), (1, 9)].into(), ..first }, 1);
    machine.ended(exit(0), 2);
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
        machine.order(TaskSpec { revision: 9, ..spec() }, 0);
        machine.tick(Activity { drained: true, ..Activity::default() }, 0);
        assert_eq!(stop_of(&machine), Some((0, grace)));
    }
}

#[test]
fn task_that_dropped_events_in_an_earlier_run_does_not_complete() {
    let mut machine = started(with_settings(&spec(), |settings| settings.restart = RestartPolicy::OnFailure));
    machine.run_mut().unwrap().losses = Losses { dropped: 2, invalid: 1 };
    machine = reread(&machine);
    machine.ended(exit(1), 0);
    machine = reread(&machine);
    start(&mut machine, 1000);
    machine.ended(exit(0), 1000);
    let TaskStatus { state, message, .. } = machine.status(1000);
    assert_eq!(
        (state, &*message.unwrap().to_string()),
        (TaskState::Failed, "2 events dropped; 1 event invalid; ended")
    );
}
