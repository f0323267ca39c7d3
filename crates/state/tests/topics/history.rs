//! Records in segments behave like those in memory, and damage is never served.

use super::{Fixture, commit};
use longshore_state::{Command, Segment, SegmentFiles, SegmentId, TopicCommand, Unreadable};
use longshore_wire::topic::{Append, Commit, CommitOffset, Item, NewRecord, Read, Retention, Start};
use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use std::collections::BTreeMap;
use std::ops::Range;

const PARTITIONS: u32 = 3;

/// A node's files, in memory.
#[derive(Default)]
pub(super) struct Disk {
    files: BTreeMap<SegmentId, Vec<u8>>,
    is_beyond_repair: bool,
}

impl SegmentFiles for Disk {
    fn read(&self, segment: &Segment, range: Range<usize>) -> Option<Vec<u8>> {
        self.files.get(&segment.id)?.get(range).map(<[u8]>::to_vec)
    }

    fn is_lost(&self, _: &Segment) -> bool {
        self.is_beyond_repair
    }
}

impl Fixture {
    fn segments(&self) -> Vec<Segment> {
        self.state.topics().segments(0).map(|(_, segment)| segment.clone()).collect()
    }

    fn write_segments(&mut self) {
        for segment in self.segments() {
            self.disk.files.extend(segment.unwritten().map(|file| (segment.id, file.to_vec())));
            segment.set_unwritten(None);
        }
    }

    /// Does what the leader does for the retention.
    fn trim(&mut self) {
        self.change(TopicCommand::Expire { topic: "t".into() }).unwrap();
        while let topic = self.state.topics().find("t").unwrap()
            && topic.needs_trim(self.now_ms)
        {
            let trim = topic.plan_trim(self.now_ms, &self.disk).unwrap().unwrap();
            self.change(TopicCommand::Trim(trim.clone())).unwrap();
            let records = self.records();
            self.change(TopicCommand::Trim(trim)).unwrap();
            assert_eq!(self.records(), records, "a trim takes effect once");
            self.change(TopicCommand::Expire { topic: "t".into() }).unwrap();
        }
    }
}

/// About 1 MB of records of very different sizes.
fn large_batch(rng: &mut TestRng) -> Command {
    let record = |_| {
        let length = if rng.random_range(0..4) == 0 { rng.random_range(0..50_000) } else { rng.random_range(0..300) };
        NewRecord { key: Some(rng.random_range(0..9).to_string()), value: vec![rng.random(); length], partition: None }
    };
    Command::Append(Append { topic: "t".into(), records: (0..80).map(record).collect() })
}

fn rng(seed: u8) -> TestRng {
    TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32])
}

/// A topic of 24 MB, with the records that it has.
fn sealed() -> (Fixture, Vec<Item>) {
    let (mut fixture, mut rng) = (Fixture::new(PARTITIONS, Retention::All), rng(0));
    while fixture.segments().len() < 2 {
        fixture.run(large_batch(&mut rng)).unwrap();
    }
    let items = fixture.read(Start::Oldest);
    fixture.write_segments();
    (fixture, items)
}

#[test]
fn topic_with_segments_equals_one_in_memory_through_retention_and_restarts() {
    let keeps = [Retention::Records(4000), Retention::Bytes(25 << 20), Retention::AgeMs(50), Retention::Consumed];
    for (seed, keep) in (1..).zip(keeps) {
        let mut rng = rng(seed);
        let [mut on_disk, mut in_memory] = [14, 13].map(|level| Fixture::at_level(level, PARTITIONS, keep));
        let mut has_trimmed_segments = false;
        for step in 0..70_u64 {
            let mut commands = vec![large_batch(&mut rng)];
            if keep == Retention::Consumed && step > 45 {
                let partition = rng.random_range(0..PARTITIONS);
                let stored = in_memory.info().partitions[partition as usize];
                let offset = stored.end.min(stored.start + rng.random_range(0..200));
                let offsets = vec![CommitOffset { partition, offset, ..CommitOffset::default() }];
                commands.push(Command::Topic(TopicCommand::Commit(Commit { offsets, ..commit("g", 0, None) })));
            }
            for fixture in [&mut on_disk, &mut in_memory] {
                fixture.now_ms = step;
                commands.iter().for_each(|command| drop(fixture.run(command.clone()).unwrap()));
            }
            // A crash may come before or after the files are written.
            if rng.random() {
                on_disk.write_segments();
            }
            if step % 23 == 22 {
                on_disk.restart();
            }
            has_trimmed_segments |= on_disk.state.topics().find("t").unwrap().needs_trim(step);
            on_disk.trim();
            in_memory.trim();
            assert_eq!(on_disk.info(), in_memory.info(), "{keep:?}, step {step}");
            assert!(on_disk.state.topics().memory_bytes() < 17 << 20);
        }
        assert!(has_trimmed_segments && in_memory.segments().is_empty(), "{keep:?}");
        assert!(on_disk.read(Start::Offset(0)) == in_memory.read(Start::Offset(0)), "{keep:?}");
    }
}

