//! Tests of scheduled tasks with a simulated wall clock.

use super::*;
use longshore_wire::schedule::Schedule;
use longshore_wire::{Code, Failure};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The start of each test: a midnight in UTC.
const START_MS: u64 = 20_000 * DAY_MS;

/// Returns the specification of a task that runs on this cron schedule.
fn with_cron(cron: &str) -> TaskSpec {
    with_settings(&spec(), |settings| {
        settings.schedule =
            Some(Schedule { cron: cron.into(), time_zone: "UTC".into(), timeout_ms: None, overdue_ms: None })
    })
}

/// Returns a machine whose wall clock is one minute past `START_MS`, and that has not run yet.
fn idle_task(spec: TaskSpec) -> TaskMachine {
    let mut machine = TaskMachine::known(spec);
    assert!(!runs_at(&mut machine, START_MS + MINUTE_MS));
    machine
}

/// Advances the wall clock to `time`, completes a run if one starts, and returns whether one did.
fn runs_at(machine: &mut TaskMachine, time: u64) -> bool {
    machine.advance_schedule(time);
    let starts = tick(machine, 0) == Some(Action::Start);
    if starts {
        start(machine, 0);
        machine.finish_run(exited(0), 0);
    }
    starts
}

#[test]
fn missed_ticks_are_coalesced_into_one_run() {
    let machine = idle_task(with_cron("0 3 * * *"));
    let status = machine.status(0);
    assert_eq!((status.state, status.schedule.unwrap().next_ms), (TaskState::Scheduled, Some(START_MS + 3 * HOUR_MS)));
    let mut machine = reload(&machine);
    assert_eq!([9 * DAY_MS, 9 * DAY_MS + 1].map(|time| runs_at(&mut machine, START_MS + time)), [true, false]);
    assert_eq!(machine.status(0).schedule.unwrap().results[0].tick_ms, Some(START_MS + 8 * DAY_MS + 3 * HOUR_MS));
    assert!(!runs_at(&mut reload(&machine), START_MS + 9 * DAY_MS + 2));
    machine.advance_schedule(START_MS + 9 * DAY_MS + 3 * HOUR_MS - 5);
    assert_eq!(machine.deadline(100), Some(105));
}

#[test]
fn a_clock_that_goes_back_repeats_no_fixed_time() {
    let mut machine = idle_task(with_cron("0 4-6 * * *"));
    let times = [5 * HOUR_MS, 3 * HOUR_MS, 4 * HOUR_MS, 5 * HOUR_MS, 6 * HOUR_MS];
    assert_eq!(times.map(|time| runs_at(&mut machine, START_MS + time)), [true, false, false, false, true]);
    // Simulate a boot without a hardware clock.
    assert_eq!([MINUTE_MS, START_MS + 6 * HOUR_MS + MINUTE_MS].map(|time| runs_at(&mut machine, time)), [false, false]);
}

#[test]
fn an_interval_follows_a_correction_of_two_hours_and_waits_out_a_small_one() {
    let mut machine = idle_task(with_cron("*/15 * * * *"));
    let quarter = |count: u64| START_MS + count * 15 * MINUTE_MS;
    assert!((1..=12).all(|count| runs_at(&mut machine, quarter(count))));
    assert_eq!([quarter(12) - 2000, quarter(12)].map(|time| runs_at(&mut machine, time)), [false, false]);
    assert!(!runs_at(&mut machine, quarter(4) + MINUTE_MS));
    assert!((5..=13).all(|count| runs_at(&mut machine, quarter(count))));
}

#[test]
fn a_fixed_time_runs_if_the_schedule_began_under_a_clock_that_was_ahead() {
    let mut machine = TaskMachine::known(with_cron("0 3 * * *"));
    let times = [4 * HOUR_MS, 2 * HOUR_MS, 3 * HOUR_MS, 4 * HOUR_MS];
    assert_eq!(times.map(|time| runs_at(&mut machine, START_MS + time)), [false, false, true, false]);
}

