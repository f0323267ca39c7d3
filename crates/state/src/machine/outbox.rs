//! Outbox commands and their events. They span tasks, which give the right to deliver, and topics.

use crate::diff::Changed;
use crate::events::body::{EventBody, GapCause, OutboxChange, OutboxEvent};
use crate::flows::Flows;
use crate::flows::rights::is_plain_topic;
use crate::flows::tasks::Task;
use crate::incidents::{IncidentKey, IncidentKind};
use crate::machine::State;
use crate::outboxes::{OutboxCommand, Outboxes};
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::topics::{QuotaRule, Stamp};
use longshore_wire::app::Flow;
use longshore_wire::level::{INCIDENTS, PLANNED_ROLLOUTS, RIGHTS, SAFE_CHANGES};
use longshore_wire::outbox::{MAX_REPORTED_BACKLOGS, OutboxBacklog, OutboxBatch, OutboxPosition, TopicHistory};
use longshore_wire::rights::TopicRight;
use longshore_wire::{Code, Failure, NodeId, app, topic};
use std::collections::BTreeSet;

impl State {
    pub const fn outboxes(&self) -> &Outboxes {
        &self.outboxes
    }

    /// Iterates over each app and topic for which a worker may hold records, possibly with repeats.
    pub fn outbox_grants(&self, node: NodeId) -> impl Iterator<Item = (&str, &str)> {
        let apps: BTreeSet<&str> = self.flows.tasks.on(node).map(|task| task.app.as_str()).collect();
        let current = apps.into_iter().flat_map(|app| declared_topics(&self.flows, app).map(move |topic| (app, topic)));
        current.chain(self.outboxes.grants(node).map(|(_, app, topic)| (app, topic)))
    }

    /// How far a batch's topic has received the batch's stream. `known` is the topic's history as the worker knows it.
    pub fn outbox_position(&self, batch: &OutboxBatch, known: &TopicHistory) -> OutboxPosition {
        let (topic_id, next) = self.topics.stream_position(&batch.topic, batch.stream);
        let lost = self.nodes().lost_history();
        let lost_revisions = lost.map_or(0..0, |lost| lost.revisions.clone());
        let was_topic_lost = self.flows.nodes().is_lost_revision(known.topic_id);
        OutboxPosition { topic_history: TopicHistory { topic_id, lost_revisions }, next, was_topic_lost }
    }

    /// Applies a command to a copy, so that the retries of a blocked worker stay out of the log.
    ///
    /// # Errors
    /// The rejection that applying the command would give.
    pub fn check_outbox_command(&self, command: &OutboxCommand, now_ms: u64) -> Result<(), Failure> {
        let ctx = ApplyContext { index: self.nodes().applied, now_ms, reply_budget: 0 };
        self.clone().apply_outbox_command(ctx, command).map(drop)
    }

    pub(super) fn apply_outbox_command(&mut self, ctx: ApplyContext, command: &OutboxCommand) -> Outcome {
        match command {
            OutboxCommand::Deliver { node, batch } => self.deliver_outbox(ctx, *node, batch),
            OutboxCommand::Report { node, backlogs } => self.report_outbox(ctx, *node, backlogs),
        }
    }