#[test]
fn snapshot_names_written_segments_and_a_restarted_node_builds_the_same_next_one() {
    let (mut fixture, items) = sealed();
    assert!(fixture.snapshot().len() < 17 << 20);
    let mut restarted = Fixture { state: fixture.state.clone(), now_ms: 0, disk: Disk::default() };
    restarted.restart();
    for fixture in [&mut fixture, &mut restarted] {
        let mut rng = rng(7);
        (0..12).for_each(|_| drop(fixture.run(large_batch(&mut rng)).unwrap()));
    }
    let ids = |fixture: &Fixture| Vec::from_iter(fixture.segments().iter().map(|segment| segment.id));
    assert!(ids(&fixture).len() > 2 && ids(&fixture) == ids(&restarted));
    assert!(fixture.read(Start::Oldest).starts_with(&items));
}

#[test]
fn damage_is_reported_repaired_from_partial_copies_or_else_becomes_a_gap() {
    let (mut fixture, items) = sealed();
    let segment = fixture.segments().remove(0);
    let intact = fixture.disk.files[&segment.id].clone();
    let flipped = |at: usize| {
        let mut file = intact.clone();
        file[at] ^= 1;
        file
    };
    let copies = [flipped(9), flipped(intact.len() - 1), intact[..intact.len() / 2].to_vec(), Vec::new()];
    assert!(segment.repair(&copies) == intact && segment.is_intact(&intact));
    for copy in copies {
        assert!(!segment.is_intact(&copy));
        fixture.disk.files.insert(segment.id, copy);
        fixture.disk.is_beyond_repair = false;
        let mut read = Read { topic: "t".into(), limit: 999, ..Read::default() };
        let Unreadable(unreadable) = loop {
            match fixture.state.read_topic(&read, &fixture.disk) {
                Ok(page) => read.from = Start::Position(page.ok().filter(|page| !page.caught_up).unwrap().next),
                Err(unreadable) => break unreadable,
            }
        };
        assert_eq!(unreadable.id, segment.id);

        fixture.disk.is_beyond_repair = true;
        let (gaps, records): (Vec<_>, Vec<_>) =
            fixture.read(Start::Oldest).into_iter().partition(|it| matches!(it, Item::Gap(_)));
        let [Item::Gap(gap)] = gaps[..] else { panic!("{gaps:?}") };
        let is_lost = |item: &&Item| matches!(item, Item::Record(it) if it.partition == gap.partition && (gap.from..gap.to).contains(&it.offset));
        assert!(gap.damaged && records.iter().eq(items.iter().filter(|item| !is_lost(item))), "{gap:?}");
    }
    // One record that is due takes only its own file with it, also if all files are lost.
    fixture.disk.files.clear();
    let (keep, segments) = (Retention::Records(fixture.records() - 1), fixture.segments().len());
    fixture.change(TopicCommand::SetRetention { topic: "t".into(), keep }).unwrap();
    fixture.trim();
    assert!(segments > 1 && fixture.segments().len() >= segments - 1, "{segments}");
    fixture.change(TopicCommand::SetRetention { topic: "t".into(), keep: Retention::Records(10) }).unwrap();
    fixture.trim();
    assert_eq!((fixture.records(), fixture.segments().len()), (10, 0));
}