#[test]
fn a_boot_with_an_unset_or_stale_clock_starts_no_nightly_run() {
    let noon = START_MS + 12 * HOUR_MS;
    for (cron, boot_time) in
        [("0 3 * * *", MINUTE_MS), ("0 */12 * * *", MINUTE_MS), ("0 3 * * *", START_MS - 90 * DAY_MS)]
    {
        let mut machine = TaskMachine::known(with_cron(cron));
        assert!(!runs_at(&mut machine, noon + MINUTE_MS));
        assert!(!runs_at(&mut machine, boot_time));
        assert!(!runs_at(&mut reload(&machine), noon + HOUR_MS), "{cron}");
        assert!(runs_at(&mut machine, noon + DAY_MS), "{cron}: a tick that was really missed still runs");
    }
    let mut machine = TaskMachine::known(with_cron("0 3 * * *"));
    assert_eq!([MINUTE_MS, 3 * HOUR_MS].map(|time| runs_at(&mut machine, time)), [false, false]);
    assert!(machine.status(0).message.unwrap().to_string().contains("clock is not set"));
    assert!(!runs_at(&mut machine, noon));
    assert_eq!(machine.status(0).message, None);
}

#[test]
fn an_interval_runs_while_the_clock_is_not_set() {
    let mut machine = idle_task(with_cron("*/5 * * * *"));
    assert_eq!([MINUTE_MS, 5 * MINUTE_MS].map(|time| runs_at(&mut machine, time)), [false, true]);
}

#[test]
fn exclusive_task_claims_the_ticks_that_it_skips() {
    let mut machine = idle_task(TaskSpec { exclusive: true, ..with_cron("0 * * * *") });
    machine.grant_lease(spec().revision, super::lease(0, 30_000));
    machine.handle_claim_response(Ok(()));
    start(&mut machine, 0);
    machine.advance_schedule(START_MS + HOUR_MS);
    assert_eq!(machine.claim_to_send(0).unwrap().tick_ms, START_MS + HOUR_MS);
    machine.handle_claim_response(Err(Failure::new(Code::Conflict, "taken")));
    assert_eq!(machine.claim_to_send(0), None);
    machine.finish_run(exited(0), 0);
    assert_eq!(machine.status(0).schedule.unwrap().results[0].skipped, 1);
}

#[test]
fn schedule_follows_a_large_backward_clock_correction() {
    let mut machine = idle_task(with_cron("0 * * * *"));
    let times = [900 * DAY_MS, 2 * MINUTE_MS, HOUR_MS];
    assert_eq!(times.map(|time| runs_at(&mut machine, START_MS + time)), [true, false, true]);
}

#[test]
fn ticks_during_a_run_or_a_pause_are_skipped() {
    let mut machine = idle_task(with_cron("0 * * * *"));
    machine.advance_schedule(START_MS + HOUR_MS);
    start(&mut machine, 0);
    let running = machine.status(0);
    machine.advance_schedule(START_MS + 2 * HOUR_MS);
    assert_eq!((tick(&mut machine, 0), machine.status(0)), (None, running));
    machine.finish_run(exited(1), 0);
    assert!(!runs_at(&mut machine, START_MS + 2 * HOUR_MS + 1), "a failed run is not repeated either");
    assert_eq!(machine.status(0).schedule.unwrap().results[0].skipped, 1);
    assign(&mut machine, TaskSpec { paused: true, update: 1, ..with_cron("0 * * * *") }, 0);
    assert!(!runs_at(&mut machine, START_MS + 3 * HOUR_MS));
    assign(&mut machine, TaskSpec { update: 2, ..with_cron("0 * * * *") }, 0);
    assert_eq!([3 * HOUR_MS + 1, 4 * HOUR_MS].map(|time| runs_at(&mut machine, START_MS + time)), [false, true]);
}

#[test]
fn run_interrupted_by_a_reboot_fails_and_later_ticks_still_run() {
    let mut machine = idle_task(with_cron("0 * * * *"));
    machine.advance_schedule(START_MS + HOUR_MS);
    start(&mut machine, 0);
    for (time, runs_again) in [(HOUR_MS + MINUTE_MS, false), (2 * HOUR_MS + MINUTE_MS, true)] {
        let mut machine = reload(&machine);
        machine.advance_schedule(START_MS + time);
        machine.finish_run(exited(None), 0);
        assert_eq!(machine.status(0).schedule.unwrap().failures, 1);
        assert_eq!(runs_at(&mut machine, START_MS + time), runs_again);
    }
}

