//! Reads the event history in id order. An event's id is its record's `seq` plus one.

use super::stored::event_json;
use crate::event::kind_matches;
use crate::topics::{RecordRef, Topic, Topics};
use longshore_wire::time::parse_time;
use longshore_wire::topic::EVENTS;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use std::time::UNIX_EPOCH;

/// All event kinds, separated by spaces, except the `custom.APP.NAME` kinds that tasks publish.
pub const EVENT_KINDS: &str = "\
    action.finished admission.granted admission.rekeyed admission.removed api.request app.deployed app.purged app.removed \
    audit.dropped cluster.configured cluster.leave cluster.level cluster.level_held cluster.level_released cluster.restored \
    credential.created credential.retired credential.revoked credential.rotated \
    data.abandoned data.download data.load data.lost data.remove data.restore data.save exec file.fetch file.send file.uploaded \
    flow.blocked flow.dropped flow.paused flow.promote flow.released flow.restart flow.resumed flow.rollback flow.run flow.started flow.stopped \
    flow.unblocked flow.update flow.upgrade forward \
    kv.delete kv.put kv.txn leader.changed lease.granted lease.revoked \
    node.connected node.dialled node.drain node.joined node.labelled node.lost node.ready node.removed node.replaced \
    node.restarted node.returned node.standby node.state node.upgrade request \
    outbox.blocked outbox.gap outbox.stranded outbox.unblocked \
    problem.opened problem.resolved problem.warned \
    queue.added queue.cancelled queue.expired queue.failed queue.finished \
    rollout.failed rollout.finished rollout.held rollout.promoted rollout.started rollout.task_failed snapshot.download \
    secret.key_created secret.key_loaded secret.key_rotated secret.key_saved secret.put secret.removed shell.ended shell.started \
    status.ack \
    task.adopted task.blocked task.dropped task.ended task.healthy task.imported task.paused task.ready task.restart task.resumed task.started task.stop \
    task.run_lost task.unblocked task.unhealthy \
    token.created token.revoked token.used \
    topic.append topic.commit topic.created topic.deleted topic.foreign_commit topic.group_deleted topic.updated \
    webhook.added webhook.refused webhook.removed webhook.stopped webhook.tested";

/// A decoded event.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Event {
    /// Increases by one per event, and jumps ahead at a restore.
    pub id: u64,
    /// The event's time in RFC 3339 format.
    pub time: String,
    /// For example `node.lost`.
    pub kind: String,
    /// The name of the caller that caused the event.
    pub who: String,
    /// A human-readable description.
    pub text: String,
    /// The fields specific to the event's kind.
    #[serde(flatten)]
    pub details: Map<String, Value>,
    /// The payload of a custom event. Raw JSON, so that its numbers keep their precision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Box<RawValue>>,
}

impl Event {
    /// Decodes a record of the `events` topic.
    pub fn decode(record: RecordRef<'_>) -> Option<Self> {
        serde_json::from_slice(&event_json(record)).ok()
    }

    /// The event's time in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        let since = parse_time(&self.time).and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        since.and_then(|since| since.as_millis().try_into().ok()).unwrap_or_default()
    }

    /// Returns the detail with this name, if it is a string.
    pub fn detail(&self, name: &str) -> Option<&str> {
        self.details.get(name)?.as_str()
    }
}

/// Rejects a pattern that no event kind matches, because a typo would look like a cluster without events.
///
/// # Errors
/// A message that suggests valid kinds.
pub fn check_kind(pattern: &str) -> Result<(), String> {
    let subject = |kind: &str| kind.split('.').next().unwrap_or_default().to_owned();
    let kinds = EVENT_KINDS.split(' ').chain(["custom"]);
    if subject(pattern) == "custom" || kinds.clone().any(|kind| kind_matches(pattern, kind)) {
        return Ok(());
    }
    let mut suggestions: Vec<_> =
        kinds.clone().filter(|kind| subject(kind) == subject(pattern)).map(str::to_owned).collect();
    if suggestions.is_empty() {
        suggestions.extend(kinds.map(subject));
        suggestions.dedup();
    }
    Err(format!("unknown event kind '{pattern}'; use one of {}", suggestions.join(", ")))
}

impl Topics {
    /// The id of the newest event; 0 before the first.
    pub fn last_event_id(&self) -> u64 {
        self.get(EVENTS).map_or(0, Topic::appended)
    }

    /// Iterates over the stored events after id `after`, with their ids. A record's key is the event's kind.
    pub fn event_records(&self, after: u64) -> impl Iterator<Item = (u64, RecordRef<'_>)> {
        let mut partitions = Vec::new();
        if let Some(topic) = self.get(EVENTS).filter(|topic| topic.appended() > after) {
            partitions.extend((0..topic.partitions()).map(|n| topic.scan(n, first_offset(topic, n, after)).peekable()));
        }
        std::iter::from_fn(move || {
            let heads = partitions.iter_mut().filter_map(|records| Some((records.peek()?.seq, records)));
            heads.min_by_key(|(seq, _)| *seq)?.1.next().map(|record| (record.seq + 1, record))
        })
    }
}

/// Binary-searches a partition of the `events` topic for the first offset whose record has a sequence number of at
/// least `seq`.
fn first_offset(topic: &Topic, partition: u32, seq: u64) -> u64 {
    let mut low = 0;
    let mut high = topic.appended();
    while low < high {
        let middle = low.midpoint(high);
        match topic.scan(partition, middle).next() {
            Some(record) if record.seq < seq => low = record.offset + 1,
            _ => high = middle,
        }
    }
    low
}
