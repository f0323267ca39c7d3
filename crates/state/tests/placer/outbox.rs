//! Tests of the batches and reports of workers' outboxes.

use super::data::restore;
use super::topics::{mixed_cluster, run};
use super::{commit, id, register, start};
use longshore_state::{
    AUDIT_DROPPED_KIND, Command, DesiredInstanceState, Incident, IncidentKey, IncidentKind, NewEvent, OutboxCommand,
    State, TopicCommand, snapshot,
};
use longshore_wire::delivery::Blockage;
use longshore_wire::outbox::{BufferedAppend, OutboxBacklog, OutboxBatch, RecordId};
use longshore_wire::topic::NewRecord;
use longshore_wire::{Code, RequestId};
use std::ops::Range;

/// A cluster with the topic `a`, and a task that declares it on worker 0.
fn shop() -> State {
    let mut state = mixed_cluster();
    run(&mut state, Command::Topic(TopicCommand::Create { topic: "a".into(), partitions: None, keep: None }));
    run(&mut state, start("till", "all", "rack=0"));
    state
}

/// Delivers records of 100 bytes whose time of writing is their number, for a partition that does not exist.
fn deliver(state: &mut State, worker: usize, stream: u128, numbers: Range<u64>) -> Result<(), Code> {
    let record = NewRecord { key: None, value: vec![1; 70], partition: Some(3) };
    let batch = OutboxBatch {
        app: "app".into(),
        topic: "a".into(),
        stream: RequestId::from_u128(stream),
        first: numbers.start,
        appends: numbers.map(|written_ms| BufferedAppend { written_ms, records: vec![record.clone()] }).collect(),
        ..OutboxBatch::default()
    };
    let outcome = commit(state, Command::Outbox(OutboxCommand::Deliver { node: id(worker), batch }));
    outcome.map(drop).map_err(|failure| failure.code)
}

fn stored(state: &State) -> Vec<u64> {
    state.topics().get("a").unwrap().scan(0, 0).map(|record| record.written_ms.unwrap()).collect()
}

fn outbox_events(state: &State) -> Vec<String> {
    state.events_after(0).map(|event| event.kind).filter(|kind| kind.starts_with("outbox.")).collect()
}

fn reloaded(state: &State) -> State {
    let mut bytes = Vec::new();
    snapshot::write(state, &[], &mut bytes).unwrap();
    snapshot::read(&mut &bytes[..]).unwrap().0
}

#[test]
fn repeats_are_dropped_and_a_gap_is_reported_once() {
    let mut state = shop();
    for (stream, numbers) in [(1, 0..2), (1, 0..3), (1, 0..1), (2, 0..1), (1, 2..3), (1, 7..8), (1, 7..8)] {
        deliver(&mut state, 0, stream, numbers).unwrap();
        state = reloaded(&state);
    }
    assert_eq!(stored(&state), [0, 1, 2, 0, 7]);
    assert_eq!(outbox_events(&state), ["outbox.gap"]);
    assert_eq!(state.events_after(0).last().unwrap().details["missing"], 4);
}

#[test]
fn each_gap_is_an_incident_until_it_is_dismissed() {
    let mut state = shop();
    let key = IncidentKey::new(IncidentKind::RecordsLost, "a", Some(id(0)));
    let incident = |state: &State| reloaded(state).incidents().get(&key).cloned().unwrap();
    for first in [3, 9] {
        deliver(&mut state, 0, 1, first..first + 1).unwrap();
        let Incident { time_ms, detail, is_dismissed } = incident(&state);
        assert!(!is_dismissed && detail.unwrap().to_string().contains("records that the topic lacks"));
        run(&mut state, Command::DismissIncidents(vec![(key.clone(), time_ms)]));
        assert!(incident(&state).is_dismissed);
    }
}

#[test]
fn dropped_audit_records_are_an_incident() {
    let mut state = shop();
    let event = NewEvent::action(AUDIT_DROPPED_KIND, "dropped 3".to_owned());
    run(&mut state, Command::RecordEvent { who: "cluster".into(), time_ms: 0, event });
    assert!(state.incidents().get(&IncidentKey::new(IncidentKind::RecordsLost, "events", None)).is_some());
}