#[test]
fn an_upgrade_starts_no_run_and_keeps_the_results() {
    let mut machine = idle_task(with_cron("0 3 * * *"));
    assert!(runs_at(&mut machine, START_MS + 3 * HOUR_MS));
    for (revision, cron) in [(8, "0 3 * * *"), (9, "0 4 * * *")] {
        assign(&mut machine, TaskSpec { revision, ..with_cron(cron) }, 0);
        assert!(!runs_at(&mut machine, START_MS + 5 * HOUR_MS));
    }
    assert!(runs_at(&mut machine, START_MS + DAY_MS + 4 * HOUR_MS));
    assert_eq!(machine.status(0).schedule.unwrap().runs, 2);
}

#[test]
fn manual_request_during_a_run_waits_for_its_exit_and_runs_once() {
    let mut machine = idle_task(with_cron("0 * * * *"));
    machine.advance_schedule(START_MS + HOUR_MS);
    start(&mut machine, 0);
    assign(&mut machine, TaskSpec { update: 5, run_request: 5, ..with_cron("0 * * * *") }, 0);
    assert!(!runs_at(&mut machine, START_MS + HOUR_MS));
    machine.finish_run(exited(0), 0);
    assert_eq!([1, 2].map(|time| runs_at(&mut machine, START_MS + HOUR_MS + time)), [true, false]);
    assert!(!runs_at(&mut reload(&machine), START_MS + HOUR_MS + 3));
}

/// An exclusive task starts a scheduled run only after the cluster has granted its claim for that scheduled time.
#[test]
fn exclusive_task_runs_only_granted_ticks() {
    let mut machine = idle_task(TaskSpec { exclusive: true, ..with_cron("0 * * * *") });
    assert_eq!(machine.claim_to_send(0), None, "the task has no lease");
    machine.grant_lease(spec().revision, super::lease(0, 30_000));
    assert_eq!(machine.claim_to_send(0).unwrap().tick_ms, START_MS, "this tick may have passed during a move");
    machine.handle_claim_response(Err(Failure::new(Code::Conflict, "taken")));
    assert_eq!(machine.status(0).state, TaskState::Scheduled);
    assert!(!runs_at(&mut machine, START_MS + HOUR_MS));
    machine.handle_claim_response(Err(Failure::new(Code::NoQuorum, "no response")));
    assert!(!runs_at(&mut machine, START_MS + HOUR_MS + 1));
    assert_eq!(reload(&machine).scheduled.claim(machine.spec()), machine.claim_to_send(0));
    machine.handle_claim_response(Ok(()));
    assert!(runs_at(&mut machine, START_MS + HOUR_MS + 2));
}

#[test]
fn a_run_fails_at_its_timeout_or_when_it_cannot_start() {
    let mut spec = with_cron("0 * * * *");
    spec.settings.schedule.as_mut().unwrap().timeout_ms = Some(MINUTE_MS);
    let mut machine = idle_task(spec);
    machine.advance_schedule(START_MS + HOUR_MS);
    start(&mut machine, 0);
    tick(&mut machine, MINUTE_MS);
    assert_eq!(stop_deadlines(&machine).unwrap().0, MINUTE_MS);
    machine.finish_run(exited(0), MINUTE_MS);
    machine.advance_schedule(START_MS + 2 * HOUR_MS);
    for attempt in 2..9 {
        start(&mut machine, attempt * MINUTE_MS);
        machine
            .finish_run(RunOutcome::NotStarted { reason: "no engine".into(), permanent: false }, attempt * MINUTE_MS);
    }
    let results = machine.status(0).schedule.unwrap().results;
    let failures: Vec<_> = results.into_iter().map(|result| result.failure.unwrap().to_string()).collect();
    assert_eq!(failures, ["timed out after 1m", "no engine"]);
}

#[test]
fn task_whose_file_was_lost_during_a_run_keeps_to_its_schedule() {
    let spec = with_cron("0 * * * *");
    let orphan = TaskMachine::orphan(&spec.task, None, 0);
    let mut machine = TaskMachine { adoptable_revision: Some(spec.revision), ..orphan };
    assign(&mut machine, spec, 0);
    machine.advance_schedule(START_MS + MINUTE_MS);
    assert_eq!(stop_deadlines(&machine), None, "the run is adopted");
    machine.finish_run(exited(0), 0);
    assert_eq!([2 * MINUTE_MS, HOUR_MS].map(|time| runs_at(&mut machine, START_MS + time)), [false, true]);
}
