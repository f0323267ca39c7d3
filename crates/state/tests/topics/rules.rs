//! Hashing, deduplication, retention, groups, the quota and transactions.

use super::*;
use longshore_state::Reply;
use longshore_wire::kv::{Txn, TxnOp};
use longshore_wire::topic::{Gap, MAX_BATCH, MAX_BATCH_BYTES, OffsetRange};
use longshore_wire::worker::Fence;
use longshore_wire::{Code, TaskId, level};

fn txn(puts: usize, commit: Commit) -> Command {
    let puts = (0..puts).map(|number| TxnOp::Put { key: format!("k{number}"), value: vec![], lease: None });
    Command::Txn(Txn { then: puts.chain([TxnOp::Append(batch(2)), TxnOp::Commit(commit)]).collect(), ..Txn::default() })
}

#[test]
fn a_key_picks_its_partition_by_crc32() {
    let records = vec![NewRecord { key: Some("123456789".into()), ..NewRecord::default() }; 2];
    let reply = Rig::new(509, Keep::All).run(Command::Append(Append { topic: "t".into(), records }));
    assert_eq!(reply, Ok(Reply::Appended(vec![OffsetRange { partition: 0xcbf4_3926 % 509, offset: 0, count: 2 }])));
}

#[test]
fn a_repeated_write_gets_its_first_reply_also_after_a_restart() {
    let mut rig = Rig::new(512, Keep::All);
    for command in [Command::Append(batch(1)), Command::Append(batch(2000)), txn(100, commit("g", 1, Some(0)))] {
        assert_eq!(command.level(), level::TOPICS);
        let proposal = rig.proposal(command);
        let (first, records) = (rig.apply(&proposal).unwrap(), rig.records());
        rig.restart();
        assert_eq!((rig.apply(&proposal), rig.records()), (Ok(first), records));
    }
}

#[test]
fn a_request_id_reused_for_another_write_is_a_conflict() {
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
    let mut rig = Rig::new(1, Keep::All);
    rig.change(TopicCommand::Create { topic: "u".into(), partitions: None, keep: None }).unwrap();
    for write in &writes {
        let proposal = rig.proposal(write.clone());
        let (first, records) = (rig.apply(&proposal).unwrap(), rig.records());
        rig.restart();
        for other in writes.iter().filter(|other| *other != write) {
            let reused = Proposal { command: other.clone(), ..proposal };
            assert_eq!(rig.apply(&reused).unwrap_err().code, Code::Conflict);
        }
        assert_eq!((rig.apply(&proposal), rig.records()), (Ok(first), records));
    }
}

#[test]
fn creating_a_topic_twice_records_one_event() {
    let mut rig = Rig::new(1, Keep::All);
    for keep in [Some(Keep::Records(3)), None] {
        let create = Command::Topic(TopicCommand::Create { topic: "u".into(), partitions: None, keep });
        rig.run(Command::By { who: "ci".into(), command: Box::new(create) }).unwrap();
    }
    assert_eq!(rig.state.events_after(0).filter(|event| event.kind == "topic.created").count(), 1);
}

#[test]
fn large_replies_are_forgotten_sooner_and_then_refused() {
    let mut rig = Rig::new(512, Keep::All);
    rig.run(Command::SetRemembered { outcomes: 100 }).unwrap();
    let proposal = rig.proposal(Command::Append(batch(512)));
    rig.apply(&proposal).unwrap();
    (0..3).for_each(|_| drop(rig.append(512).unwrap()));
    assert_eq!((rig.apply(&proposal).unwrap_err().code, rig.records()), (Code::Forgotten, 2048));
}

#[test]
fn a_batch_with_one_bad_record_stores_nothing() {
    let mut rig = Rig::new(2, Keep::All);
    for (record, code) in [
        (NewRecord { partition: Some(2), ..NewRecord::default() }, Code::Invalid),
        (NewRecord { key: Some(String::new()), ..NewRecord::default() }, Code::Invalid),
        (NewRecord { key: Some("k".repeat(70_000)), ..NewRecord::default() }, Code::TooLarge),
        (NewRecord { value: vec![0; MAX_BATCH_BYTES], ..NewRecord::default() }, Code::TooLarge),
    ] {
        let mut append = batch(3);
        append.records.push(record);
        assert_eq!(rig.run(Command::Append(append)).unwrap_err().code, code);
    }
    assert_eq!((rig.append(MAX_BATCH + 1).unwrap_err().code, rig.records()), (Code::TooLarge, 0));
}