#[test]
fn empty_batch_reports_once_what_the_topic_lacks_of_its_stream() {
    let mut state = shop();
    for (stream, numbers) in [(1, 0..2), (1, 2..2), (1, 5..5), (1, 5..5), (2, 4..4), (1, 5..6)] {
        deliver(&mut state, 0, stream, numbers).unwrap();
        state = reloaded(&state);
    }
    assert_eq!(stored(&state), [0, 1, 5]);
    let gaps = state.events_after(0).filter(|event| event.kind == "outbox.gap");
    assert_eq!(Vec::from_iter(gaps.map(|event| event.details["missing"].clone())), [3, 4]);
}

#[test]
fn batch_beyond_the_quota_changes_nothing() {
    let mut state = shop();
    run(&mut state, Command::Topic(TopicCommand::SetQuota { bytes: Some(250) }));
    assert_eq!(deliver(&mut state, 0, 1, 0..3), Err(Code::NoSpace));
    assert_eq!(deliver(&mut state, 0, 1, 0..2), Ok(()));
    assert_eq!(deliver(&mut state, 0, 1, 0..2), Ok(()), "a repeat needs no space");
    assert_eq!(stored(&state), [0, 1]);
}

#[test]
fn right_to_deliver_needs_a_placement_and_outlives_task_app_and_registration() {
    let mut state = shop();
    assert_eq!(deliver(&mut state, 1, 1, 0..1), Err(Code::Forbidden));
    run(&mut state, Command::SetInstance { instance: "till".into(), desired: DesiredInstanceState::Stopped });
    run(&mut state, Command::RemoveNode { node: id(0) });
    run(&mut state, Command::RemoveApp { app: "app".into() });
    run(&mut state, register(0));
    assert_eq!(deliver(&mut reloaded(&state), 0, 1, 0..1), Ok(()));
}

#[test]
fn reports_become_events_and_end_with_their_worker() {
    let mut state = shop();
    let blocked = Some(Blockage { cause: "full".to_owned().into(), since_ms: 0, intermittent: false });
    for (records, blocked) in [(1, blocked.clone()), (2, blocked), (1, None)] {
        let backlog = OutboxBacklog { app: "app".into(), topic: "a".into(), records, blocked, ..Default::default() };
        run(&mut state, Command::Outbox(OutboxCommand::Report { node: id(0), backlogs: vec![backlog] }));
    }
    run(&mut state, Command::RemoveNode { node: id(0) });
    assert_eq!(outbox_events(&state), ["outbox.blocked", "outbox.unblocked", "outbox.stranded"]);
    assert_eq!(state.outboxes().iter().count(), 0);
    assert!(state.incidents().get(&IncidentKey::new(IncidentKind::RecordsLost, "a", Some(id(0)))).is_some());
}

/// Reports a backlog that begins with this record of stream 1, or none.
fn report(state: &mut State, oldest: Option<u64>) {
    let backlog = |number| OutboxBacklog {
        app: "app".into(),
        topic: "a".into(),
        oldest_ms: Some(number),
        oldest: Some(RecordId { stream: RequestId::from_u128(1), number }),
        ..OutboxBacklog::default()
    };
    run(state, Command::Outbox(OutboxCommand::Report { node: id(0), backlogs: Vec::from_iter(oldest.map(backlog)) }));
}

#[test]
fn backlog_that_moves_past_an_undelivered_record_is_a_loss() {
    for (next, expected) in [(None, 1), (Some(6), 1), (Some(5), 0), (Some(4), 0)] {
        let mut state = shop();
        report(&mut state, Some(5));
        let mut state = reloaded(&state);
        report(&mut state, next);
        assert_eq!(outbox_events(&state).len(), expected, "{next:?}");
    }
}

#[test]
fn backlog_ends_without_a_loss_after_its_delivery_or_a_restore() {
    let mut state = shop();
    deliver(&mut state, 0, 1, 0..1).unwrap();
    for overtaken in [Some(0), Some(1)] {
        report(&mut state, overtaken);
    }
    deliver(&mut state, 0, 1, 1..2).unwrap();
    run(&mut state, Command::Topic(TopicCommand::Delete { topic: "a".into() }));
    report(&mut state, Some(2));
    restore(&mut state);
    report(&mut state, None);
    assert!(outbox_events(&state).is_empty());
}
