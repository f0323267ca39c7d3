//! The commands that raise a cluster of an older release to the floor.

use super::{cluster, commit};
use longshore_state::{Command, ControlNode};
use longshore_wire::level::{FIRST, FLOOR};
use longshore_wire::{NodeId, RequestId};

#[test]
fn a_control_node_that_is_down_neither_prevents_the_floor_nor_comes_to_life() {
    let mut state = cluster(1);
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
