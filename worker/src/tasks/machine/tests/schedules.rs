//! Tests of scheduled tasks with a simulated wall clock.

use super::*;
use longshore_wire::schedule::Schedule;
use longshore_wire::{Code, Failure};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The start of each test: a midnight in UTC.
const START: u64 = 20_000 * DAY;

fn with_cron(cron: &str) -> TaskSpec {
    with_settings(&spec(), |settings| {
        settings.schedule = Some(Schedule { cron: cron.into(), time_zone: "UTC".into(), timeout_ms: None })
    })
}

fn waiting(spec: TaskSpec) -> Machine {
    let mut machine = Machine::new(spec);
    assert!(!runs_at(&mut machine, START + MINUTE));
    machine
}

/// Advances the wall clock to `time`, completes a run if one starts, and returns whether one did.
fn runs_at(machine: &mut Machine, time: u64) -> bool {
    machine.read_clock(time);
    let starts = tick(machine, 0) == Some(Action::Start);
    if starts {
        start(machine, 0);
        machine.ended(exit(0), 0);
    }
    starts
}

#[test]
fn missed_ticks_are_coalesced_into_one_run() {
    let machine = waiting(with_cron("0 3 * * *"));
    let status = machine.status(0);
    assert_eq!((status.state, status.schedule.unwrap().next_ms), (TaskState::Scheduled, Some(START + 3 * HOUR)));
    let mut machine = reread(&machine);
    assert_eq!([9 * DAY, 9 * DAY + 1].map(|time| runs_at(&mut machine, START + time)), [true, false]);
    assert_eq!(machine.status(0).schedule.unwrap().results[0].tick_ms, Some(START + 8 * DAY + 3 * HOUR));
    assert!(!runs_at(&mut reread(&machine), START + 9 * DAY + 2));
    machine.read_clock(START + 9 * DAY + 3 * HOUR - 5);
    assert_eq!(machine.deadline(100), Some(105));
}

#[test]
fn a_clock_that_goes_back_repeats_no_tick() {
    let mut machine = waiting(with_cron("0 * * * *"));
    let looks = [5 * HOUR, 3 * HOUR, 4 * HOUR, 5 * HOUR, 6 * HOUR];
    assert_eq!(looks.map(|time| runs_at(&mut machine, START + time)), [true, false, false, false, true]);
    // Simulate a boot without a hardware clock.
    assert_eq!([MINUTE, START + 6 * HOUR + MINUTE].map(|time| runs_at(&mut machine, time)), [false, false]);
}

#[test]
fn schedule_follows_a_large_backward_clock_correction() {
    let mut machine = waiting(with_cron("0 * * * *"));
    let looks = [900 * DAY, 2 * MINUTE, HOUR];
    assert_eq!(looks.map(|time| runs_at(&mut machine, START + time)), [true, false, true]);
}

#[test]
fn ticks_during_a_run_or_a_pause_are_skipped() {
    let mut machine = waiting(with_cron("0 * * * *"));
    machine.read_clock(START + HOUR);
    start(&mut machine, 0);
    let running = machine.status(0);
    machine.read_clock(START + 2 * HOUR);
    assert_eq!((tick(&mut machine, 0), machine.status(0)), (None, running));
    machine.ended(exit(1), 0);
    assert!(!runs_at(&mut machine, START + 2 * HOUR + 1), "a failed run is not repeated either");
    assert_eq!(machine.status(0).schedule.unwrap().results[0].skipped, 1);
    machine.order(TaskSpec { paused: true, update: 1, ..with_cron("0 * * * *") }, 0);
    assert!(!runs_at(&mut machine, START + 3 * HOUR));
    machine.order(TaskSpec { update: 2, ..with_cron("0 * * * *") }, 0);
    assert_eq!([3 * HOUR + 1, 4 * HOUR].map(|time| runs_at(&mut machine, START + time)), [false, true]);
}

