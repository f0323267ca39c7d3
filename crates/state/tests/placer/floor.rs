//! Clusters and workers of a release below the floor.

use super::fixture::Fixture;
use super::{cluster_at_level, commit, connected, id, start};
use longshore_state::reconcile::Reconciliation;
use longshore_state::{Command, ControlNode, RolloutState, Update, UpgradeOptions, UpgradeTarget};
use longshore_wire::level::{FIRST, FLOOR};
use longshore_wire::task::NodeState;
use longshore_wire::worker::Report;
use longshore_wire::{NodeId, RequestId};

#[test]
fn a_control_node_that_is_down_neither_prevents_the_floor_nor_comes_to_life() {
    let mut state = cluster_at_level(1, FIRST);
    let (node, boot) = (NodeId::from_u128(900), RequestId::from_u128(7));
    let lost = ControlNode { node, name: "lost".into(), boot, addresses: vec![], release: "0.1.0".into(), level: 2 };
    commit(&mut state, Command::RegisterControl(lost)).unwrap();
    commit(&mut state, Command::SetAlive { node, alive: false }).unwrap();
    let before = state.nodes().node(node).unwrap().clone();
    for command in state.floor_commands() {
        assert_eq!(command.level(), FIRST, "every release must be able to apply {command:?}");
        commit(&mut state, command).unwrap();
    }
    assert_eq!(state.level(), FLOOR);
    let after = state.nodes().node(node).unwrap();
    assert_eq!((after.alive, after.generation, &after.release), (false, before.generation, &before.release));
    assert_eq!(state.floor_commands(), []);
}

fn set_level(fixture: &mut Fixture, worker: usize, level: u32) {
    commit(&mut fixture.state, Command::SetWorkerLevel { node: id(worker), boot: RequestId::default(), level })
        .unwrap();
}

#[test]
fn an_old_worker_gets_new_tasks_only_after_its_upgrade() {
    let mut fixture = Fixture::new("scratch");
    set_level(&mut fixture, 0, FLOOR - 1);
    fixture.run(start("all", "all", ""));
    fixture.run(start("one", "one", "rack=0"));
    assert_eq!(fixture.tasks(), ["all@w1", "all@w2"]);
    assert!(fixture.unplaced("one").unwrap().reason.contains("1 on a release before 0.9.0"));
    set_level(&mut fixture, 0, FLOOR);
    fixture.settle();
    assert_eq!(fixture.tasks(), ["all@w0", "all@w1", "all@w2", "one@w0"]);
}

#[test]
fn a_rollout_passes_an_old_worker_by() {
    let mut fixture = Fixture::new("scratch");
    fixture.run(start("a", "all", ""));
    set_level(&mut fixture, 0, FLOOR - 1);
    let before = fixture.state.flows().tasks().at("a", id(0)).unwrap().clone();
    fixture.deploy("keep");
    let (options, overrides) = (UpgradeOptions::default(), Default::default());
    fixture.run(Command::Upgrade { instance: "a".into(), to: UpgradeTarget::Newest, options, overrides });
    fixture.finish_rollout("a");
    let flows = fixture.state.flows();
    assert_eq!(flows.instances().get("a").unwrap().rollout.as_ref().unwrap().state, RolloutState::Complete);
    let after = flows.tasks().at("a", id(0)).unwrap();
    assert_eq!((after.revision, after.version), (before.revision, before.version));

    fixture.run(Command::RestartTask(before.id.clone()));
    let report =
        Report { state: NodeState::Ready, tasks: Vec::from_iter(before.current_status().cloned()), archives: vec![] };
    let steps = |level| Reconciliation::new(&fixture.state, id(0), level, &report).unwrap().steps(|_| false);
    assert!(steps(FLOOR - 1).is_empty() && !steps(FLOOR).is_empty());
}

#[test]
fn no_change_of_placement_replaces_the_task_of_an_old_worker() {
    let mut fixture = Fixture::new("scratch");
    fixture.run(start("a", "all", ""));
    set_level(&mut fixture, 0, FLOOR - 1);
    let update = Update { instance: "a".into(), on: Some("3".into()), ..Update::default() };
    let refusal = commit(&mut fixture.state, Command::Update(Box::new(update))).unwrap_err();
    assert!(refusal.message.contains("upgrade that worker first"), "{refusal}");
}

#[test]
fn after_a_restore_a_leased_task_leaves_an_old_worker() {
    let mut fixture = Fixture::new("scratch");
    fixture.run(start("one", "one", ""));
    set_level(&mut fixture, 0, FLOOR - 1);
    fixture.settle();
    assert_eq!(fixture.tasks(), ["one@w0"]);
    let (state, node) = (&mut fixture.state, NodeId::from_u128(1));
    state.restore(state.applied() + 1, None, node, 1);
    let boot = RequestId::default();
    let control =
        ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "1".into(), level: state.level() };
    commit(state, Command::RegisterControl(control)).unwrap();
    commit(state, Command::SetRing { owners: vec![node] }).unwrap();
    let mut connect = connected(0, NodeState::Ready);
    if let Command::SetConnected { epoch, .. } = &mut connect {
        *epoch = state.nodes().owner_of(id(0)).unwrap().1;
    }
    commit(state, connect).unwrap();
    for command in fixture.placer.plan(state) {
        commit(state, command).unwrap();
    }
    assert!(!state.flows().tasks().at("one", id(0)).unwrap().should_run());
}