#[test]
fn records_stay_until_all_groups_have_consumed_them_and_a_full_quota_refuses() {
    let mut rig = Rig::new(1, Keep::Consumed);
    rig.change(TopicCommand::SetQuota { bytes: Some(100_000) }).unwrap();
    rig.append(999).unwrap();
    rig.restart();
    assert_eq!((rig.append(2).unwrap_err().code, rig.records()), (Code::NoSpace, 999));
    for (group, offset, left) in [("slow", 0, 999), ("fast", 900, 999), ("slow", 300, 699)] {
        rig.change(TopicCommand::Commit(commit(group, offset, None))).unwrap();
        assert_eq!(rig.records(), left);
    }
    rig.append(2).unwrap();
    assert_eq!(rig.info().groups.iter().map(|group| group.offsets[0]).collect::<Vec<_>>(), [(900, 101), (300, 701)]);
    for group in ["slow", "fast"] {
        rig.change(TopicCommand::DeleteGroup { topic: "t".into(), group: group.into() }).unwrap();
        assert_eq!(rig.records(), 101);
    }
    rig.change(TopicCommand::Delete { topic: "t".into() }).unwrap();
    assert_eq!(rig.state.topics().usage(), (0, 100_000));
}

#[test]
fn a_topic_that_trims_itself_takes_appends_at_a_full_quota() {
    let mut rig = Rig::new(3, Keep::Records(10));
    rig.append(10).unwrap();
    rig.change(TopicCommand::SetQuota { bytes: Some(500) }).unwrap();
    rig.append(4).unwrap();
    assert_eq!(rig.records(), 10);
}

#[test]
fn records_expire_by_the_proposers_clock() {
    let mut rig = Rig::new(3, Keep::AgeMs(1000));
    rig.append(5).unwrap();
    rig.now_ms = 500;
    rig.append(2).unwrap();
    for (now_ms, left) in [(999, 7), (1000, 2), (1500, 0)] {
        rig.now_ms = now_ms;
        rig.change(TopicCommand::Expire { topic: "t".into() }).unwrap();
        assert_eq!(rig.records(), left);
    }
}

#[test]
fn a_transaction_writes_keys_records_and_offsets_or_nothing() {
    let mut rig = Rig::new(1, Keep::Consumed);
    rig.append(5).unwrap();
    rig.run(txn(1, commit("g", 5, Some(0)))).unwrap();
    let before = (rig.info(), 1);
    assert_eq!(before.0.groups[0].offsets, [(5, 2)]);
    let (task, fence) = (TaskId("gone-1".into()), Fence { revision: 1, partition: Some((0, 1)) });
    for (command, code) in [
        (txn(1, commit("g", 5, Some(0))), Code::Conflict),
        (txn(1, commit("g", 7, Some(6))), Code::Conflict),
        (txn(1, commit("g", 99, None)), Code::Invalid),
        (Command::Fenced { task, fence, write: txn(1, commit("g", 6, None)).into() }, Code::Conflict),
    ] {
        assert_eq!(rig.run(command).unwrap_err().code, code);
        assert_eq!((rig.info(), rig.state.kv_revision()), before);
    }
}

#[test]
fn gaps_name_their_cause_and_a_consumer_can_commit_across_them() {
    let mut rig = Rig::new(1, Keep::Records(1));
    rig.append(3).unwrap();
    rig.change(TopicCommand::Commit(commit("g", 1, None))).unwrap();
    rig.state.restore(100, None, NodeId::from_u128(9), 1);
    rig.append(1).unwrap();
    let gap = |from, to, restored| Item::Gap(Gap { partition: 0, from, to, restored });
    assert_eq!(rig.read(Start::Group("g".into()))[..2], [gap(1, 3, false), gap(3, 1_000_000, true)]);
    assert_eq!(rig.read(Start::Offset(50))[0], gap(50, 1_000_000, true));
    rig.change(TopicCommand::Commit(commit("g", 1_000_001, Some(1_000_000)))).unwrap();
}

#[test]
fn a_reader_ends_where_it_began_and_notices_a_recreated_topic() {
    let mut rig = Rig::new(2, Keep::All);
    rig.append(5).unwrap();
    let read = Read { topic: "t".into(), until: Some(3), limit: 10, ..Read::default() };
    let page = rig.state.topics().read(&read).unwrap();
    assert_eq!((page.items.len(), page.next, page.caught_up), (3, vec![(0, 2), (1, 1)], true));
    rig.change(TopicCommand::Delete { topic: "t".into() }).unwrap();
    rig.change(TopicCommand::Create { topic: "t".into(), partitions: None, keep: None }).unwrap();
    assert_eq!(rig.state.topics().read(&Read { id: Some(page.id), ..read }).unwrap_err().code, Code::NotFound);
}