    /// Follows a change of tasks and nodes. A worker keeps the right to deliver what an earlier task has written.
    pub(super) fn track_outboxes(&mut self, ctx: ApplyContext, before: &Flows, changed_tasks: &[Changed<'_, Task>]) {
        if self.level() < SAFE_CHANGES {
            return;
        }
        for &(old, new) in changed_tasks {
            let Some(old) = old else { continue };
            if self.level() >= RIGHTS {
                if new.is_none_or(|new| new.app != old.app) {
                    for topic in before.rights().appendable_topics(old) {
                        self.outboxes.grant(old.node, Some(&old.instance), &old.app, topic);
                    }
                }
            } else if new.is_none_or(|new| new.app != old.app || new.version != old.version) {
                for topic in BTreeSet::from_iter(declared_topics(before, &old.app)) {
                    self.outboxes.grant(old.node, None, &old.app, topic);
                }
            }
        }
        for node in Vec::from_iter(self.nodes().removed_since(before.nodes())) {
            for backlog in self.outboxes.clone().on(node) {
                let change = OutboxChange::Stranded { records: backlog.records, bytes: backlog.bytes };
                self.record_outbox_loss(ctx, outbox_event(before, node, (&backlog.app, &backlog.topic), change));
            }
            self.outboxes.mark_removed(node, self.flows.nodes());
        }
    }

    fn deliver_outbox(&mut self, ctx: ApplyContext, node: NodeId, batch: &OutboxBatch) -> Outcome {
        let OutboxBatch { app, topic, corrupt, .. } = batch;
        if !self.outbox_grants(node).any(|grant| grant == (app.as_str(), topic.as_str())) {
            let message = format!(
                "the cluster has not placed app '{app:.64}' with topic '{topic:.64}' on this worker; start one of its flows there"
            );
            return Err(Failure::new(Code::Forbidden, message));
        }
        let has_rights = self.level() >= RIGHTS;
        if has_rights && !self.may_deliver(node, app, topic, &|flow| flow.can(topic, TopicRight::Append)) {
            let subject = format!("the current specification of each instance of '{app}' on this worker");
            return Err(TopicRight::Append.missing(topic, &subject));
        }
        let delivered = if batch.appends.is_empty() && self.level() >= PLANNED_ROLLOUTS {
            self.topics.skip_stream(node, batch)?
        } else {
            let name = has_rights.then(|| self.nodes().node_name(node));
            let is_narrow = has_rights && !self.may_deliver(node, app, topic, &|flow| is_plain_topic(flow, topic));
            let rule = if is_narrow { QuotaRule::WithShare } else { QuotaRule::WithReserve };
            self.topics.deliver(node, batch, Stamp::new(ctx.now_ms, name.as_deref()), rule)?
        };
        self.mark_arrived_records(node);
        let missing = delivered.missing;
        let is_repeat = delivered.appended == 0 && !batch.appends.is_empty();
        let cause = if *corrupt > 0 && !is_repeat {
            GapCause::Corrupt
        } else if missing > 0 && batch.appends.is_empty() {
            GapCause::Restored
        } else if missing > 0 {
            GapCause::Skipped
        } else {
            return Ok(Reply::Done);
        };
        let change = OutboxChange::Gap { cause, missing, corrupt: *corrupt };
        self.record_outbox_loss(ctx, outbox_event(&self.flows, node, (app, topic), change));
        Ok(Reply::Done)
    }

    /// Whether an instance that has or had a task on the worker now has the right on the topic that `grants` tests.
    fn may_deliver(&self, node: NodeId, app: &str, topic: &str, grants: &dyn Fn(&Flow) -> bool) -> bool {
        let tasks = || self.flows.tasks.on(node).filter(|task| task.app == app);
        let is_valid = |instance: Option<&str>| {
            // A grant without an instance covers every flow of the app, so it ends once the worker has narrow rights.
            (instance.is_some() || !tasks().any(|task| self.flows.rights().has_narrow_rights(task)))
                && self.flows.rights().instance_grants(instance, app, grants) != Some(false)
        };
        tasks().any(|task| self.flows.rights().task_instance_grants(task, grants))
            || self.outboxes.grants(node).any(|grant| (grant.1, grant.2) == (app, topic) && is_valid(grant.0))
    }

    fn report_outbox(&mut self, ctx: ApplyContext, node: NodeId, backlogs: &[OutboxBacklog]) -> Outcome {
        let invalid = |message| Failure::new(Code::Invalid, message);
        if self.nodes().node(node).is_none() {
            return Err(Failure::new(Code::NotFound, format!("no node {node}")));
        }
        if backlogs.len() > MAX_REPORTED_BACKLOGS {
            return Err(invalid(format!("a worker may report at most {MAX_REPORTED_BACKLOGS} backlogs")));
        }
        for backlog in backlogs {
            app::check_name("app", &backlog.app).and(topic::check_name(&backlog.topic)).map_err(invalid)?;
        }
        let earlier = self.outboxes.on(node).to_vec();
        let is_blocked_in = |list: &[OutboxBacklog], backlog| {
            list.iter().any(|other| other.is_same_queue(backlog) && other.blocked.is_some())
        };
        for backlog in backlogs {
            if let Some(blockage) = &backlog.blocked
                && !is_blocked_in(&earlier, backlog)
            {
                let OutboxBacklog { app, topic, records, bytes, .. } = backlog;
                let change = OutboxChange::Blocked { blockage: blockage.clone(), records: *records, bytes: *bytes };
                self.record_event(ctx, &EventBody::Outbox(outbox_event(&self.flows, node, (app, topic), change)));
            }
        }
        for backlog in &earlier {
            let queue = (backlog.app.as_str(), backlog.topic.as_str());
            if has_skipped_oldest(backlog, backlogs) {
                let change = OutboxChange::Gap { cause: GapCause::Vanished, missing: backlog.records, corrupt: 0 };
                self.record_outbox_loss(ctx, outbox_event(&self.flows, node, queue, change));
            }
            if backlog.blocked.is_some() && !is_blocked_in(backlogs, backlog) {
                let event = outbox_event(&self.flows, node, queue, OutboxChange::Unblocked);
                self.record_event(ctx, &EventBody::Outbox(event));
            }
        }
        self.outboxes.set_backlogs(node, backlogs.to_vec());
        // A batch may have overtaken the report.
        self.mark_arrived_records(node);
        Ok(Reply::Done)
    }

    /// Leaves in a worker's backlogs only the oldest records that their topics lack. Lower levels expect none.
    fn mark_arrived_records(&mut self, node: NodeId) {
        let expects_none = self.level() < INCIDENTS;
        let topics = &self.topics;
        self.outboxes
            .mark_arrived(node, |topic, id| expects_none || id.number < topics.stream_position(topic, id.stream).1);
    }

    fn record_outbox_loss(&mut self, ctx: ApplyContext, event: OutboxEvent) {
        let key = IncidentKey::new(IncidentKind::RecordsLost, &event.topic, Some(event.node.id));
        self.record_incident(ctx, key, Some(event.describe().text));
        self.record_event(ctx, &EventBody::Outbox(event));
    }
}

/// Whether a report has moved past the record that the cluster still expects of an earlier backlog. A backlog may also
/// begin earlier than before, after a restore or a power cut.
fn has_skipped_oldest(earlier: &OutboxBacklog, report: &[OutboxBacklog]) -> bool {
    let has_moved_on = match report.iter().find(|backlog| backlog.is_same_queue(earlier)) {
        Some(current) => current.oldest_ms > earlier.oldest_ms,
        None => report.len() < MAX_REPORTED_BACKLOGS,
    };
    earlier.oldest.is_some() && has_moved_on
}

/// The topics of all flows and versions of an app.
fn declared_topics<'a>(flows: &'a Flows, app: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let versions = flows.apps.get(app).into_iter().flat_map(|app| app.versions.values());
    versions.flat_map(|version| version.manifest.flows.values()).flat_map(|flow| &flow.topics).map(String::as_str)
}

fn outbox_event(flows: &Flows, node: NodeId, (app, topic): (&str, &str), change: OutboxChange) -> OutboxEvent {
    OutboxEvent { node: flows.nodes().node_ref(node), app: app.to_owned(), topic: topic.to_owned(), change }
}
