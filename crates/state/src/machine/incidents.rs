//! Records the incidents that commands cause or reveal.

use crate::command::Command;
use crate::diff::Changed;
use crate::event::{AUDIT_DROPPED_KIND, NewEvent};
use crate::events::body::{DataChange, DataEvent, EventBody};
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::incidents::{IncidentKey, IncidentKind, Incidents};
use crate::machine::State;
use crate::nodes::diff_key;
use crate::outcome::ApplyContext;
use longshore_wire::NodeId;
use longshore_wire::level::{CATCH_UP_WAVES, INCIDENTS};
use longshore_wire::task::{DesiredNodeState, TaskStatus};
use longshore_wire::topic::EVENTS;

impl State {
    pub const fn incidents(&self) -> &Incidents {
        &self.incidents
    }

    /// Records an incident, if the cluster's feature level allows that.
    pub(super) fn record_incident(&mut self, ctx: ApplyContext, key: IncidentKey, detail: Option<String>) {
        if self.level() >= INCIDENTS {
            self.incidents.record(key, detail, ctx.now_ms);
        }
    }

    /// Records the loss of audit records, which a control node reports with an event.
    pub(super) fn track_audit_loss(&mut self, ctx: ApplyContext, event: &NewEvent) {
        if event.kind == AUDIT_DROPPED_KIND {
            let key = IncidentKey::new(IncidentKind::RecordsLost, EVENTS, None);
            self.record_incident(ctx, key, Some(event.text.clone()));
        }
    }

    /// Records that a restore may have undone revocations. It cannot know which, so it counts all that is valid.
    pub(super) fn track_restored_access(&mut self, ctx: ApplyContext) {
        if self.level() < INCIDENTS {
            return;
        }
        let credentials = self.auth().credentials().filter(|credential| credential.revoked_ms.is_none()).count();
        let tokens = self.auth().tokens().filter(|token| token.spent_ms(ctx.now_ms).is_none()).count();
        let secrets = self.flows.secrets().iter().count();
        for (name, count) in [("credentials", credentials), ("tokens", tokens), ("secrets", secrets)] {
            if count > 0 {
                let detail = format!("Valid after the restore: {count}");
                self.incidents.record(
                    IncidentKey::new(IncidentKind::AccessRestored, name, None),
                    Some(detail),
                    ctx.now_ms,
                );
            }
        }
    }

