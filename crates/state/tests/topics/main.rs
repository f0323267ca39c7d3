//! Tests of topics in the state machine.
#![allow(clippy::unwrap_used)]

mod checkpoints;
mod history;
mod model;
mod quota;
mod rules;
mod seeks;

use longshore_state::{Command, ControlNode, LEVEL, Outcome, Proposal, State, TopicCommand, snapshot};
use longshore_wire::topic::{Append, Commit, CommitOffset, Item, NewRecord, Read, Retention, Start, TopicInfo};
use longshore_wire::{ClusterId, NodeId, RequestId};

/// A state with the topic `t`.
struct Fixture {
    state: State,
    /// The time that is stamped on new proposals. Tests advance it by hand.
    now_ms: u64,
    disk: history::Disk,
}

impl Fixture {
    /// Creates a state with the topic `t`, which has this number of partitions and the retention policy `keep`.
    fn new(partitions: u32, keep: Retention) -> Self {
        Self::at_level(LEVEL, partitions, keep)
    }

    /// Like [`Fixture::new`], in a cluster with this feature level.
    fn at_level(level: u32, partitions: u32, keep: Retention) -> Self {
        let mut fixture = Self { state: State::default(), now_ms: 0, disk: history::Disk::default() };
        let node = NodeId::from_u128(1);
        let boot = RequestId::default();
        let name = "c".to_owned();
        for command in [
            Command::InitCluster { cluster_id: ClusterId::default(), name: name.clone(), verifiers: vec![] },
            Command::RegisterControl(ControlNode {
                node,
                name,
                boot,
                addresses: vec![],
                release: String::new(),
                level: LEVEL,
            }),
            Command::SetLevel { level },
            Command::Topic(TopicCommand::Create { topic: "t".into(), partitions: Some(partitions), keep: Some(keep) }),
        ] {
            fixture.run(command).unwrap();
        }
        fixture
    }

    /// Wraps a command in a proposal whose request id is derived from the last applied index.
    fn proposal(&self, command: Command) -> Proposal {
        let since = self.state.applied();
        Proposal { request_id: RequestId::from_u128(since.into()), since, now_ms: self.now_ms, command }
    }

    /// Applies a proposal as the next log entry.
    fn apply(&mut self, proposal: &Proposal) -> Outcome {
        self.state.apply(self.state.applied() + 1, std::slice::from_ref(proposal)).remove(0)
    }

    /// Applies a command under a new request id.
    fn run(&mut self, command: Command) -> Outcome {
        self.apply(&self.proposal(command))
    }

    /// Applies a topic command under a new request id.
    fn change(&mut self, command: TopicCommand) -> Outcome {
        self.run(Command::Topic(command))
    }

    /// Appends `count` records of 100 bytes to the topic `t`.
    fn append(&mut self, count: usize) -> Outcome {
        self.run(Command::Append(batch(count)))
    }

    /// Describes the offsets and consumer groups of the topic `t`.
    fn info(&self) -> TopicInfo {
        self.state.topics().find("t").unwrap().info()
    }

    /// Returns the number of records that the topic `t` retains.
    fn records(&self) -> u64 {
        self.state.topics().find("t").unwrap().records()
    }

    /// Reads all items from a position on, in small pages.
    fn read(&self, from: Start) -> Vec<Item> {
        let mut read = Read { topic: "t".into(), from, limit: 37, ..Read::default() };
        let mut items = Vec::new();
        loop {
            let page = self.state.read_topic(&read, &self.disk).unwrap().unwrap();
            items.extend(page.items);
            if page.caught_up {
                return items;
            }
            read.from = Start::Position(page.next);
        }
    }

    /// Encodes the state as a snapshot.
    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        snapshot::write(&self.state, b"", &mut bytes).unwrap();
        bytes
    }

    /// Simulates a restart by reloading the state from its own snapshot.
    fn restart(&mut self) {
        self.state = snapshot::read(&mut self.snapshot().as_slice()).unwrap().0;
    }
}

/// A batch of records that each count as 100 bytes.
fn batch(count: usize) -> Append {
    Append { topic: "t".into(), records: vec![NewRecord { value: vec![7; 78], ..NewRecord::default() }; count] }
}

/// Builds a commit of a group's offset in partition 0 of `t`. If set, `expect` must match the current offset.
fn commit(group: &str, offset: u64, expect: Option<u64>) -> Commit {
    let offsets = vec![CommitOffset { offset, expect, ..CommitOffset::default() }];
    Commit { topic: "t".into(), group: group.into(), offsets, ..Commit::default() }
}
