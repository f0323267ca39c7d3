//! Tests of what the cluster makes of task reports: blocked tasks, lost events, and the events about exits.

use super::{EPOCH, cluster_at_level, commit, connected, id, start};
use longshore_state::placement::Placer;
use longshore_state::reconcile::{Reconciliation, Step};
use longshore_state::{
    Command, DesiredInstanceState, LEVEL, Proposal, State, Task, UpgradeOptions, UpgradeTarget, snapshot,
};
use longshore_wire::RequestId;
use longshore_wire::level::SITE_TOKENS;
use longshore_wire::task::{NodeState, TaskStatus};
use longshore_wire::worker::Report;
use serde_json::{Value, json};

const MINUTE_MS: u64 = 60_000;

/// A cluster at feature level `level`, with a running task of the instance `i` on each worker.
fn running(workers: usize, level: u32) -> State {
    let mut state = cluster_at_level(workers, level);
    commit(&mut state, start("i", "all", "")).unwrap();
    for command in Placer::default().plan(&state) {
        commit(&mut state, command).unwrap();
    }
    for worker in 0..workers {
        report(&mut state, worker, 0, json!({}));
    }
    state
}

fn task(state: &State, worker: usize) -> &Task {
    state.flows().tasks().on(id(worker)).next().unwrap()
}

/// Reports a running task with these fields changed, as its proxy would. Returns the events as `KIND: TEXT`.
fn report(state: &mut State, worker: usize, now_ms: u64, fields: Value) -> Vec<String> {
    let Task { id: task, revision, .. } = task(state, worker);
    let mut status = json!({"task": task, "revision": revision, "state": "running", "restarts": 0, "since_ms": 0});
    status.as_object_mut().unwrap().extend(serde_json::from_value::<serde_json::Map<_, _>>(fields).unwrap());
    let status: TaskStatus = serde_json::from_value(status).unwrap();
    let report = state
        .flows()
        .report_filter()
        .trim(id(worker), Report { state: NodeState::Ready, tasks: vec![status], archives: vec![] });
    let Some(command) = state.report_command(id(worker), EPOCH, &report.tasks, Vec::new()) else { return Vec::new() };
    let last_event = state.last_event_id();
    let since = state.applied();
    let proposal = Proposal { request_id: RequestId::from_u128(since.into()), since, now_ms, command };
    state.apply(since + 1, &[proposal]).remove(0).unwrap();
    state.events_after(last_event).map(|event| format!("{}: {}", event.kind, event.text)).collect()
}

/// Reports that the worker no longer has its task, which had to stop.
fn report_exit(state: &mut State, worker: usize) {
    let ended = state.flows().tasks().ended_on(id(worker), &[]);
    commit(state, Command::ReportTasks { node: id(worker), epoch: EPOCH, tasks: Vec::new(), ended }).unwrap();
}

fn blocked(lag: u64) -> Value {
    json!({"delivery": {"blocked": {"cause": "refused", "since_ms": 1}, "backlog": {"lag": lag}}})
}

fn dropped(count: u64) -> Value {
    json!({"delivery": {"losses": {"dropped": count, "invalid": 0}, "drop_cause": "too large"}})
}

/// Counts events by kind, as `COUNT KIND` in the order of their first appearance.
fn count_kinds(events: &[String]) -> Vec<String> {
    let kinds: Vec<_> = events.iter().map(|event| event.split_once(':').unwrap().0).collect();
    let firsts = kinds.iter().enumerate().filter(|(index, kind)| !kinds[..*index].contains(kind));
    firsts.map(|(_, kind)| format!("{} {kind}", kinds.iter().filter(|other| *other == kind).count())).collect()
}

#[test]
fn blockage_has_one_event_at_each_end_and_none_claims_recovery_after_a_crash() {
    let state = &mut running(1, LEVEL);
    let name = task(state, 0).id.clone();
    assert_eq!(report(state, 0, 0, blocked(1)), [format!("task.blocked: task {name} on w0 is blocked: refused")]);
    assert_eq!(report(state, 0, 0, blocked(2)), [""; 0]);
    assert_eq!(count_kinds(&report(state, 0, 0, json!({}))), ["1 task.unblocked"]);
    report(state, 0, 0, blocked(1));
    assert_eq!(count_kinds(&report(state, 0, 0, json!({"state": "pending", "exit_code": 1}))), ["1 task.ended"]);
}

#[test]
fn shared_outage_causes_a_bounded_number_of_events() {
    let state = &mut running(200, LEVEL);
    let mut events = Vec::new();
    for fields in [blocked(1), json!({}), dropped(1)] {
        events.extend((0..200).flat_map(|worker| report(state, worker, 0, fields.clone())));
    }
    let expected = [
        "10 task.blocked",
        "1 flow.blocked",
        "10 task.unblocked",
        "1 flow.unblocked",
        "10 task.dropped",
        "1 flow.dropped",
    ];
    assert_eq!(count_kinds(&events), expected);
    assert_eq!(count_kinds(&report(state, 199, 10 * MINUTE_MS, blocked(1))), ["1 task.dropped", "1 task.blocked"]);
}

