//! Tests of the guards that keep a running consumer from overwriting an operator's commit, or a new topic's offsets.

use super::*;
use longshore_wire::topic::Seek;
use longshore_wire::{Code, decode, encode, level};

/// A consumer's commit for the group `g`, given the last seek that it has followed.
fn guarded(offset: u64, last_seek: u64) -> TopicCommand {
    let offsets = vec![CommitOffset { offset, last_seek: Some(last_seek), ..CommitOffset::default() }];
    TopicCommand::Commit(Commit { offsets, ..commit("g", 0, None) })
}

#[test]
fn a_consumer_cannot_commit_until_it_has_followed_a_seek() {
    let mut fixture = Fixture::new(1, Retention::Records(8));
    fixture.append(10).unwrap();
    fixture.change(guarded(9, 0)).unwrap();
    let seek = TopicCommand::Commit(Commit { seek: true, ..commit("g", 0, None) });
    assert_eq!(Command::Topic(seek.clone()).level(), level::SAFE_CHANGES);
    fixture.change(seek).unwrap();
    fixture.restart();

    assert_eq!(fixture.change(guarded(10, 0)).unwrap_err().code, Code::Conflict);
    let group = fixture.state.topics().find("t").unwrap().info_of_group("g", false).groups.remove(0);
    assert_eq!((group.offsets, group.seeks), (vec![(0, 8)], vec![Seek { partition: 0, number: 1, offset: 2 }]));
    assert_eq!(
        fixture
            .state
            .read_topic(&Read { topic: "t".into(), ..Read::default() }, &longshore_state::NoFiles)
            .unwrap()
            .unwrap()
            .seeks,
        1
    );
    fixture.change(guarded(5, 1)).unwrap();
}

#[test]
fn offsets_of_a_deleted_topic_are_not_committed_to_its_successor() {
    let mut fixture = Fixture::new(1, Retention::Consumed);
    let stale = Commit { topic_id: fixture.info().id, ..commit("g", 3, None) };
    assert_eq!(Command::Topic(TopicCommand::Commit(stale.clone())).level(), level::SAFE_CHANGES);
    fixture.change(TopicCommand::Delete { topic: "t".into() }).unwrap();
    let keep = Some(Retention::Consumed);
    fixture.change(TopicCommand::Create { topic: "t".into(), partitions: None, keep }).unwrap();
    fixture.append(5).unwrap();
    assert_eq!((fixture.change(TopicCommand::Commit(stale)).unwrap_err().code, fixture.records()), (Code::NotFound, 5));
}

#[test]
fn a_packed_page_is_smaller_and_unpacks_to_the_same_items() {
    let mut fixture = Fixture::new(2, Retention::Records(50));
    fixture.append(60).unwrap();
    let read = Read { topic: "t".into(), from: Start::Offset(0), limit: 100, ..Read::default() };
    let page = fixture.state.read_topic(&read, &longshore_state::NoFiles).unwrap().unwrap();
    let mut packed = page.clone();
    packed.pack();
    assert!(encode(&packed).len() + 45 * 40 < encode(&page).len());
    packed = decode(&encode(&packed)).unwrap();
    packed.unpack();
    assert_eq!(packed, page);
}
