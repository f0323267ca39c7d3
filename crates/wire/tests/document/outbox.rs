//! Checks the documentation of the outbox's messages.

use super::{fields, first_column};
use longshore_wire::delivery::Blockage;
use longshore_wire::outbox::{OutboxBacklog, OutboxBatch, OutboxPosition, RecordId, TopicHistory};

#[test]
fn outbox_fields_are_documented() {
    let batch = OutboxBatch { corrupt: 1, topic_history: Some(TopicHistory::default()), ..OutboxBatch::default() };
    assert_eq!(fields(&batch), first_column("### OutboxBatch", "field"));
    let position = OutboxPosition { was_topic_lost: true, ..OutboxPosition::default() };
    assert_eq!(fields(&position), first_column("### OutboxPosition", "field"));
    let blocked = Some(Blockage { cause: String::new().into(), since_ms: 0, intermittent: false });
    let backlog =
        OutboxBacklog { oldest_ms: Some(1), oldest: Some(RecordId::default()), blocked, ..OutboxBacklog::default() };
    assert_eq!(fields(&backlog), first_column("### OutboxBacklog", "field"));
}
