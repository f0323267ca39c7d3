//! The rules by which the queue changes.

use super::record::{Action, Attempt, Counts, End, Entry, Machine, OutputTail, Phase, Request, Target, TargetState};
use super::{
    Clearance, Job, Queue, QueueCommand, QueueEvent, Usage, is_past_retention, must_expire, not_found, reboots, replay,
};
use crate::auth::Auth;
use crate::event::CLUSTER_ACTOR;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use crate::nodes::settings::MAX_NODES_PER_COMMAND;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::topics::Topics;
use imbl::OrdMap;
use longshore_wire::level::STORED_SETTINGS;
use longshore_wire::{Code, Failure, NodeId, RequestId, encode};
use std::sync::Arc;

/// The limit of a path or an error message that a worker reports.
const MAX_TEXT_BYTES: usize = 512;

/// The queue, with what one log entry needs to change it and to record the events.
pub(crate) struct QueueUpdate<'a> {
    pub(crate) queue: &'a mut Queue,
    pub(crate) auth: &'a mut Auth,
    pub(crate) topics: &'a mut Topics,
    pub(crate) ctx: ApplyContext,
}

impl QueueUpdate<'_> {
    pub(crate) fn apply(&mut self, command: &QueueCommand) -> Outcome {
        match command {
            QueueCommand::Add { request, workers } => self.add(request, workers)?,
            QueueCommand::Cancel { id, force } => {
                let seq = self.queue.find(*id).ok_or_else(|| not_found(&id.to_string()))?.seq;
                self.close(seq, &End::Cancelled);
                if *force {
                    self.request_stop(seq);
                }
            }
            QueueCommand::Start { job, boot, owner, epoch, needs_release, machine, clearance } => {
                self.auth.nodes.check_owner(job.worker, *owner, *epoch)?;
                let (time_ms, needs_release) = (self.ctx.now_ms, *needs_release);
                let attempt = Attempt { job: job.id, boot: *boot, time_ms, next_part: 0, needs_release };
                self.start(*job, attempt, machine.clone(), clearance.clone())?;
            }
            QueueCommand::Checkpoint { job, next_part, output } => self.checkpoint(*job, *next_part, output),
            QueueCommand::Release { job } => self.release(*job),
            QueueCommand::Requeue { job } => self.requeue(*job),
            QueueCommand::Finish { job, end, output } => self.finish(*job, end, output),
            QueueCommand::KeepSettings { job } => self.keep_settings(*job),
            QueueCommand::Expire => self.expire(),
        }
        Ok(Reply::Done)
    }

    /// Queues for a replacement the settings of its predecessor, and then the changes that were still waiting there.
    pub(crate) fn resend_settings(&mut self, old: NodeId, new: NodeId) {
        if self.auth.nodes.level() < STORED_SETTINGS {
            return;
        }
        let mut requests = self.queue.overlays.requests(old);
        for (_, seq) in self.queue.unfinished.range((old, 0)..=(old, u64::MAX)) {
            let entry = &self.queue.entries[seq];
            // A change that had started may be what has taken the old machine down.
            let is_waiting = entry.target(old).is_some_and(|target| target.phase == Phase::Waiting);
            if is_waiting && matches!(entry.request.action, Action::Configure { .. }) {
                let ttl_ms = entry.expires_ms().saturating_sub(self.ctx.now_ms);
                requests.push(Request { ttl_ms, ..Request::clone(&entry.request) });
            }
        }
        for request in requests {
            let id = RequestId::from_u128(new.as_u128() ^ u128::from(self.auth.nodes.next_revision(self.ctx)));
            let request = Arc::new(Request { id, ..request });
            // Nobody would see a refusal, so the quota does not apply.
            self.insert(&request, encode(&request).len() as u64, &[new]);
        }
    }

    /// Ends the targets of a worker that is being removed, and keeps its name in all of them.
    pub(crate) fn remove_worker(&mut self, worker: &Node) {
        self.queue.overlays.transfer(worker.id, None);
        for seq in self.queue.select(|entry| entry.target(worker.id).is_some()) {
            let mut target = self.target(seq, worker.id);
            target.name = Some(worker.name.as_str().into());
            match target.phase {
                Phase::Waiting => target.phase = self.ended(End::Removed),
                Phase::Started(_) => target.phase = self.ended(End::RemovedAfterStart),
                Phase::Ended { .. } => {}
            }
            self.store(seq, worker.id, target);
        }
    }

    /// Cancels the entries whose token no longer exists.
    pub(crate) fn cancel_revoked(&mut self) {
        let is_active = |entry: &Entry| entry.finished_ms.is_none() && !entry.must_stop;
        for seq in self.queue.select(|entry| is_active(entry) && self.is_revoked(&entry.request)) {
            self.record(QueueEvent::revoked(&self.queue.entries[&seq].request));
            self.close(seq, &End::TokenRevoked);
            self.request_stop(seq);
        }
    }

    /// Ends every unfinished target as unknown: the old Raft group may have run it after this state was saved.
    pub(crate) fn end_after_restore(&mut self) {
        for (worker, seq) in self.queue.unfinished.clone() {
            // Halting would call the remaining targets not done.
            if let Some(entry) = self.queue.entry_mut(seq).filter(|entry| entry.request.max_failures.is_some()) {
                entry.closed.get_or_insert(End::Restored);
            }
            self.set_phase(seq, worker, self.ended(End::Restored));
        }
    }

    fn add(&mut self, request: &Arc<Request>, workers: &[NodeId]) -> Result<(), Failure> {
        if self.is_revoked(request) {
            return Err(Failure::new(Code::Unauthenticated, "the token was revoked"));
        }
        if workers.is_empty() || workers.iter().any(|worker| self.auth.nodes.node(*worker).is_none()) {
            return Err(Failure::new(Code::Conflict, "a selected worker has just been removed; try again"));
        }
        let request_bytes = self.queue.admit(request, workers.len(), self.auth.nodes.level())?;
        self.insert(request, request_bytes, workers);
        Ok(())
    }

    fn insert(&mut self, request: &Arc<Request>, request_bytes: u64, workers: &[NodeId]) {
        let seq = self.auth.nodes.next_revision(self.ctx);
        let entry = Entry {
            seq,
            request: Arc::clone(request),
            created_ms: self.ctx.now_ms,
            finished_ms: None,
            closed: None,
            must_stop: false,
            wave_size: 0,
            request_bytes,
            counts: Counts::default(),
            targets: OrdMap::new(),
            target_bytes: 0,
        };
        self.queue.entries.insert(seq, Arc::new(entry));
        let waiting = Arc::default();
        for worker in workers {
            self.queue.set_target(seq, *worker, Arc::clone(&waiting));
        }
        for workers in workers.chunks(MAX_NODES_PER_COMMAND) {
            let event = QueueEvent::added(request, workers, &self.auth.nodes);
            self.topics.record_event(self.auth.nodes.level(), &request.who, self.ctx.now_ms, &event.into());
        }
    }

    /// Starts a target, or ends it if its worker must never get the request.
    fn start(
        &mut self,
        job: Job,
        attempt: Attempt,
        machine: Option<Arc<Machine>>,
        mut clearance: Option<Arc<Clearance>>,
    ) -> Result<(), Failure> {
        let nodes = &self.auth.nodes;
        let controls = machine.as_ref().map_or(&[][..], |machine| &machine.controls);
        let is_neighbour_rebooting = || match &clearance {
            Some(cleared) => {
                cleared.workers(nodes).any(|id| id != job.worker && self.queue.reboot_of(nodes, id).is_some())
            }
            None => replay::is_neighbour_rebooting(self.queue, nodes, job.worker),
        };
        let must_wait = || is_neighbour_rebooting() || self.queue.awaits_control_node(nodes, job.worker, controls);
        let is_due = |entry: &&Entry| {
            entry.seq == job.seq
                && entry.target(job.worker).is_some_and(|target| target.phase == Phase::Waiting)
                && entry.free_slots() > 0
                && self.ctx.now_ms < entry.expires_ms()
                && !(entry.is_reboot() && must_wait())
        };
        let Some(entry) = self.queue.due(nodes, job.worker).into_iter().find(is_due) else {
            return Err(Failure::new(Code::Conflict, "the queued request cannot start on this worker now"));
        };
        let is_covered = entry.request.site.as_ref().is_none_or(|site| {
            let selector = Selector::parse_trusted(site).unwrap_or_default();
            nodes.node(job.worker).is_some_and(|node| node.matches_trusted(&selector))
        });
        if !is_covered {
            self.set_phase(job.seq, job.worker, self.ended(End::LeftSite));
        } else if reboots::costs_quorum(nodes, controls) {
            let reason =
                "the machine also runs a control node, without which the cluster has no quorum; reboot it by hand";
            self.set_phase(job.seq, job.worker, self.ended(End::Failed(Failure::new(Code::Conflict, reason))));
        } else {
            if let Some(entry) = self.queue.entry_mut(job.seq).filter(|entry| entry.request.max_failures.is_some()) {
                entry.wave_size += 1;
            }
            if let Some(clearance) = &mut clearance {
                Arc::make_mut(clearance).revision = self.auth.nodes.next_revision(self.ctx);
            }
            self.store(
                job.seq,
                job.worker,
                Target { phase: Phase::Started(attempt), machine, clearance, ..Target::default() },
            );
        }
        Ok(())
    }

    fn checkpoint(&mut self, job: Job, next_part: u32, output: &OutputTail) {
        if let Some((_, attempt)) = self.queue.current(job)
            && attempt.next_part < next_part
        {
            self.store_with_output(job, Phase::Started(Attempt { next_part, ..*attempt }), output);
        }
    }

    fn release(&mut self, job: Job) {
        if let Some((_, attempt)) = self.queue.current(job) {
            self.set_phase(job.seq, job.worker, Phase::Started(Attempt { needs_release: false, ..*attempt }));
        }
    }

    fn keep_settings(&mut self, job: Job) {
        if self.queue.current(job).is_some() {
            self.queue.overlays.change(job.worker, &self.queue.entries[&job.seq]);
        }
    }

    fn requeue(&mut self, job: Job) {
        if let Some((entry, _)) = self.queue.current(job) {
            let phase = entry.closed.clone().map_or(Phase::Waiting, |end| self.ended(end));
            self.store(job.seq, job.worker, Target { phase, ..Target::default() });
        }
    }

    fn finish(&mut self, job: Job, end: &End, output: &OutputTail) {
        let Some((entry, attempt)) = self.queue.current(job) else { return };
        // Decided here, because the reporting owner may not know that its predecessor has released the job.
        let is_interrupted = matches!(end, End::Failed(Failure { code: Code::Unavailable | Code::NotConnected, .. }));
        if attempt.needs_release && is_interrupted {
            return self.requeue(job);
        }
        let mut end = end.clone();
        end.shorten(MAX_TEXT_BYTES);
        let spares_site = entry.is_reboot() && matches!(end.state(), TargetState::Failed | TargetState::Unknown);
        if let Some(event) = QueueEvent::failed(&entry.request, job.worker, &end, &self.auth.nodes) {
            self.record(event);
        }
        let clearance = self.target(job.seq, job.worker).clearance;
        self.store_with_output(job, self.ended(end), output);
        if spares_site {
            self.spare_site(job, clearance.as_deref());
        }
    }

    /// Ends the waiting reboots in the site of a machine that its own has left broken, whatever the entry tolerates.
    fn spare_site(&mut self, failed: Job, clearance: Option<&Clearance>) {
        let nodes = &self.auth.nodes;
        let Some(entry) = self.queue.entries.get(&failed.seq) else { return };
        let reason =
            format!("not started, because it has failed on {} of the same site", nodes.node_name(failed.worker));
        let mut spared: Vec<NodeId> = match clearance {
            Some(clearance) => clearance.workers(nodes).collect(),
            None => entry.targets.keys().copied().filter(|id| replay::share_site(nodes, failed.worker, *id)).collect(),
        };
        spared.retain(|worker| entry.target(*worker).is_some_and(|target| target.phase == Phase::Waiting));
        for worker in spared {
            self.set_phase(failed.seq, worker, self.ended(End::Failed(Failure::new(Code::Conflict, reason.clone()))));
        }
    }

    fn expire(&mut self) {
        let now_ms = self.ctx.now_ms;
        for seq in self.queue.select(|entry| must_expire(entry, now_ms)) {
            self.record(QueueEvent::expired(&self.queue.entries[&seq]));
            self.close(seq, &End::Expired);
        }
        for seq in self.queue.select(|entry| is_past_retention(entry, &self.auth.nodes, now_ms)) {
            self.queue.entries.remove(&seq);
        }
    }

    /// Ends an entry's waiting targets, and those that are requeued later.
    fn close(&mut self, seq: u64, end: &End) {
        let Some(entry) = self.queue.entry_mut(seq) else { return };
        if entry.finished_ms.is_some() || entry.closed.is_some() {
            return;
        }
        entry.closed = Some(end.clone());
        for (worker, target) in entry.targets.clone() {
            if target.state() == TargetState::Waiting {
                self.set_phase(seq, worker, self.ended(end.clone()));
            }
        }
    }

    fn request_stop(&mut self, seq: u64) {
        if let Some(entry) = self.queue.entry_mut(seq) {
            entry.must_stop = true;
        }
    }

    /// Stores a job's phase, and its output if the quota has room for it.
    fn store_with_output(&mut self, job: Job, phase: Phase, output: &OutputTail) {
        let mut output = output.clone();
        output.trim();
        let growth = output.bytes().saturating_sub(self.target(job.seq, job.worker).output.bytes());
        let request = Arc::clone(&self.queue.entries[&job.seq].request);
        let needed = Usage { record_bytes: growth as u64, ..Usage::default() };
        if growth > 0 && self.queue.make_room(&request, needed, self.auth.nodes.level()).is_err() {
            output = OutputTail::DROPPED;
        }
        self.store(job.seq, job.worker, Target { phase, output, ..Target::default() });
    }

    fn set_phase(&mut self, seq: u64, worker: NodeId, phase: Phase) {
        self.store(seq, worker, Target { phase, ..self.target(seq, worker) });
    }

    /// Stores a target. Halts its entry if it is one failure too many, and finishes it if it is the last to end.
    fn store(&mut self, seq: u64, worker: NodeId, target: Target) {
        self.queue.set_target(seq, worker, Arc::new(target));
        if self.queue.entries.get(&seq).is_some_and(|entry| entry.must_halt()) {
            self.close(seq, &End::Halted);
        }
        if let Some(entry) = self.queue.entry_mut(seq)
            && entry.finished_ms.is_none()
            && entry.counts.unfinished() == 0
        {
            entry.finished_ms = Some(self.ctx.now_ms);
            let event = QueueEvent::finished(entry);
            self.queue.reseal(seq, None);
            self.record(event);
        }
    }

    fn target(&self, seq: u64, worker: NodeId) -> Target {
        self.queue.entries.get(&seq).and_then(|entry| entry.target(worker)).cloned().unwrap_or_default()
    }

    const fn ended(&self, end: End) -> Phase {
        Phase::Ended { end, time_ms: self.ctx.now_ms, index: self.ctx.index }
    }

    fn is_revoked(&self, request: &Request) -> bool {
        request.token.is_some() && request.token != self.auth.tokens.get(&request.who).map(|token| token.digest)
    }

    fn record(&mut self, event: QueueEvent) {
        self.topics.record_event(self.auth.nodes.level(), CLUSTER_ACTOR, self.ctx.now_ms, &event.into());
    }
}
