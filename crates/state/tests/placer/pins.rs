//! Tests that a task is pinned once it has files, and what releases it.

use super::fixture::Fixture;
use super::{EPOCH, commit, connected, id, start, start_per_site};
use longshore_state::{Command, Danger, Failover, InstanceSpec, LEVEL, Update, UpgradeTarget, WhenLost};
use longshore_wire::NodeId;
use longshore_wire::deployment::DeploymentStatus;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::{NodeState, TaskStatus};
use serde_json::json;

fn start_db(on: &str, when_lost: Option<WhenLost>) -> Command {
    let Command::StartInstance(spec) = start("db", on, "") else { unreachable!() };
    Command::StartInstance(InstanceSpec { when_lost, ..spec })
}

fn update(update: Update) -> Command {
    Command::Update(Box::new(Update { instance: "db".into(), ..update }))
}

fn status(fixture: &Fixture, worker: usize, state: &str, has_files: bool) -> TaskStatus {
    let task = fixture.state.flows().tasks().at("db", id(worker)).unwrap();
    let status = json!({"task": task.id, "revision": task.revision, "state": state, "restarts": 0, "since_ms": 0});
    let data = serde_json::from_value(json!({"has_files": has_files})).unwrap();
    let deployment = DeploymentStatus { version: task.version, data, ..Default::default() };
    TaskStatus { deployment: Some(Box::new(deployment)), ..serde_json::from_value(status).unwrap() }
}

fn report(fixture: &mut Fixture, worker: usize, status: TaskStatus) {
    let command = fixture.state.report_command(id(worker), EPOCH, &[status], vec![]).unwrap();
    commit(&mut fixture.state, command).unwrap();
}

fn write_files(fixture: &mut Fixture, worker: usize) {
    report(fixture, worker, status(fixture, worker, "running", true));
}

/// A cluster in which this start has put `db` on w0, where it has written files.
fn with_files(mut fixture: Fixture, start: Command) -> Fixture {
    fixture.run(start);
    write_files(&mut fixture, 0);
    fixture
}

/// Disconnects a worker until its leases have expired.
fn lose(fixture: &mut Fixture, worker: usize) {
    fixture.run(connected(worker, NodeState::NotConnected));
    let closing = fixture.state.nodes().node(id(worker)).unwrap().closing.unwrap();
    fixture.run(Command::ReleaseWorkers(vec![(id(worker), closing.revision)]));
}

fn workers(fixture: &Fixture) -> Vec<String> {
    fixture.state.flows().tasks().iter().map(|task| fixture.state.nodes().node_name(task.node)).collect()
}

fn abandoned_pins(fixture: &Fixture, command: &Command) -> Vec<NodeId> {
    let (after, _) = fixture.state.plan_change(command, 0).unwrap();
    fixture.state.flows().abandoned_pins(after.flows().instances().get("db").unwrap())
}

fn is_pinned_to(fixture: &Fixture, worker: usize) -> bool {
    fixture.state.flows().data().instances_pinned_to(id(worker)).contains("db")
}

#[test]
fn task_with_files_waits_for_its_lost_worker_and_returns_to_it() {
    let mut fixture = with_files(Fixture::new("keep"), start_db("1", None));
    assert!(is_pinned_to(&fixture, 0));
    lose(&mut fixture, 0);
    fixture.reload();
    let reason = fixture.unplaced("db").unwrap().reason;
    assert!(reason.contains("`longshore flow release db --node w0 --empty`"), "{reason}");
    fixture.run(connected(0, NodeState::Ready));
    assert_eq!(fixture.tasks(), ["db@w0"]);
    lose(&mut fixture, 0);
    assert!(workers(&fixture).is_empty(), "a task that has not reported its directory keeps the pin");
}

#[test]
fn task_fails_over_without_files_with_scratch_data_or_partitions_or_if_replace_is_stated() {
    for (policy, on, when_lost, has_files) in [
        ("keep", "1", None, false),
        ("scratch", "1", None, true),
        ("keep", "partitions:1", None, true),
        ("keep", "1", Some(WhenLost::Replace), true),
    ] {
        let mut fixture = Fixture::new(policy);
        fixture.run(start_db(on, when_lost));
        let status = status(&fixture, 0, "running", has_files);
        report(&mut fixture, 0, status);
        lose(&mut fixture, 0);
        assert_eq!(workers(&fixture), ["w1"], "{policy} {on} {when_lost:?}");
    }
}

#[test]
fn drain_and_restart_move_no_task_from_its_files_until_the_pin_is_released() {
    for start in [start_db("1", None), start_db("1", Some(WhenLost::Wait)), start_per_site("db", "1", "")] {
        let mut fixture = Fixture::new("keep");
        (0..3).for_each(|worker| fixture.label(worker, "site=a"));
        let mut fixture = with_files(fixture, start.clone());
        fixture.drain(0);
        assert!(workers(&fixture).is_empty(), "{start:?}");
        fixture.stop("db");
        fixture.run(start.clone());
        assert!(workers(&fixture).is_empty(), "{start:?}");
        fixture.run(fixture.state.release_pins_command("db", vec![id(0)]).unwrap());
        assert_eq!(workers(&fixture), ["w1"]);
        assert_eq!(fixture.state.incidents().iter().count(), 0, "the operator has asked for it");
    }
}

#[test]
fn no_successor_is_placed_between_the_exit_of_a_task_and_the_record_of_its_pin() {
    let mut fixture = Fixture::new("keep");
    fixture.run(start("db", "1", "!away"));
    write_files(&mut fixture, 0);
    let stopped = status(&fixture, 0, "stopped", true);
    let away = Command::SetLabels { nodes: vec![id(0)], set: "away".parse().unwrap(), removed: vec![] };
    commit(&mut fixture.state, away).unwrap();
    for command in fixture.placer.plan(&fixture.state) {
        commit(&mut fixture.state, command).unwrap();
    }
    report(&mut fixture, 0, stopped);
    assert_eq!(fixture.placer.plan(&fixture.state), []);
}