#[test]
fn run_interrupted_by_a_reboot_fails_and_later_ticks_still_run() {
    let mut machine = waiting(with_cron("0 * * * *"));
    machine.read_clock(START + HOUR);
    start(&mut machine, 0);
    for (time, runs_again) in [(HOUR + MINUTE, false), (2 * HOUR + MINUTE, true)] {
        let mut machine = reread(&machine);
        machine.read_clock(START + time);
        machine.ended(exit(None), 0);
        assert_eq!(machine.status(0).schedule.unwrap().failures, 1);
        assert_eq!(runs_at(&mut machine, START + time), runs_again);
    }
}

#[test]
fn an_upgrade_starts_no_run_and_keeps_the_results() {
    let mut machine = waiting(with_cron("0 3 * * *"));
    assert!(runs_at(&mut machine, START + 3 * HOUR));
    for (revision, cron) in [(8, "0 3 * * *"), (9, "0 4 * * *")] {
        machine.order(TaskSpec { revision, ..with_cron(cron) }, 0);
        assert!(!runs_at(&mut machine, START + 5 * HOUR));
    }
    assert!(runs_at(&mut machine, START + DAY + 4 * HOUR));
    assert_eq!(machine.status(0).schedule.unwrap().runs, 2);
}

#[test]
fn manual_request_during_a_run_waits_for_its_exit_and_runs_once() {
    let mut machine = waiting(with_cron("0 * * * *"));
    machine.read_clock(START + HOUR);
    start(&mut machine, 0);
    machine.order(TaskSpec { update: 5, run_request: 5, ..with_cron("0 * * * *") }, 0);
    assert!(!runs_at(&mut machine, START + HOUR));
    machine.ended(exit(0), 0);
    assert_eq!([1, 2].map(|time| runs_at(&mut machine, START + HOUR + time)), [true, false]);
    assert!(!runs_at(&mut reread(&machine), START + HOUR + 3));
}

#[test]
fn exclusive_task_runs_only_granted_ticks() {
    let mut machine = waiting(TaskSpec { exclusive: true, ..with_cron("0 * * * *") });
    assert_eq!(machine.claim(0), None, "the task has no lease");
    machine.leased(spec().revision, super::lease(0, 30_000));
    assert_eq!(machine.claim(0).unwrap().tick_ms, START, "this tick may have passed during a move");
    machine.claim_answered(Err(Failure::new(Code::Conflict, "taken")));
    assert_eq!(machine.status(0).state, TaskState::Scheduled);
    assert!(!runs_at(&mut machine, START + HOUR));
    machine.claim_answered(Err(Failure::new(Code::NoQuorum, "no response")));
    assert!(!runs_at(&mut machine, START + HOUR + 1));
    assert_eq!(reread(&machine).open_claim(), machine.claim(0));
    machine.claim_answered(Ok(()));
    assert!(runs_at(&mut machine, START + HOUR + 2));
}

#[test]
fn a_run_fails_at_its_timeout_or_when_it_cannot_start() {
    let mut spec = with_cron("0 * * * *");
    spec.settings.schedule.as_mut().unwrap().timeout_ms = Some(MINUTE);
    let mut machine = waiting(spec);
    machine.read_clock(START + HOUR);
    start(&mut machine, 0);
    tick(&mut machine, MINUTE);
    assert_eq!(stop_of(&machine).unwrap().0, MINUTE);
    machine.ended(exit(0), MINUTE);
    machine.read_clock(START + 2 * HOUR);
    for attempt in 2..9 {
        start(&mut machine, attempt * MINUTE);
        machine.ended(End::NotStarted { why: "no engine".into(), permanent: false }, attempt * MINUTE);
    }
    let results = machine.status(0).schedule.unwrap().results;
    let failures: Vec<_> = results.into_iter().map(|result| result.failure.unwrap().to_string()).collect();
    assert_eq!(failures, ["timed out after 1m", "no engine"]);
}
