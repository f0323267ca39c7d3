//! Tests of the reserve and the headroom above the quota, and of what works on a full disk.

use super::*;
use longshore_state::SpacePriority;
use longshore_wire::kv::KvRequest;
use longshore_wire::{Code, level};

const QUOTA_BYTES: u64 = 100_000;

/// Returns a state at `level`, in which `t` fills the quota with 1,000 records for the group `g`, and `out` is empty.
fn full_quota(level: u32) -> Fixture {
    let mut fixture = Fixture::at_level(level, 1, Retention::Consumed);
    fixture.change(TopicCommand::SetQuota { bytes: Some(QUOTA_BYTES) }).unwrap();
    fixture.change(TopicCommand::Create { topic: "out".into(), partitions: None, keep: None }).unwrap();
    fixture.change(TopicCommand::Commit(commit("g", 0, None))).unwrap();
    fixture.append(1000).unwrap();
    fixture
}

fn append_output(fixture: &mut Fixture, count: usize) -> Outcome {
    fixture.run(Command::Append(Append { topic: "out".into(), ..batch(count) }))
}

#[test]
fn a_flow_drains_a_topic_that_fills_the_quota_into_one_that_retains_everything() {
    let mut fixture = full_quota(LEVEL);
    for offset in (100..=1000).step_by(100) {
        append_output(&mut fixture, 100).unwrap();
        fixture.change(TopicCommand::Commit(commit("g", offset, None))).unwrap();
    }
    assert_eq!((fixture.records(), fixture.state.topics().usage().0), (0, QUOTA_BYTES));
    assert_eq!(append_output(&mut fixture, 1).unwrap_err().code, Code::NoSpace);
}

#[test]
fn the_excess_over_the_quota_is_bounded() {
    let mut fixture = full_quota(LEVEL);
    assert_eq!(fixture.append(1).unwrap_err().code, Code::NoSpace);
    assert_eq!(append_output(&mut fixture, 1001).unwrap_err().code, Code::NoSpace);
    while append_output(&mut fixture, 1).is_ok() {}
    assert_eq!(fixture.state.topics().usage().0, QUOTA_BYTES + QUOTA_BYTES / 4);
}

#[test]
fn the_quota_is_strict_below_level_9() {
    assert_eq!(append_output(&mut full_quota(level::SITE_TOKENS), 1).unwrap_err().code, Code::NoSpace);
}

#[test]
fn a_rejection_names_the_topic_and_the_group_that_hold_the_space() {
    let mut fixture = full_quota(LEVEL);
    fixture.change(TopicCommand::Commit(commit("live", 1000, None))).unwrap();
    append_output(&mut fixture, 300).unwrap();
    let message = append_output(&mut fixture, 1).unwrap_err().message;
    assert!(message.contains("topic 't' holds 100000 bytes until group 'g' consumes them"), "{message}");
    assert!(message.contains("`longshore topic delete-group t g`"), "{message}");
}

#[test]
fn only_commands_that_free_space_pass_a_full_disk() {
    let topic = || "t".to_owned();
    let audited = |command| Command::Audited { who: "root".into(), command: Box::new(command) };
    for command in [
        Command::Topic(TopicCommand::Delete { topic: topic() }),
        Command::Topic(TopicCommand::SetRetention { topic: topic(), keep: Retention::Records(1) }),
        Command::Topic(TopicCommand::DeleteGroup { topic: topic(), group: "g".into() }),
        Command::Topic(TopicCommand::Commit(commit("g", 1, None))),
        Command::Topic(TopicCommand::Expire { topic: topic() }),
        Command::Kv(KvRequest::delete("k")),
        Command::RevokeLease { lease: 1, renewals: None },
        Command::RemoveApp { app: "a".into() },
    ] {
        assert_eq!(command.space_priority(), SpacePriority::Automatic, "{command:?}");
        assert_eq!(audited(command).space_priority(), SpacePriority::Operator);
    }
    assert_eq!(audited(Command::Append(batch(1))).space_priority(), SpacePriority::Records);
    for command in [
        Command::Kv(KvRequest::put("k", "v")),
        Command::Topic(TopicCommand::Create { topic: topic(), partitions: None, keep: None }),
        Command::RevokeLease { lease: 1, renewals: Some(3) },
    ] {
        assert_eq!(audited(command).space_priority(), SpacePriority::None);
    }
}
