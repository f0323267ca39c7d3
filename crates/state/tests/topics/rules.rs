//! Tests of partition hashing, deduplication, retention, groups, the quota and transactions.

use super::*;
use longshore_state::Reply;
use longshore_wire::kv::{Txn, TxnOp};
use longshore_wire::topic::{Gap, MAX_BATCH_BYTES, MAX_BATCH_RECORDS, OffsetRange};
use longshore_wire::worker::Fence;
use longshore_wire::{Code, TaskId, level};

/// Builds a transaction that puts `puts` keys, appends two records and commits a group's offset.
fn txn(puts: usize, commit: Commit) -> Command {
    let puts = (0..puts).map(|number| TxnOp::Put { key: format!("k{number}"), value: vec![], lease: None });
    Command::Txn(Txn { then: puts.chain([TxnOp::Append(batch(2)), TxnOp::Commit(commit)]).collect(), ..Txn::default() })
}

#[test]
fn key_selects_partition_by_crc32() {
    let records = vec![NewRecord { key: Some("123456789".into()), ..NewRecord::default() }; 2];
    let reply = Fixture::new(509, Retention::All).run(Command::Append(Append { topic: "t".into(), records }));
    assert_eq!(reply, Ok(Reply::Appended(vec![OffsetRange { partition: 0xcbf4_3926 % 509, offset: 0, count: 2 }])));
}

#[test]
fn retried_write_gets_first_reply_even_after_restart() {
    let mut fixture = Fixture::new(512, Retention::All);
    for command in [Command::Append(batch(1)), Command::Append(batch(2000)), txn(100, commit("g", 1, Some(0)))] {
        assert_eq!(command.level(), level::TOPICS);
        let proposal = fixture.proposal(command);
        let first = fixture.apply(&proposal).unwrap();
        let records = fixture.records();
        fixture.restart();
        assert_eq!((fixture.apply(&proposal), fixture.records()), (Ok(first), records));
    }
}

#[test]
fn reusing_request_id_for_different_write_is_a_conflict() {
    let writes = [
        Command::Append(batch(1)),
        Command::Append(Append { topic: "u".into(), ..batch(1) }),
        Command::Append(Append { records: vec![NewRecord::default()], ..batch(1) }),
        Command::Append(batch(300)),
        Command::Topic(TopicCommand::Commit(commit("g", 0, None))),
        Command::Topic(TopicCommand::Commit(commit("g", 1, None))),
        txn(1, commit("g", 0, None)),
        txn(1, commit("h", 0, None)),
    ];
    let mut fixture = Fixture::new(1, Retention::All);
    fixture.change(TopicCommand::Create { topic: "u".into(), partitions: None, keep: None }).unwrap();
    for write in &writes {
        let proposal = fixture.proposal(write.clone());
        let first = fixture.apply(&proposal).unwrap();
        let records = fixture.records();
        fixture.restart();
        for other in writes.iter().filter(|other| *other != write) {
            let reused = Proposal { command: other.clone(), ..proposal };
            assert_eq!(fixture.apply(&reused).unwrap_err().code, Code::Conflict);
        }
        assert_eq!((fixture.apply(&proposal), fixture.records()), (Ok(first), records));
    }
}

#[test]
fn creating_a_topic_twice_records_one_event() {
    let mut fixture = Fixture::new(1, Retention::All);
    for keep in [Some(Retention::Records(3)), None] {
        let create = Command::Topic(TopicCommand::Create { topic: "u".into(), partitions: None, keep });
        fixture.run(Command::Audited { who: "ci".into(), command: Box::new(create) }).unwrap();
    }
    assert_eq!(fixture.state.events_after(0).filter(|event| event.kind == "topic.created").count(), 1);
}

#[test]
fn large_replies_are_evicted_sooner_and_retries_then_rejected() {
    let mut fixture = Fixture::new(512, Retention::All);
    fixture.run(Command::SetDedupCapacity { outcomes: 100 }).unwrap();
    let proposal = fixture.proposal(Command::Append(batch(512)));
    fixture.apply(&proposal).unwrap();
    for _ in 0..3 {
        fixture.append(512).unwrap();
    }
    assert_eq!((fixture.apply(&proposal).unwrap_err().code, fixture.records()), (Code::Forgotten, 2048));
}

#[test]
fn batch_with_one_invalid_record_stores_nothing() {
    let mut fixture = Fixture::new(2, Retention::All);
    for (record, code) in [
        (NewRecord { partition: Some(2), ..NewRecord::default() }, Code::Invalid),
        (NewRecord { key: Some(String::new()), ..NewRecord::default() }, Code::Invalid),
        (NewRecord { key: Some("k".repeat(70_000)), ..NewRecord::default() }, Code::TooLarge),
        (NewRecord { value: vec![0; MAX_BATCH_BYTES], ..NewRecord::default() }, Code::TooLarge),
    ] {
        let mut append = batch(3);
        append.records.push(record);
        assert_eq!(fixture.run(Command::Append(append)).unwrap_err().code, code);
    }
    assert_eq!((fixture.append(MAX_BATCH_RECORDS + 1).unwrap_err().code, fixture.records()), (Code::TooLarge, 0));
}

