//! Checkpoints: offsets, states and results take effect together, and once.

use super::{Fixture, batch, commit};
use longshore_state::{Command, TopicCommand};
use longshore_wire::checkpoint::{Checkpoint, MAX_STATE_BYTES, NewState};
use longshore_wire::topic::{Append, Read, Retention};
use longshore_wire::{Code, level};

/// A topic `t` with five records, and an empty topic `out`.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new(1, Retention::All);
    fixture.change(TopicCommand::Create { topic: "out".into(), partitions: None, keep: None }).unwrap();
    fixture.append(5).unwrap();
    fixture
}

/// A checkpoint with two results, which follows the one with the id `previous`.
fn checkpoint(id: u64, previous: u64, offset: u64) -> Checkpoint {
    let states = vec![NewState { partition: 0, previous: Some(previous), state: format!("state {id}") }];
    let results = vec![Append { topic: "out".into(), ..batch(2) }];
    Checkpoint { id, commit: commit("g", offset, None), states, results, ..Checkpoint::default() }
}

fn part(id: u64, part: u32) -> Checkpoint {
    Checkpoint { part, more: true, states: Vec::new(), ..checkpoint(id, 0, 0) }
}

impl Fixture {
    fn checkpoint(&mut self, checkpoint: Checkpoint) -> Result<(), Code> {
        self.change(TopicCommand::Checkpoint(checkpoint.into())).map(drop).map_err(|failure| failure.code)
    }

    /// The group's offset, its state, and the number of results.
    fn stored(&self) -> (Option<u64>, Option<String>, u64) {
        let topic = self.state.topics().find("t").unwrap();
        let states = topic.info_of_group("g", true).groups.pop().and_then(|group| group.states);
        let state = states.and_then(|mut states| states.pop()).map(|saved| saved.state);
        (topic.committed("g", 0), state, self.state.topics().find("out").unwrap().records())
    }
}

#[test]
fn checkpoint_takes_effect_once_and_only_after_the_one_that_it_follows() {
    let mut fixture = fixture();
    assert_eq!(Command::Topic(TopicCommand::Checkpoint(checkpoint(1, 0, 2).into())).level(), level::SAFE_DEFAULTS);
    for _ in 0..2 {
        fixture.checkpoint(checkpoint(1, 0, 2)).unwrap();
        fixture.restart();
        assert_eq!(fixture.stored(), (Some(2), Some("state 1".into()), 2));
    }
    assert_eq!(fixture.checkpoint(checkpoint(2, 0, 3)), Err(Code::Conflict));
    fixture.checkpoint(checkpoint(2, 1, 3)).unwrap();
    assert_eq!(fixture.checkpoint(checkpoint(1, 0, 2)), Err(Code::Conflict));
    assert_eq!(fixture.stored(), (Some(3), Some("state 2".into()), 4));

    fixture.change(TopicCommand::Commit(commit("g", 1, None))).unwrap();
    assert_eq!(fixture.checkpoint(checkpoint(3, 2, 4)), Err(Code::Conflict));
    assert_eq!(fixture.stored(), (Some(1), None, 4));
}

#[test]
fn refused_checkpoint_changes_nothing() {
    let mut fixture = fixture();
    let mut to_missing_topic = checkpoint(1, 0, 2);
    to_missing_topic.results.push(Append { topic: "missing".into(), ..batch(1) });
    let mut too_large = checkpoint(1, 0, 2);
    too_large.states[0].state = "x".repeat(MAX_STATE_BYTES + 1);
    for (refused, code) in [
        (to_missing_topic, Code::NotFound),
        (too_large, Code::TooLarge),
        (checkpoint(1, 0, 6), Code::Invalid),
        (checkpoint(0, 0, 2), Code::Invalid),
        (Checkpoint { states: Vec::new(), ..checkpoint(1, 0, 2) }, Code::Invalid),
        (Checkpoint { part: 1, ..checkpoint(1, 0, 2) }, Code::Conflict),
    ] {
        assert_eq!(fixture.checkpoint(refused), Err(code));
        assert_eq!(fixture.stored(), (None, None, 0));
    }
}

#[test]
fn results_of_parts_appear_with_the_last_one_and_those_of_an_abandoned_checkpoint_never() {
    let mut fixture = fixture();
    for staged in [part(7, 0), part(7, 1), part(1, 0), part(1, 0), part(1, 1), part(1, 0)] {
        fixture.checkpoint(staged).unwrap();
        fixture.restart();
        assert_eq!(fixture.stored(), (None, None, 0));
    }
    assert_eq!(fixture.checkpoint(Checkpoint { part: 2, ..checkpoint(7, 0, 5) }), Err(Code::Conflict));
    fixture.checkpoint(Checkpoint { part: 2, ..checkpoint(1, 0, 5) }).unwrap();
    assert_eq!(fixture.stored(), (Some(5), Some("state 1".into()), 6));

    fixture.checkpoint(part(2, 0)).unwrap();
    fixture.change(TopicCommand::DeleteGroup { topic: "t".into(), group: "g".into() }).unwrap();
    assert_eq!(fixture.checkpoint(Checkpoint { part: 1, ..checkpoint(2, 0, 5) }), Err(Code::Conflict));
}

#[test]
fn no_record_is_older_than_the_time_that_a_checkpoint_has_set() {
    let mut fixture = fixture();
    fixture.now_ms = 9000;
    fixture.checkpoint(Checkpoint { advance_time: true, ..checkpoint(1, 0, 5) }).unwrap();
    fixture.restart();
    let page = fixture
        .state
        .read_topic(&Read { topic: "t".into(), limit: 9, ..Read::default() }, &longshore_state::NoFiles)
        .unwrap()
        .unwrap();
    assert_eq!((page.time_ms, page.advances), (9000, 1));
    fixture.now_ms = 8000;
    fixture.append(1).unwrap();
    assert_eq!(fixture.state.topics().find("t").unwrap().scan(0, 5).next().unwrap().time_ms, 9000);
}