#[test]
fn selector_that_excludes_the_files_is_a_danger_and_moves_the_task_once_accepted() {
    let mut fixture = with_files(Fixture::new("keep"), start_db("1", None));
    let select = |selector: &str| update(Update { selector: Some(selector.into()), ..Update::default() });
    assert!(abandoned_pins(&fixture, &select("rack!=2")).is_empty());
    assert_eq!(abandoned_pins(&fixture, &select("rack=2")), [id(0)]);
    fixture.run(select("rack=2"));
    assert_eq!(workers(&fixture), ["w2"]);
    assert!(!is_pinned_to(&fixture, 0));
}

#[test]
fn change_from_or_to_all_workers_keeps_the_files_or_is_a_danger() {
    let place = |on: &str, selector: &str| {
        update(Update { on: Some(on.into()), selector: Some(selector.into()), ..Update::default() })
    };
    let dangers = |fixture: &Fixture, command| fixture.state.plan_change(&command, 0).unwrap().1.remove(0).dangers;
    for (first, next) in [("all", "1"), ("1", "all"), ("all", "all")] {
        let mut fixture = Fixture::new("keep");
        fixture.run(start("db", first, "rack=2"));
        write_files(&mut fixture, 2);
        assert!(matches!(dangers(&fixture, place(next, "rack=1"))[..], [Danger::EmptyStart(_)]), "{first} {next}");
        assert_eq!(dangers(&fixture, place(next, "rack")), [], "{first} {next}");
    }
    let mut fixture = Fixture::new("keep");
    fixture.run(start("db", "all", "rack=2"));
    write_files(&mut fixture, 2);
    fixture.run(place("1", "rack"));
    assert_eq!(workers(&fixture), ["w2"]);
}

#[test]
fn scaling_down_is_no_danger_and_keeps_the_remaining_pin() {
    let mut fixture = with_files(Fixture::new("keep"), start_db("2", None));
    write_files(&mut fixture, 1);
    let shrink = update(Update { on: Some("1".into()), selector: Some("rack!=1".into()), ..Update::default() });
    assert!(abandoned_pins(&fixture, &shrink).is_empty());
    fixture.run(shrink);
    assert!(is_pinned_to(&fixture, 0) && !is_pinned_to(&fixture, 1));
}

#[test]
fn waiting_task_starts_once_replace_is_stated_or_its_data_is_scratch() {
    let stated = update(Update { when_lost: Some(WhenLost::Replace), ..Update::default() });
    let (to, options, overrides) = (UpgradeTarget::Newest, Default::default(), Default::default());
    for change in [stated, Command::Upgrade { instance: "db".into(), to, options, overrides }] {
        let mut fixture = with_files(Fixture::new("keep"), start_db("1", None));
        lose(&mut fixture, 0);
        fixture.deploy("scratch");
        fixture.run(change);
        assert_eq!(workers(&fixture), ["w1"]);
    }
}

#[test]
fn stored_instance_fails_over_until_someone_chooses_and_choosing_changes_no_task() {
    let upgraded = || {
        let mut fixture = with_files(Fixture::at_level("keep", SAFE_DEFAULTS - 1), start_db("1", None));
        fixture.run(Command::SetLevel { level: LEVEL });
        fixture
    };
    let mut unchosen = upgraded();
    assert!(unchosen.state.flows().data().awaits_choice(unchosen.state.flows().instances().get("db").unwrap()));
    lose(&mut unchosen, 0);
    assert_eq!(workers(&unchosen), ["w1"]);

    for (when_lost, failover) in [(None, Failover::WithoutData), (Some(WhenLost::Replace), Failover::Always)] {
        let mut fixture = upgraded();
        let task = |fixture: &Fixture| fixture.state.flows().tasks().at("db", id(0)).cloned();
        let before = task(&fixture);
        fixture.run(update(Update { when_lost, resets_when_lost: when_lost.is_none(), ..Update::default() }));
        let db = fixture.state.flows().instances().get("db").unwrap();
        assert_eq!((task(&fixture), db.failover, &db.rollout), (before, failover, &None));
        lose(&mut fixture, 0);
        assert_eq!(workers(&fixture).is_empty(), when_lost.is_none());
    }
}

#[test]
fn first_files_from_an_outage_are_reported_and_bring_back_a_successor_without_data() {
    for (has_own_files, expected) in [(false, "w0"), (true, "w1")] {
        let mut fixture = Fixture::new("keep");
        fixture.run(start_db("1", None));
        let late = status(&fixture, 0, "pending", true);
        lose(&mut fixture, 0);
        if has_own_files {
            write_files(&mut fixture, 1);
        }
        fixture.run(connected(0, NodeState::Ready));
        report(&mut fixture, 0, late.clone());
        assert!(!fixture.state.flows().would_adopt(id(0), &[late]), "the worker would never get commands again");
        fixture.settle();
        assert_eq!(workers(&fixture), [expected]);
        assert_eq!(fixture.state.incidents().iter().count(), 1);
    }
}

#[test]
fn loaded_data_is_where_a_stopped_instance_starts_next() {
    let mut fixture = with_files(Fixture::new("keep"), start_db("1", None));
    fixture.stop("db");
    fixture.run(Command::SetDataLocation { instance: "db".into(), app: "app".into(), node: id(2), present: true });
    fixture.run(start_db("1", None));
    assert_eq!(fixture.tasks(), ["db@w2"]);
}
