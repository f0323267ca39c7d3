//! Compares a topic with a plain list under random appends, restarts and restores.

use super::*;
use longshore_wire::topic::Record;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::VecDeque;

/// An operation that the property test applies to both the topic and the model.
#[derive(Debug, Clone)]
enum Step {
    /// Appends records. The values are the number of commands, the records per command, and the bytes per value.
    Append(usize, usize, usize),
    /// Reloads the first replica from its own snapshot.
    Restart,
    /// Restores both replicas as from a backup, which makes the offsets jump ahead.
    Restore,
}

/// Generates a random operation for the property test.
fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (1..100_usize, 0..50_usize).prop_map(|(commands, size)| Step::Append(commands, 1, size)),
        3 => (1..600_usize, 0..1500_usize).prop_map(|(records, size)| Step::Append(1, records, size)),
        1 => (30_000..700_000_usize).prop_map(|size| Step::Append(1, 1, size)),
        1 => Just(Step::Restart),
        1 => Just(Step::Restore),
    ]
}

/// Generates a retention policy.
fn retention_strategy() -> impl Strategy<Value = Retention> {
    prop_oneof![
        Just(Retention::All),
        (1..2000_u64).prop_map(Retention::Records),
        (1..3_000_000_u64).prop_map(Retention::Bytes)
    ]
}

/// The reference model of a topic: a plain list of the retained records.
#[derive(Default)]
struct Model {
    records: VecDeque<Record>,
    /// The next offset of each partition.
    ends: Vec<u64>,
    /// The number of records ever appended, which selects the next partition in round-robin order.
    appended: u32,
    /// The size of the retained records, including 22 bytes of overhead each.
    bytes: u64,
}

impl Model {
    /// Adds a record with a value of `size` bytes, applies retention, and returns the record for the real topic.
    fn append(&mut self, size: usize, keep: Retention) -> NewRecord {
        let partition = self.appended % u32::try_from(self.ends.len()).unwrap();
        let value = vec![self.appended.to_le_bytes()[0]; size];
        let end = &mut self.ends[partition as usize];
        self.records.push_back(Record {
            partition,
            offset: *end,
            time_ms: 0,
            written_ms: None,
            node: None,
            key: None,
            value: value.clone(),
        });
        *end += 1;
        self.appended += 1;
        self.bytes += size as u64 + 22;
        while matches!(keep, Retention::Records(max) if self.records.len() as u64 > max)
            || matches!(keep, Retention::Bytes(max) if self.bytes > max && self.records.len() > 1)
        {
            self.bytes -= self.records.pop_front().unwrap().value.len() as u64 + 22;
        }
        NewRecord { value, ..NewRecord::default() }
    }

    /// Checks that a read yields every offset exactly once, as a record or in a gap.
    fn check(&self, fixture: &Fixture) {
        let mut next = vec![0; self.ends.len()];
        let mut expected = self.records.iter();
        for item in fixture.read(Start::Offset(0)) {
            let (partition, from, to) = match item {
                Item::Gap(gap) => (gap.partition, gap.from, gap.to),
                Item::Record(record) => {
                    assert!(expected.next() == Some(&record), "at {}:{}", record.partition, record.offset);
                    (record.partition, record.offset, record.offset + 1)
                }
            };
            assert_eq!(std::mem::replace(&mut next[partition as usize], to), from);
        }
        assert_eq!((&next, expected.len(), fixture.state.topics().usage().0), (&self.ends, 0, self.bytes));
        assert_eq!(fixture.info().groups[0].offsets.iter().map(|(_, lag)| lag).sum::<u64>(), self.records.len() as u64);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn topic_behaves_like_a_list(partitions in 1..4_u32, keep in retention_strategy(), steps in prop::collection::vec(step(), 1..24)) {
        let mut model = Model { ends: vec![0; partitions as usize], ..Model::default() };
        // Only the first replica restarts.
        let mut fixtures = [Fixture::new(partitions, keep), Fixture::new(partitions, keep)];
        let run = |fixtures: &mut [Fixture], command: Command| {
            for fixture in fixtures {
                fixture.run(command.clone()).unwrap();
            }
        };
        run(&mut fixtures, Command::Topic(TopicCommand::Commit(commit("g", 0, None))));
        for (second, step) in (1..).zip(steps) {
            match step {
                Step::Append(commands, count, size) => for _ in 0..commands {
                    let records = (0..count).map(|_| model.append(size, keep)).collect();
                    run(&mut fixtures, Command::Append(Append { topic: "t".into(), records }));
                },
                Step::Restart => fixtures[0].restart(),
                Step::Restore => {
                    model.ends.fill(second * 1_000_000);
                    for Fixture { state, .. } in &mut fixtures {
                        state.restore(state.applied() + 1, None, NodeId::from_u128(9), second);
                    }
                }
            }
            model.check(&fixtures[0]);
        }
        assert!(fixtures[0].snapshot() == fixtures[1].snapshot(), "a restart changed the snapshot");
    }
}
