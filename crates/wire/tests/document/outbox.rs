//! Checks the documentation of the outbox's messages.

use super::{fields, first_column};
use longshore_wire::delivery::Blockage;
use longshore_wire::outbox::{OutboxBacklog, OutboxBatch};

#[test]
fn outbox_fields_are_documented() {
    assert_eq!(fields(&OutboxBatch { corrupt: 1, ..OutboxBatch::default() }), first_column("### OutboxBatch", "field"));
    let blocked = Some(Blockage { cause: String::new().into(), since_ms: 0, intermittent: false });
    let backlog = OutboxBacklog { oldest_ms: Some(1), blocked, ..OutboxBacklog::default() };
    assert_eq!(fields(&backlog), first_column("### OutboxBacklog", "field"));
}
