//! Executes a command and records its events in the same step, so that neither exists without the other.

use super::State;
use crate::auth::admission::AdmissionCommand;
use crate::command::Command;
use crate::event::CLUSTER_ACTOR;
use crate::events::body::{Action, EventBody, NodeChange, NodeEvent};
use crate::events::read::Event;
use crate::events::stored::event_json;
use crate::events::{actions, changes};
use crate::flows::Flows;
use crate::nodes::record::WorkerNode;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::problems::{OpenProblems, ProblemCommand};
use crate::topics::{SegmentFiles, TopicCommand, Unreadable};
use longshore_wire::Failure;
use longshore_wire::level::{STORED_SETTINGS, TOPICS};
use longshore_wire::topic::{EVENTS, Page, Read};

impl State {
    /// Executes a command, and records its audit event and the events for the changes that it causes.
    pub(crate) fn execute_and_record(&mut self, ctx: ApplyContext, command: &Command) -> Outcome {
        let (who, command) = match command {
            Command::Audited { who, command } => (Some(who), &**command),
            // These frequent commands change no node, task or rollout, so skip comparing the states.
            Command::Kv(_)
            | Command::Txn(_)
            | Command::Append(_)
            | Command::Outbox(_)
            | Command::Problem(_)
            | Command::Topic(_)
            | Command::ByTask { .. }
            | Command::Fenced { .. } => {
                return self.execute(ctx, command);
            }
            _ => (None, command),
        };
        // Creating a topic that exists changes nothing.
        if matches!(command, Command::Topic(TopicCommand::Create { topic, .. }) if self.topics.get(topic).is_some()) {
            return self.execute(ctx, command);
        }
        let before = self.flows.clone();
        let outcome = self.execute(ctx, command);
        let level = self.level();
        if level < TOPICS || outcome == Ok(Reply::Stale) {
            return outcome;
        }
        self.refresh_secrets_after(ctx, &before, command);
        if level >= longshore_wire::level::VALUE_WAVES && outcome.is_ok() {
            let (workers, names) = named_labels(command);
            self.flows.roll_out_labels(ctx, &before, (workers, &names));
        }
        if before.nodes().replays_old_rollouts() && !self.flows.nodes().replays_old_rollouts() {
            self.flows.replay_mut().convert_rollouts(ctx);
        }
        if before.auth.nodes.level() < STORED_SETTINGS && level >= STORED_SETTINGS {
            self.queue.keep_earlier_settings();
        }
        if outcome.is_ok() {
            self.record_maker(who, command);
            self.invalidate_past_ticks(ctx, &before, command);
        }
        // These commands may remove the last task that uses an old specification.
        let moves_tasks = matches!(command, Command::Assign(_) | Command::RestartTask(_) | Command::RemoveNode { .. });
        if moves_tasks
            || !self.flows.instances.by_name.ptr_eq(&before.instances.by_name)
            || !self.flows.secrets.is_same(&before.secrets)
        {
            self.flows.prune_secrets();
        }
        self.flows.refresh_data_sources(ctx, &before);
        let tasks = self.flows.tasks.by_instance.clone();
        let changed_tasks = Vec::from_iter(crate::diff::changed_values(&before.tasks.by_instance, &tasks));
        self.track_outboxes(ctx, &before, &changed_tasks);
        self.track_incidents(ctx, &before, command, &changed_tasks);
        self.track_sites(ctx, &before, &changed_tasks);
        let mut changes = changes::between(&before, &self.flows, &changed_tasks);
        if let (Some(who), Ok(reply)) = (who, &outcome)
            && let Some(action) = actions::audit_event(&before, command, reply)
        {
            // Avoid a duplicate: an operator's removal of a node is both an action and a change of the same kind.
            if matches!(action, Action::RemoveNode(_)) {
                changes
                    .retain(|change| !matches!(change, EventBody::Node(NodeEvent { change: NodeChange::Removed, .. })));
            }
            self.topics.record_event(level, who, ctx.now_ms, &EventBody::Action(action));
        }
        for change in &changes {
            self.record_event(ctx, change);
        }
        outcome
    }

    /// Records an event that the cluster itself has caused.
    pub(super) fn record_event(&mut self, ctx: ApplyContext, event: &EventBody) {
        self.topics.record_event(self.flows.level(), CLUSTER_ACTOR, ctx.now_ms, event);
    }

    /// Updates the secrets of the tasks on workers whose labels or credential the command may have changed.
    fn refresh_secrets_after(&mut self, ctx: ApplyContext, before: &Flows, command: &Command) {
        match command {
            Command::SetLabels { nodes, .. } => self.flows.refresh_secrets(ctx, before, nodes),
            Command::SetStrict { strict: true } => {
                let workers = Vec::from_iter(before.nodes().workers().map(|worker| worker.id));
                self.flows.refresh_secrets(ctx, before, &workers);
            }
            // A worker may receive its site's values only while it has a credential of its own.
            Command::RegisterWorker(WorkerNode { node, .. }) | Command::BindCredential { node, .. }
                if self.flows.nodes().has_deployments() =>
            {
                self.flows.refresh_secrets(ctx, before, &[*node]);
            }
            // An admission sets labels too.
            Command::Admission(
                AdmissionCommand::Admit(node)
                | AdmissionCommand::AdmitWithLabels { node, .. }
                | AdmissionCommand::AdmitAs { node, .. },
            ) if self.flows.nodes().has_deployments() => {
                self.flows.refresh_secrets(ctx, before, &[*node]);
            }
            Command::SetLevel { .. } if self.flows.nodes().has_deployments() && !before.nodes().has_deployments() => {
                self.flows.replay_mut().unpin_secrets(ctx, before)
            }
            _ => (),
        }
    }

    pub(super) fn announce_problem(&mut self, ctx: ApplyContext, command: &ProblemCommand) -> Outcome {
        if let Some(event) = self.problems.apply(command) {
            self.record_event(ctx, &EventBody::Worded(event.clone()));
        }
        Ok(Reply::Done)
    }

    pub const fn open_problems(&self) -> &OpenProblems {
        &self.problems
    }

    /// The id of the newest event; 0 before the first.
    pub fn last_event_id(&self) -> u64 {
        self.topics.last_event_id()
    }

    /// Reads one page of a topic from this replica, without waiting for new records. Events are returned as JSON. The
    /// read is refused with `NotFound` for an unknown topic, and with `Invalid` for an unknown partition or an offset in
    /// the future.
    ///
    /// # Errors
    /// If `files` lack a segment.
    pub fn read_topic(&self, read: &Read, files: &dyn SegmentFiles) -> Result<Result<Page, Failure>, Unreadable> {
        if read.topic == EVENTS {
            self.topics.read(read, files, |record| event_json(record).into_owned())
        } else {
            self.topics.read(read, files, |record| record.value.to_vec())
        }
    }

    /// Iterates over the stored events after `id`, oldest first, without their command lines.
    pub fn events_after(&self, id: u64) -> impl Iterator<Item = Event> {
        self.topics.event_records(id).filter_map(|(_, record)| Event::decode(record)).map(Event::redacted)
    }
}

/// The workers and the names of the labels that a command sets or removes.
fn named_labels(command: &Command) -> (&[longshore_wire::NodeId], std::collections::BTreeSet<String>) {
    let Command::SetLabels { nodes, set, removed } = command else { return Default::default() };
    (nodes, set.items().map(str::to_owned).chain(removed.iter().cloned()).collect())
}
