//! Tests of `reserve`: new tasks must fit, and existing ones stay.

use super::fixture::Fixture;
use super::{capacity, commit, start};
use longshore_state::placement::UnplacedCause;
use longshore_state::{Command, UpgradeOptions, UpgradeTarget};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Digest};
use serde_json::json;

/// Installs a version of `app` that reserves half a CPU, and memory in hundreds of MiB.
fn deploy(fixture: &mut Fixture, hundreds: u8) {
    let reserve = json!({"memory": (u64::from(hundreds) * 100) << 20, "cpu": 500});
    fixture.install(Digest([hundreds + 10; 32]), &json!({"args": {}, "reserve": reserve}));
}

/// Worker 0 has 1000 MiB, worker 1 has 500 MiB, and worker 2 has not reported. Version 4 reserves 400 MiB.
fn machines() -> Fixture {
    let mut fixture = Fixture::new("keep");
    fixture.run(capacity(0, 1000));
    fixture.run(capacity(1, 500));
    deploy(&mut fixture, 4);
    fixture
}

fn upgrade(to: UpgradeTarget) -> Command {
    Command::Upgrade { instance: "a".into(), to, options: UpgradeOptions::default(), overrides: Default::default() }
}

#[track_caller]
fn assert_lacks_room(fixture: &Fixture, instance: &str, figures: &str) {
    let unplaced = fixture.unplaced(instance).unwrap();
    assert!(
        unplaced.cause == UnplacedCause::InsufficientResources && unplaced.reason.contains(figures),
        "{unplaced:?}"
    );
}

#[test]
fn instances_of_one_plan_share_the_room_and_the_rest_waits_for_it() {
    let mut fixture = machines();
    for name in ["a", "b", "c", "d"] {
        commit(&mut fixture.state, start(name, "one", "")).unwrap();
    }
    fixture.settle();
    assert_eq!(fixture.tasks(), ["a@w0", "b@w1", "c@w0"]);
    assert_lacks_room(&fixture, "d", "reserves 400 MiB of memory, but 'w0' has 200 of 1000 MiB unreserved");
    let Command::StartInstance(spec) = start("e", "all", "") else { unreachable!() };
    assert_eq!(fixture.state.dry_run_start(&spec, 0).unwrap().flows().tasks().of_instance("e").count(), 0);
    fixture.stop("b");
    assert_eq!(fixture.tasks(), ["a@w0", "c@w0", "d@w1"]);
}

#[test]
fn room_goes_to_the_instance_that_has_waited_longest() {
    let mut fixture = machines();
    for name in ["a", "b", "c", "z", "d"] {
        fixture.run(start(name, "one", ""));
    }
    fixture.stop("b");
    assert_eq!(fixture.tasks(), ["a@w0", "c@w0", "z@w1"]);
}

#[test]
fn changed_totals_admit_new_tasks_and_evict_none() {
    let mut fixture = machines();
    fixture.run(start("a", "all", ""));
    assert_lacks_room(&fixture, "a", "'w2' has not reported its totals");
    commit(&mut fixture.state, capacity(2, 400)).unwrap();
    let stale = fixture.placer.plan(&fixture.state).remove(0);
    fixture.run(capacity(2, 399));
    assert_eq!(commit(&mut fixture.state, stale).unwrap_err().code, Code::Conflict);
    fixture.run(capacity(0, 100));
    fixture.run(capacity(2, 9000));
    fixture.reload();
    assert_eq!(fixture.tasks(), ["a@w0", "a@w1", "a@w2"]);
    for name in ["b", "c", "d", "e"] {
        fixture.run(start(name, "one", ""));
    }
    assert_lacks_room(&fixture, "e", "reserves 0.5 CPU, but 'w2' has 0 of 2 CPU unreserved");
}

#[test]
fn completed_job_frees_its_room_and_needs_it_to_run_again() {
    let mut fixture = machines();
    fixture.reported_state = TaskState::Complete;
    fixture.run(start("a", "one", "name=w1"));
    commit(&mut fixture.state, start("b", "one", "name=w1")).unwrap();
    let assignment = fixture.placer.plan(&fixture.state).remove(0);
    commit(&mut fixture.state, assignment).unwrap();
    let job = fixture.state.flows().tasks().iter().next().unwrap().id.clone();
    assert_eq!(commit(&mut fixture.state, Command::RestartTask(job)).unwrap_err().code, Code::Conflict);
}

#[test]
fn upgrade_must_fit_and_keeps_room_for_both_versions_until_it_ends() {
    let mut fixture = machines();
    fixture.run(start("a", "2", ""));
    deploy(&mut fixture, 6);
    let failure = commit(&mut fixture.state, upgrade(UpgradeTarget::Newest)).unwrap_err();
    assert!(failure.message.contains("600 MiB of memory, but 'w1' has 500 of 500 MiB"), "{failure}");
    deploy(&mut fixture, 2);
    fixture.run(upgrade(UpgradeTarget::Newest));
    fixture.run(start("b", "one", "name=w1"));
    assert_lacks_room(&fixture, "b", "100 of 500 MiB");
    fixture.finish_rollout("a");
    fixture.run(upgrade(UpgradeTarget::Previous));
    fixture.finish_rollout("a");
    assert_eq!(fixture.tasks(), ["a@w0", "a@w1", "b@w1"]);
}

/// Installs a version of `app` that serves this port.
fn deploy_server(fixture: &mut Fixture, digest: u8, port: &str) {
    let serves = json!({"http": {"port": port, "allow": []}});
    fixture.install(Digest([digest; 32]), &json!({"args": {}, "serves": serves}));
}

#[test]
fn task_avoids_a_taken_port_and_waits_if_every_worker_has_it() {
    let mut fixture = Fixture::new("keep");
    for name in ["x", "y"] {
        fixture.run(start(name, "one", "name=w1"));
    }
    fixture.drain(2);
    deploy_server(&mut fixture, 1, "80");
    for name in ["a", "b", "c"] {
        commit(&mut fixture.state, start(name, "one", "")).unwrap();
    }
    fixture.settle();
    assert_eq!(fixture.tasks(), ["a@w0", "b@w1", "x@w1", "y@w1"]);
    assert_lacks_room(&fixture, "c", "it does not fit on 2 workers: port 80 on 'w0' is taken by task a-");
    fixture.stop("b");
    assert_eq!(fixture.tasks(), ["a@w0", "c@w1", "x@w1", "y@w1"]);
}

#[test]
fn other_ports_templates_and_tasks_for_all_workers_are_placed_beside_a_server() {
    let mut fixture = Fixture::new("keep");
    for (digest, port, name, on) in
        [(1, "80", "a", "one"), (2, "81", "b", "one"), (3, "{{ args.port }}", "c", "one"), (4, "80", "d", "all")]
    {
        deploy_server(&mut fixture, digest, port);
        fixture.run(start(name, on, "name=w0"));
    }
    assert_eq!(fixture.tasks(), ["a@w0", "b@w0", "c@w0", "d@w0"]);
}