#[test]
fn continuous_losses_are_announced_rarely_and_completely() {
    let state = &mut running(1, LEVEL);
    let events = (0..=12).flat_map(|minute| report(state, 0, minute * MINUTE_MS, dropped(100 + minute)));
    let counts: Vec<_> = events.map(|event| event.split_once(" on w0 ").unwrap().1.to_owned()).collect();
    assert_eq!(counts, ["dropped 100 events: too large", "dropped 10 events: too large"]);
    assert_eq!(count_kinds(&report(state, 0, 13 * MINUTE_MS, dropped(5000))), ["1 task.dropped"]);
}

#[test]
fn losses_survive_a_stop_a_snapshot_and_the_removal_of_the_task() {
    let state = &mut running(1, LEVEL);
    let name = task(state, 0).id.clone();
    report(state, 0, 1, dropped(2));
    report(state, 0, 2, dropped(3));
    commit(state, Command::StopTask(name.clone())).unwrap();
    report_exit(state, 0);
    let mut bytes = Vec::new();
    snapshot::write(state, &[], &mut bytes).unwrap();
    *state = snapshot::read(&mut bytes.as_slice()).unwrap().0;
    commit(state, Command::RestartTask(name)).unwrap();
    report(state, 0, 3, dropped(4));
    assert_eq!(task(state, 0).losses().counts.dropped, 7);
    commit(state, Command::SetInstance { instance: "i".into(), desired: DesiredInstanceState::Stopped }).unwrap();
    report_exit(state, 0);
    let losses = state.flows().instances().get("i").unwrap().losses_of_removed_tasks();
    assert_eq!((losses.counts.dropped, losses.last_dropped_ms), (7, Some(3)));
}

#[test]
fn disconnected_worker_shows_no_blockage_or_backlog() {
    let state = &mut running(1, LEVEL);
    report(state, 0, 0, blocked(5));
    let view = |state: &State| {
        let worker = Some(state.nodes().node_state(state.nodes().node(id(0)).unwrap()));
        (
            state.flows().task_views().blockage(task(state, 0), worker, 0).is_some(),
            state.flows().task_views().backlog(task(state, 0), worker, 0).lag,
        )
    };
    assert_eq!(view(state), (true, 5));
    commit(state, connected(0, NodeState::NotConnected)).unwrap();
    assert_eq!(view(state), (false, 0));
}

#[test]
fn delivery_status_stays_out_of_the_log_below_its_feature_level() {
    let state = &mut running(1, SITE_TOKENS);
    let applied = state.applied();
    report(state, 0, 0, blocked(5));
    assert_eq!(state.applied(), applied);
}

#[test]
fn exit_on_a_released_worker_says_ended_once_but_old_logs_replay_unchanged() {
    for (level, ending) in [(LEVEL, "on w0 ended with code 7"), (SITE_TOKENS, "on w0 ended: ended with code 7")] {
        let exit = json!({"state": "failed", "exit_code": 7, "message": "ended with code 7"});
        let events = report(&mut running(1, level), 0, 0, exit);
        assert!(events[0].ends_with(ending), "{events:?}");
    }
}

#[test]
fn crash_behind_a_local_rollback_is_recorded_with_its_exit_code() {
    let state = &mut running(1, LEVEL);
    let options = UpgradeOptions { auto_rollback: true, ..UpgradeOptions::default() };
    let to = UpgradeTarget::Version(1);
    commit(state, Command::Upgrade { instance: "i".into(), to, options, overrides: Default::default() }).unwrap();
    let revision = task(state, 0).revision;
    report(state, 0, 0, json!({"deployment": {"version": 1, "started_revision": revision}}));
    let last_event = state.last_event_id();
    let change = json!({"phase": "rolled_back", "reason": "exited with code 7", "exit_code": 7});
    let deployment = json!({"version": 2, "started_revision": revision, "change": change});
    let events = report(state, 0, 0, json!({"state": "starting", "deployment": deployment}));
    assert_eq!(count_kinds(&events), ["1 task.ended", "1 task.started", "1 rollout.task_failed"]);
    let codes = state.events_after(last_event).map(|event| event.details.get("exit_code").and_then(Value::as_i64));
    assert_eq!(Vec::from_iter(codes), [Some(7), None, Some(7)]);
    assert_eq!(count_kinds(&report(state, 0, 0, json!({"deployment": deployment}))), ["1 task.ready"]);
}

#[test]
fn earlier_assignment_with_losses_is_removed_before_the_task_starts_again() {
    let state = &mut running(1, LEVEL);
    report(state, 0, 1, dropped(2));
    let status = task(state, 0).current_status().unwrap().clone();
    let name = status.task.clone();
    let losses = status.delivery.as_ref().unwrap().losses;
    let first_step = |state: &State, tasks| {
        let report = Report { state: NodeState::Ready, tasks, archives: vec![] };
        Reconciliation::new(state, id(0), LEVEL, &report).unwrap().steps(|_| false).remove(0)
    };
    commit(state, Command::StopTask(name.clone())).unwrap();
    assert_eq!(first_step(state, vec![status.clone()]), Step::Stop(name.clone(), None, Some(losses)));
    // An expired lease has the same effect, while the worker still has the task.
    report_exit(state, 0);
    commit(state, Command::RestartTask(name.clone())).unwrap();
    assert_eq!(first_step(state, vec![status]), Step::Stop(name, None, None));
    assert!(matches!(first_step(state, vec![]), Step::Deploy(_)));
}