    /// Records the incidents that show in the difference which a command has made.
    pub(super) fn track_incidents(
        &mut self,
        ctx: ApplyContext,
        before: &Flows,
        command: &Command,
        changed_tasks: &[Changed<'_, Task>],
    ) {
        if self.level() < INCIDENTS {
            return;
        }
        // A restored snapshot of an earlier release reaches this level within seconds, during its wait for leases.
        if before.level() < INCIDENTS && self.cluster().is_some_and(|cluster| cluster.lease_wait) {
            self.track_restored_access(ctx);
        }
        self.track_rollbacks(ctx, before);
        if let Command::SetDesiredState { nodes, desired: DesiredNodeState::Ready, .. } = command {
            for node in nodes {
                self.track_missing_data(ctx, before, *node);
            }
        }
        if let Command::ReportTasks { node, tasks, .. } = command {
            self.track_late_files(ctx, before, *node, tasks);
        }
        for &(old, new) in changed_tasks {
            // A task that is adopted after a restore has a status from the start.
            if let Some(new) = new
                && let Some(contents) = new.data_contents()
                && old.and_then(Task::data_contents) != Some(contents)
                && self.flows.data_recorder().update_known_data(new, contents)
            {
                self.record_task_loss(ctx, before, (&new.instance, new.node), DataChange::StartedEmpty);
            }
            let Some(old) = old else {
                new.into_iter().for_each(|task| self.track_moved_task(ctx, before, task));
                continue;
            };
            if let Some(loss) = self.lost_run(old, new) {
                self.record_task_loss(ctx, before, (&old.instance, old.node), loss);
            }
            if let Some(new) = new.filter(|new| new.reported_data_note() != old.reported_data_note()) {
                self.track_data_note(ctx, before, new);
                self.track_adoption_note(ctx, before, new);
                self.track_leftovers(ctx, new);
            }
        }
    }

    /// Records that a new task does not get the files which its predecessor has on another worker.
    fn track_moved_task(&mut self, ctx: ApplyContext, before: &Flows, task: &Task) {
        if let Some(note) = &task.data_note
            && self.level() >= CATCH_UP_WAVES
            && self.flows.data().has_left_files_behind(task)
        {
            self.record_task_loss(ctx, before, (&task.instance, task.node), DataChange::Lost(note.clone()));
        }
    }

    /// Records that a task has failed over before the cluster could learn of its first files.
    fn track_late_files(&mut self, ctx: ApplyContext, before: &Flows, worker: NodeId, reported: &[TaskStatus]) {
        for left in reported.iter().filter_map(|status| before.data().late_files(worker, status)) {
            let mut tasks = before.tasks.of_instance(&left.instance);
            if let Some(successor) = tasks.find(|task| task.data_note.is_some() && task.group == left.group) {
                let loss = DataChange::LateFiles(left.node_name.clone());
                self.record_task_loss(ctx, before, (&left.instance, successor.node), loss);
            }
        }
    }

    /// Records a loss that a task's worker has noted. A restarted worker repeats its note, which is no new incident.
    fn track_data_note(&mut self, ctx: ApplyContext, before: &Flows, task: &Task) {
        let Some(note) = task.reported_data_note().filter(|note| note.is_loss) else { return };
        let key = IncidentKey::new(IncidentKind::DataLost, &task.instance, Some(task.node));
        let started_ms = self.flows.instances.get(&task.instance).map_or(0, |instance| instance.started_ms);
        if self.incidents.get(&key).is_none_or(|incident| incident.time_ms < started_ms) {
            self.record_task_loss(ctx, before, (&task.instance, task.node), DataChange::Lost(note.text.clone()));
        }
    }

    /// Records what an adoption has changed and left behind. It may happen at night, and the task's note ends with its run.
    fn track_adoption_note(&mut self, ctx: ApplyContext, before: &Flows, task: &Task) {
        let Some(note) = task.reported_data_note().filter(|note| note.is_of_adoption) else { return };
        let (node, change) = (before.nodes().node_ref(task.node), DataChange::Adopted(note.text.clone()));
        self.record_event(ctx, &EventBody::Data(DataEvent { instance: task.instance.clone(), node, change }));
    }

    /// Records what an adoption will leave behind, and again once it has: only then can a backup job be changed. A worker
    /// repeats its note whenever it prepares again, which is no new incident.
    fn track_leftovers(&mut self, ctx: ApplyContext, task: &Task) {
        let Some(note) = task.reported_data_note().filter(|note| note.has_leftovers) else { return };
        let key = IncidentKey::new(IncidentKind::AdoptionLeftovers, &task.instance, Some(task.node));
        if note.is_of_adoption || self.incidents.get(&key).is_none() {
            let detail = format!("{} {}", self.nodes().node_name(task.node), note.text);
            self.record_incident(ctx, key, Some(detail));
        }
    }

    /// Records the loss of the data that a replacement still lacks when it becomes ready.
    fn track_missing_data(&mut self, ctx: ApplyContext, before: &Flows, node: NodeId) {
        if self.nodes().node(node).is_some_and(|node| node.desired_state == DesiredNodeState::Ready) {
            for name in before.data().missing_data(node) {
                self.flows.locations.forget_known_data(node, Some(name));
                self.record_task_loss(ctx, before, (name, node), DataChange::NotLoaded);
            }
        }
    }

    fn lost_run(&self, old: &Task, new: Option<&Task>) -> Option<DataChange> {
        let lost_runs = |task: &Task| task.schedule_status().map_or(0, |schedule| schedule.lost_runs);
        let is_gone = new.is_none_or(|new| new.status.is_none() && old.status.is_some());
        let is_connected = self.nodes().node(old.node).is_some_and(|node| !node.is_disconnected());
        if new.is_some_and(|new| lost_runs(new) > lost_runs(old)) {
            Some(DataChange::RunLost)
        } else if is_gone && old.has_unfinished_run() && !(old.must_stop() && is_connected) {
            Some(DataChange::RunUnreported)
        } else {
            None
        }
    }

    /// Records an incident of an instance on a worker, and its event.
    fn record_task_loss(
        &mut self,
        ctx: ApplyContext,
        before: &Flows,
        (instance, node): (&str, NodeId),
        loss: DataChange,
    ) {
        let kind = if loss.is_lost_run() { IncidentKind::RunLost } else { IncidentKind::DataLost };
        let event = DataEvent { instance: instance.to_owned(), node: before.nodes().node_ref(node), change: loss };
        self.record_incident(ctx, IncidentKey::new(kind, instance, Some(node)), Some(event.to_string()));
        self.record_event(ctx, &EventBody::Data(event));
    }

    /// Records the automatic rollbacks that a command has started. Those of a lower feature level count from now.
    fn track_rollbacks(&mut self, ctx: ApplyContext, before: &Flows) {
        let rollback = |instance: &Instance| Some(instance.latest_rollout()?.undoes.as_ref()?.revision);
        let old = if before.level() < INCIDENTS { imbl::OrdMap::new() } else { before.instances.by_name.clone() };
        let new = self.flows.instances.by_name.clone();
        for item in old.diff(&new) {
            let name = diff_key(&item);
            let [earlier, current] = [&old, &new].map(|instances| rollback(instances.get(name)?));
            if current.is_some() && current != earlier {
                self.record_incident(ctx, IncidentKey::new(IncidentKind::RolloutFailed, name, None), None);
            }
        }
    }
}
