//! Tests of the placer together with apply, under random schedules and in a large cluster.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers")]

mod adopt;
mod catch_up;
mod data;
mod delivery;
mod failed_jobs;
mod fixture;
mod floor;
mod gate;
mod groups;
mod identity;
mod image_pins;
mod lost_runs;
mod min_ready;
mod outbox;
mod pins;
mod replacement;
mod reservations;
mod rights;
mod scale;
mod schedules;
mod shares;
mod tokens;
mod topics;
mod vacancies;

use longshore_state::{Command, ControlNode, InstanceSpec, LEVEL, Outcome, Proposal, State, WorkerNode};
use longshore_wire::level::FIRST;
use longshore_wire::resources::Resources;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Digest, Epoch, NodeId, RequestId};
use serde_json::json;

/// The ownership epoch of every worker's slot. There is one control node, so the epoch never changes.
const EPOCH: Epoch = Epoch(1);

/// The node id of a worker, numbered from 0. Id 1 belongs to the control node.
fn id(worker: usize) -> NodeId {
    NodeId::from_u128(worker as u128 + 2)
}

/// Applies a command as the next log entry.
fn commit(state: &mut State, command: Command) -> Outcome {
    commit_at(state, command, 0)
}

fn commit_at(state: &mut State, command: Command, now_ms: u64) -> Outcome {
    let command = state.rollouts().plan(command)?;
    let since = state.applied();
    // A control node records a new worker's level before it accepts the worker.
    let level = match &command {
        Command::RegisterWorker(it) if state.nodes().node(it.node).is_none() => {
            Some(Command::SetWorkerLevel { node: it.node, boot: it.boot, level: LEVEL })
        }
        _ => None,
    };
    let proposals = std::iter::once(command).chain(level).zip(0..).map(|(command, number)| Proposal {
        request_id: RequestId::from_u128(u128::from(since) | number << 64),
        since,
        now_ms,
        command,
    });
    state.apply(since + 1, &Vec::from_iter(proposals)).remove(0)
}

/// A cluster with connected workers in 100 racks, and two versions of the app `app`.
fn cluster(workers: usize) -> State {
    cluster_at_level(workers, LEVEL)
}

fn cluster_at_level(workers: usize, level: u32) -> State {
    let mut state = State::default();
    let node = NodeId::from_u128(1);
    let name = "c".to_owned();
    let init = Command::InitCluster { cluster_id: ClusterId::default(), name: name.clone(), verifiers: vec![] };
    let control = ControlNode { node, name, boot: RequestId::default(), addresses: vec![], release: "1".into(), level };
    let mut commands = vec![init, Command::RegisterControl(control), Command::SetRing { owners: vec![node] }];
    commands.extend((level > FIRST).then_some(Command::SetLevel { level }));
    commands.push(Command::SetWorkerLimit { workers: Some(20_000) });
    for digest in [Digest([1; 32]), Digest([2; 32])] {
        let flows = json!({"main": {"entry": ["./run"], "args": {}}});
        let manifest =
            json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
        commands.push(Command::InstallApp {
            manifest: serde_json::from_value(manifest).unwrap(),
            digest,
            size: 1,
            details: Default::default(),
        });
    }
    commands.extend((0..workers).flat_map(|worker| [register(worker), connected(worker, NodeState::Ready)]));
    for command in commands {
        commit(&mut state, command).unwrap();
    }
    state
}

/// Builds the command that registers worker `w<worker>` in one of 100 racks.
fn register(worker: usize) -> Command {
    Command::RegisterWorker(WorkerNode {
        node: id(worker),
        name: format!("w{worker}"),
        labels: format!("rack={}", worker % 100).parse().unwrap(),
        runtimes: vec!["exec".into()],
        missing_runtimes: Vec::new(),
        ..WorkerNode::default()
    })
}

/// The command that sets a worker's reported state, which may also be `NotConnected`.
fn connected(worker: usize, state: NodeState) -> Command {
    Command::SetConnected {
        node: id(worker),
        epoch: EPOCH,
        owner: NodeId::from_u128(1),
        state,
        since_ms: 0,
        transport: String::new(),
        remote: None,
        clone: None,
    }
}

/// The command that starts an instance of `app`. `on` is its distribution, such as `all` or `partitions:4`.
fn start(instance: &str, on: &str, selector: &str) -> Command {
    Command::StartInstance(InstanceSpec {
        instance: instance.into(),
        app: "app".into(),
        flow: "main".into(),
        on: on.parse().unwrap(),
        selector: selector.into(),
        ..InstanceSpec::default()
    })
}

/// Like [`start`], with `--per site`.
fn start_per_site(instance: &str, on: &str, selector: &str) -> Command {
    let Command::StartInstance(spec) = start(instance, on, selector) else { unreachable!() };
    Command::StartInstance(InstanceSpec { per: Some("site".into()), ..spec })
}

/// The command that gives a worker this much memory, and two CPUs.
fn capacity(worker: usize, memory_mib: u64) -> Command {
    Command::SetCapacity { node: id(worker), capacity: Resources { memory: memory_mib << 20, cpu: 2000 } }
}