#[test]
fn records_are_retained_until_consumed_and_full_quota_rejects_appends() {
    let mut fixture = Fixture::new(1, Retention::Consumed);
    fixture.change(TopicCommand::SetQuota { bytes: Some(100_000) }).unwrap();
    fixture.append(999).unwrap();
    fixture.restart();
    assert_eq!((fixture.append(2).unwrap_err().code, fixture.records()), (Code::NoSpace, 999));
    for (group, offset, remaining) in [("slow", 0, 999), ("fast", 900, 999), ("slow", 300, 699)] {
        fixture.change(TopicCommand::Commit(commit(group, offset, None))).unwrap();
        assert_eq!(fixture.records(), remaining);
    }
    fixture.append(2).unwrap();
    assert_eq!(
        fixture.info().groups.iter().map(|group| group.offsets[0]).collect::<Vec<_>>(),
        [(900, 101), (300, 701)]
    );
    for group in ["slow", "fast"] {
        fixture.change(TopicCommand::DeleteGroup { topic: "t".into(), group: group.into() }).unwrap();
        assert_eq!(fixture.records(), 101);
    }
    fixture.change(TopicCommand::Delete { topic: "t".into() }).unwrap();
    assert_eq!(fixture.state.topics().usage(), (0, 100_000));
}

#[test]
fn self_trimming_topic_accepts_appends_at_full_quota() {
    let mut fixture = Fixture::new(3, Retention::Records(10));
    fixture.append(10).unwrap();
    fixture.change(TopicCommand::SetQuota { bytes: Some(500) }).unwrap();
    fixture.append(4).unwrap();
    assert_eq!(fixture.records(), 10);
}

#[test]
fn records_expire_by_the_proposers_clock() {
    let mut fixture = Fixture::new(3, Retention::AgeMs(1000));
    fixture.append(5).unwrap();
    fixture.now_ms = 500;
    fixture.append(2).unwrap();
    for (now_ms, remaining) in [(999, 7), (1000, 2), (1500, 0)] {
        fixture.now_ms = now_ms;
        fixture.change(TopicCommand::Expire { topic: "t".into() }).unwrap();
        assert_eq!(fixture.records(), remaining);
    }
}

#[test]
fn records_from_the_future_expire_with_the_next_one_or_else_from_when_they_are_noticed() {
    const FUTURE_MS: u64 = 1 << 40;
    let mut fixture = Fixture::new(1, Retention::AgeMs(1000));
    for (now_ms, count) in [(FUTURE_MS, 3), (500, 2), (FUTURE_MS, 1)] {
        fixture.now_ms = now_ms;
        fixture.append(count).unwrap();
    }
    for (now_ms, remaining) in [(1499, 6), (1500, 1), (2000, 1), (2999, 1), (3000, 0)] {
        fixture.now_ms = now_ms;
        fixture.change(TopicCommand::Expire { topic: "t".into() }).unwrap();
        assert_eq!(fixture.records(), remaining, "at {now_ms}");
    }
}

#[test]
fn transaction_writes_keys_records_and_offsets_atomically() {
    let mut fixture = Fixture::new(1, Retention::Consumed);
    fixture.append(5).unwrap();
    fixture.run(txn(1, commit("g", 5, Some(0)))).unwrap();
    let before = (fixture.info(), 1);
    assert_eq!(before.0.groups[0].offsets, [(5, 2)]);
    let task = TaskId("gone-1".into());
    let fence = Fence { revision: 1, partition: Some((0, 1)) };
    for (command, code) in [
        (txn(1, commit("g", 5, Some(0))), Code::Conflict),
        (txn(1, commit("g", 7, Some(6))), Code::Conflict),
        (txn(1, commit("g", 99, None)), Code::Invalid),
        (Command::Fenced { task, fence, write: txn(1, commit("g", 6, None)).into() }, Code::Conflict),
    ] {
        assert_eq!(fixture.run(command).unwrap_err().code, code);
        assert_eq!((fixture.info(), fixture.state.kv_revision()), before);
    }
}

#[test]
fn gaps_report_their_cause_and_consumer_can_commit_across_them() {
    let mut fixture = Fixture::new(1, Retention::Records(1));
    fixture.append(3).unwrap();
    fixture.change(TopicCommand::Commit(commit("g", 1, None))).unwrap();
    fixture.state.restore(100, None, NodeId::from_u128(9), 1);
    fixture.append(1).unwrap();
    let gap = |from, to, restored| Item::Gap(Gap { partition: 0, from, to, restored, damaged: false });
    assert_eq!(fixture.read(Start::Group("g".into()))[..2], [gap(1, 3, false), gap(3, 1_000_000, true)]);
    assert_eq!(fixture.read(Start::Offset(50))[0], gap(50, 1_000_000, true));
    fixture.change(TopicCommand::Commit(commit("g", 1_000_001, Some(1_000_000)))).unwrap();
}

#[test]
fn read_stops_at_until_and_detects_recreated_topic() {
    let mut fixture = Fixture::new(2, Retention::All);
    fixture.append(5).unwrap();
    let read = Read { topic: "t".into(), until: Some(3), limit: 10, ..Read::default() };
    let page = fixture.state.read_topic(&read, &longshore_state::NoFiles).unwrap().unwrap();
    assert_eq!((page.items.len(), page.next, page.caught_up), (3, vec![(0, 2), (1, 1)], true));
    fixture.change(TopicCommand::Delete { topic: "t".into() }).unwrap();
    fixture.change(TopicCommand::Create { topic: "t".into(), partitions: None, keep: None }).unwrap();
    assert_eq!(
        fixture
            .state
            .read_topic(&Read { id: Some(page.id), ..read }, &longshore_state::NoFiles)
            .unwrap()
            .unwrap_err()
            .code,
        Code::NotFound
    );
}
