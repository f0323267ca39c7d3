//! The whole replicated state, and the only way to change it. Each command is dispatched to the module that owns it, or
//! to several in order.

mod capacity;
mod checksum;
mod clock;
mod compare;
mod consumers;
mod events;
mod incidents;
mod key_rotation;
mod kv;
mod level;
mod membership;
mod outbox;
mod planned;
mod platform;
mod queue;
mod quotas;
mod replacement;
mod reports;
mod restore;
mod site;
mod site_addresses;
mod task_writes;
mod ticks;
mod tokens;
mod topics;
mod vacancies;

pub use clock::MAX_DOWNTIME_MS;
pub use restore::Counts;

use crate::auth::Auth;
use crate::command::{Command, Proposal};
use crate::dedup::{Dedup, read_bytes};
use crate::events::body::EventBody;
use crate::flows::Flows;
use crate::flows::apps::StoredArchive;
use crate::incidents::Incidents;
use crate::kv::Store;
use crate::nodes::Nodes;
use crate::nodes::cluster::Cluster;
use crate::nodes::record::ConnectionInfo;
use crate::outboxes::Outboxes;
use crate::outcome::{ApplyContext, Outcome, RANGE_BYTES, Reply};
use crate::problems::OpenProblems;
use crate::queue::Queue;
use crate::responses::{Responses, StoredResponse};
use crate::topics::Topics;
use crate::webhooks::Webhooks;
use longshore_wire::kv::MAX_TXN_BYTES;
use longshore_wire::rights::KeyScope;
use longshore_wire::{Code, Failure};
use std::fmt;
use std::sync::Arc;

/// Limit on the bytes of keys and values in all outcomes of one log entry, which are sent in a single message.
const MAX_ENTRY_REPLY_BYTES: usize = MAX_TXN_BYTES;

/// Everything that the control nodes agree on. A clone is cheap, and is unaffected by later changes.
#[derive(Clone, Default)]
pub struct State {
    pub(crate) flows: Flows,
    pub(crate) kv: Store,
    pub(crate) topics: Topics,
    pub(crate) outboxes: Outboxes,
    pub(crate) webhooks: Webhooks,
    pub(crate) queue: Queue,
    pub(crate) incidents: Incidents,
    pub(crate) problems: OpenProblems,
    /// The stored responses to API writes, for retries.
    pub(crate) responses: Responses,
    /// The recent outcomes of proposals, by request id.
    pub(crate) dedup: Arc<Dedup>,
}

impl State {
    pub const fn flows(&self) -> &Flows {
        &self.flows
    }

    pub const fn auth(&self) -> &Auth {
        &self.flows.auth
    }

    pub(crate) const fn auth_mut(&mut self) -> &mut Auth {
        &mut self.flows.auth
    }

    pub const fn nodes(&self) -> &Nodes {
        &self.flows.auth.nodes
    }

    pub(crate) const fn nodes_mut(&mut self) -> &mut Nodes {
        &mut self.flows.auth.nodes
    }

    /// The cluster's current feature level.
    pub fn level(&self) -> u32 {
        self.nodes().level()
    }

    /// The cluster record; `None` before the cluster is bootstrapped.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.nodes().cluster()
    }

    /// The index of the last applied log entry; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.nodes().applied()
    }

    /// Applies the proposals of one log entry in order, and returns one outcome for each.
    ///
    /// This is deterministic and infallible: the same entries produce the same state and outcomes on every node, and an
    /// invalid command produces a rejection as its outcome.
    pub fn apply(&mut self, index: u64, proposals: &[Proposal]) -> Vec<Outcome> {
        self.nodes_mut().applied = index;
        let mut reply_budget = MAX_ENTRY_REPLY_BYTES;
        let mut outcomes = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            let outcome = self.apply_once(ApplyContext { index, now_ms: proposal.now_ms, reply_budget }, proposal);
            if let Ok(Reply::Txn(reply)) = &outcome {
                reply_budget = reply_budget.saturating_sub(read_bytes(reply));
            }
            reply_budget = reply_budget.saturating_sub(outcome.as_ref().map_or(0, Reply::range_count) * RANGE_BYTES);
            outcomes.push(outcome);
        }
        if self.level() >= longshore_wire::level::SAFE_DEFAULTS {
            self.topics.seal();
        }
        outcomes
    }

    /// Applies a proposal unless it is a retry. This is the only place that deduplicates, so all nodes decide alike,
    /// and a request takes effect at most once, however often and through whichever nodes it arrives.
    fn apply_once(&mut self, ctx: ApplyContext, proposal: &Proposal) -> Outcome {
        let checksum = checksum::checksum(&proposal.command);
        if let Some(cached) = self.dedup.find(proposal.request_id, checksum) {
            return cached;
        }
        if self.dedup.has_evicted_after(proposal.since) {
            let message = "cannot tell whether this request was applied: too many writes came after it; read the key, then send a new request";
            return Err(Failure::unknown(Code::Forgotten, message));
        }
        if proposal.since >= ctx.index {
            let since = proposal.since;
            let message = format!(
                "the request refers to log index {since}, but this cluster has only reached {}; use an index from one of this cluster's responses",
                ctx.index
            );
            return Err(Failure::unknown(Code::Forgotten, message));
        }
        let outcome = self.execute_and_record(ctx, &proposal.command);
        // `Busy` is not a final outcome: the same request may be retried.
        if !matches!(&outcome, Err(failure) if failure.code == Code::Busy) {
            Arc::make_mut(&mut self.dedup).insert(ctx.index, proposal.request_id, checksum, &outcome);
        }
        outcome
    }

    /// Looks up the claim and response of an API write by the hash of its request id.
    pub fn response(&self, key: &longshore_wire::Digest) -> Option<&StoredResponse> {
        self.responses.get(key)
    }

    pub const fn webhooks(&self) -> &Webhooks {
        &self.webhooks
    }

    /// A copy of the state for readers, without the cache of request outcomes that deduplicates retries.
    pub fn without_outcomes(&self) -> Self {
        Self { dedup: Arc::new(self.dedup.evicted_up_to(self.nodes().applied)), ..self.clone() }
    }

    /// Dispatches a command to the module that handles it, without deduplication or derived events.
    #[allow(clippy::too_many_lines, reason = "one arm for each command")]
    pub(crate) fn execute(&mut self, ctx: ApplyContext, command: &Command) -> Outcome {
        if self.nodes().cluster.is_none() && !matches!(command, Command::InitCluster { .. }) {
            let message = "the cluster is not bootstrapped yet; bootstrap its first control node";
            return Err(Failure::new(Code::Conflict, message));
        }
        self.check_sealing_key(command)?;
        match command {
            Command::InitCluster { cluster_id, name, verifiers } => self.init(ctx, *cluster_id, name, verifiers),
            Command::SetVoters { desired } => self.nodes_mut().set_voters(*desired),
            Command::RegisterControl(control) => self.nodes_mut().register_control(ctx, control),
            Command::RegisterWorker(worker) => self.enroll_worker(ctx, worker),
            Command::SetConnected { node, epoch, owner, state, since_ms, transport, remote, clone } => {
                self.nodes().check_owner(*node, *owner, *epoch)?;
                let via = ConnectionInfo { transport: transport.clone(), remote: remote.clone() };
                let via = (!transport.is_empty()).then_some(via);
                self.nodes_mut().set_connected(*node, *epoch, (*state, *since_ms), (via, clone.clone()))?;
                if self.nodes().node(*node).is_some_and(|node| !node.is_disconnected()) {
                    self.auth_mut().finish_admission(*node);
                }
                Ok(Reply::Done)
            }
            Command::SetAlive { node, alive } => self.nodes_mut().set_alive(ctx, *node, *alive),
            Command::SetRing { owners } => self.nodes_mut().set_ring(owners),
            Command::RemoveNode { node } => {
                self.remove_node(ctx, *node).inspect(|_| self.flows.locations.release_pins(*node))
            }
            Command::SetDesiredState { nodes, desired, grace_ms } => {
                self.nodes_mut().set_desired_state(nodes, *desired, *grace_ms)
            }
            Command::SetLabels { nodes, set, removed } => self.flows.relabel(nodes, set, removed),
            Command::RemoveExpiredWorkers { workers } => self.remove_expired_workers(ctx, workers),
            Command::SetWorkerLimit { workers } => self.nodes_mut().set_worker_limit(*workers),
            Command::SetStrict { strict } => self.auth_mut().set_strict(*strict),
            Command::SetLevel { level } => self.nodes_mut().set_level(*level),
            Command::SetPlatform { node, platform } => self.set_platform(*node, platform),
            Command::SetCapacity { node, capacity } => self.set_capacity(*node, *capacity),
            Command::SetSiteAddresses { node, addresses } => self.set_site_addresses(*node, addresses),
            Command::SetWorkerLevel { node, boot, level } => self.nodes_mut().set_worker_level(*node, *boot, *level),
            Command::Kv(request) => self.kv.apply(request, KeyScope::App).map(Reply::Kv),
            Command::Txn(txn) => self.txn(ctx, txn, None),
            Command::Append(append) => self.append(ctx, append, None),
            Command::Outbox(command) => self.apply_outbox_command(ctx, command),
            Command::Response(command) => self.responses.apply(ctx, command),
            Command::Topic(command) => self.apply_topic_command(ctx, command),
            Command::GrantLease { ttl_ms } => {
                let id = self.flows.next_revision(ctx);
                self.kv.grant(id, (*ttl_ms, self.renewal_time(ctx)), None, KeyScope::App)
            }
            Command::RenewLease { lease } => self.kv.renew(*lease, self.renewal_time(ctx)),
            Command::RevokeLease { lease, renewals } => self.kv.revoke(*lease, *renewals),
            Command::SetDefaultQuotas(quotas) => self.set_default_quotas(*quotas),
            Command::HoldDeletions { time_ms, jump_ms } => self.hold_deletions(*time_ms, *jump_ms),
            Command::ReleaseDeletions => self.release_deletions(),
            Command::SetQuota { bytes } => self.set_quota(*bytes),
            Command::SetWriteLimit { writes } => self.set_write_limit(*writes),
            Command::SetDedupCapacity { outcomes } => {
                Arc::make_mut(&mut self.dedup).set_capacity(*outcomes);
                Ok(Reply::Done)
            }
            Command::InstallApp { manifest, digest, size, details } => {
                self.flows.install_app(ctx, manifest, StoredArchive { digest: *digest, size: *size }, details)
            }
            Command::RemoveApp { app } => self.flows.remove_app_keeping_data(ctx, app),
            Command::PurgeApp { app } => self.flows.purge_app(ctx, app),
            Command::SetDataLocation { instance, app, node, present } => {
                self.flows.data_recorder().set_data_location((instance.clone(), app.clone(), *node), *present)
            }
            Command::AcceptEmptyData(nodes) => {
                for node in nodes {
                    self.flows.data_recorder().accept_empty_data(*node);
                }
                Ok(Reply::Done)
            }
            Command::StartInstance(spec) => self.start_flow(ctx, spec),
            Command::DropVersions(app) => self.flows.drop_versions(ctx, app),
            Command::SetInstance { instance, desired } => self.flows.set_instance(ctx, instance, *desired),
            Command::Planned { request, plans } => self.apply_plans(ctx, request.as_deref(), plans),
            // The level has risen since the command was proposed.
            Command::Upgrade { .. } | Command::Promote { .. } | Command::Update(_) | Command::EndWave(_)
                if !self.flows.nodes().replays_old_rollouts() =>
            {
                Ok(Reply::Stale)
            }
            Command::Upgrade { instance, to, options, overrides } => {
                self.flows.replay_mut().upgrade(ctx, instance, *to, (*options, overrides))
            }
            Command::Promote { instance, force } => self.flows.replay_mut().promote(ctx, instance, *force),
            Command::Update(update) => self.flows.replay_mut().update(ctx, update),
            Command::EndWave(result) => self.flows.replay_mut().end_wave(ctx, result),
            Command::RestartTask(task) => self.flows.restart_task(ctx, task),
            Command::StopTask(task) => self.flows.stop_task(task),
            Command::RunNow { instance, node } => self.flows.run_now(ctx, instance, *node),
            Command::PinImage(pin) => self.flows.pin_image(pin),
            Command::ClaimTick { node, claim } => self.flows.claim_tick(ctx, *node, claim),
            Command::Assign(assignment) => self.flows.assign(ctx, assignment),
            Command::CloseWorkers(workers) => self.flows.close_workers(ctx, workers),
            Command::ReleaseWorkers(workers) => self.flows.release_workers(workers),
            Command::ReleaseLeases { workers, up_to } => self.flows.release_leases(workers, *up_to),
            Command::SetStartError { task, revision, error } => self.flows.set_start_error(task, *revision, error),
            Command::Fenced { task, fence, write } => {
                self.check_fenced(task, *fence, write)?;
                self.execute(ctx, write)
            }
            Command::ByTask { writer, write } => self.execute_by_task(ctx, writer, write),
            Command::ReportTasks { node, epoch, tasks, ended } => {
                self.flows.report_tasks(ctx, (*node, *epoch), tasks, None, ended)
            }
            Command::ReportChanges { node, epoch, tasks, gone, ended } => {
                self.flows.report_tasks(ctx, (*node, *epoch), tasks, Some(gone), ended)
            }
            Command::CreateCredential { verifier, holder } => {
                self.auth_mut().create_credential(ctx, verifier, holder.as_ref())
            }
            Command::AddSecret { verifier } => self.auth_mut().add_secret(ctx, verifier),
            Command::RetireSecret { credential, secret } => self.auth_mut().retire_secret(ctx, credential, *secret),
            Command::RevokeCredential { credential } => self.auth_mut().revoke_credential(ctx, credential),
            Command::BindCredential { credential, node } => self.auth_mut().bind_credential(credential, *node),
            Command::AddOwnSecret { node, secret, verifier } => {
                self.auth_mut().add_own_secret(ctx, *node, *secret, verifier)
            }
            Command::Join { token, name, labels, verifier } => {
                self.auth_mut().join(ctx, token, (name, labels.as_ref()), verifier)
            }
            Command::Admission(command) => self.auth_mut().apply_admission_command(ctx, command),
            Command::Audited { command, .. } => self.execute(ctx, command),
            Command::RecordEvent { who, time_ms, event } => {
                let level = self.level();
                self.topics.record_event(level, who, *time_ms, &EventBody::Worded(event.clone()));
                self.track_audit_loss(ctx, event);
                Ok(Reply::Done)
            }
            Command::DismissIncidents(incidents) => {
                self.incidents.dismiss(incidents, ctx.now_ms);
                Ok(Reply::Done)
            }
            Command::DismissVacancies(keys) => {
                self.flows.vacancies.dismiss(keys);
                Ok(Reply::Done)
            }
            Command::Problem(command) => self.announce_problem(ctx, command),
            Command::EndLeaseWait => self.flows.nodes_mut().end_lease_wait(),
            Command::ReleaseInstance(instance) => self.flows.release_instance(ctx, instance),
            Command::KeyRotation(command) => self.apply_key_rotation(command),
            Command::Secret(command) => self.flows.apply_secret_command(ctx, command),
            Command::Webhook(command) => self.webhooks.apply(ctx, command, self.topics.last_event_id()),
            Command::CreateToken(token) => self.create_token(ctx, token),
            Command::RevokeToken { name } => {
                self.auth_mut().revoke_token(name).inspect(|_| self.update_queue(ctx).cancel_revoked())
            }
            Command::RevokeTokenTree { name } => {
                self.auth_mut().revoke_token_tree(name).inspect(|_| self.update_queue(ctx).cancel_revoked())
            }
            Command::Queue(command) => self.apply_queue_command(ctx, command),
        }
    }
}

impl fmt::Debug for State {
    /// Prints only counts, because values may be secrets and very numerous.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("applied", &self.nodes().applied)
            .field("cluster", &self.nodes().cluster)
            .field("nodes", &self.nodes().by_id.len())
            .field("apps", &self.flows.apps.by_name.len())
            .field("instances", &self.flows.instances.by_name.len())
            .field("tasks", &self.flows.tasks.by_instance.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::kv::{Compare, Condition, KvReply, KvRequest, Txn, TxnOp};
    use longshore_wire::{ClusterId, RequestId};

    /// Builds a proposal with request id `id` that writes one byte to `key`.
    fn put(id: u128, key: &str) -> Proposal {
        let command = Command::Kv(KvRequest::put(key, [1]));
        Proposal { request_id: RequestId::from_u128(id), since: 0, now_ms: 0, command }
    }

    /// Returns the state of a newly bootstrapped cluster.
    fn bootstrapped() -> State {
        let mut state = State::default();
        let command = Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] };
        let proposal = Proposal { request_id: RequestId::from_u128(1), since: 0, now_ms: 0, command };
        assert_eq!(state.apply(1, &[proposal]), [Ok(Reply::Done)]);
        state
    }

    #[test]
    fn retry_within_one_entry_is_applied_once() {
        let mut state = bootstrapped();
        let first = Ok(Reply::Kv(KvReply::Written { revision: 1, created: true }));
        assert_eq!(state.apply(2, &[put(2, "a"), put(2, "a")]), [first.clone(), first]);
        assert_eq!((state.kv_revision(), state.applied()), (1, 2));
    }

    #[test]
    fn clone_is_immutable_and_shareable() {
        fn assert_shareable<T: Send + Sync + 'static>(_: &T) {}
        let mut state = bootstrapped();
        let before = state.clone();
        assert_shareable(&before);
        state.apply(2, &[put(2, "a")]);
        assert!(before.kv_get("a").is_none() && state.kv_get("a").is_some());
        assert!(state.same_except_kv(&before));
    }

    /// Sets the proposal's `since`, the log index that was committed before its first attempt.
    fn with_since(since: u64, proposal: Proposal) -> Proposal {
        Proposal { since, ..proposal }
    }

    /// Whether every outcome is a rejection that leaves open whether the request was applied.
    fn all_rejected_as_unknown(outcomes: &[Outcome]) -> bool {
        let unknown =
            |failure: &Failure| (failure.code, failure.outcome) == (Code::Forgotten, longshore_wire::Outcome::Unknown);
        outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(unknown))
    }

    #[test]
    fn request_is_rejected_as_unknown_once_its_outcome_may_be_evicted() {
        let mut state = bootstrapped();
        state.apply(2, &[Proposal { command: Command::SetDedupCapacity { outcomes: 8 }, ..put(2, "") }]);
        let old = with_since(2, put(3, "x"));
        assert!(state.apply(3, std::slice::from_ref(&old))[0].is_ok());
        for index in 4..10 {
            state.apply(index, &[with_since(index - 1, put(index.into(), "x"))]);
        }
        let first = Ok(Reply::Kv(KvReply::Written { revision: 1, created: true }));
        assert_eq!(state.apply(10, std::slice::from_ref(&old)), [first]);
        for index in 11..30 {
            state.apply(index, &[with_since(index - 1, put(index.into(), "x"))]);
        }
        let revision = state.kv_revision();
        assert!(all_rejected_as_unknown(&state.apply(30, &[old, with_since(2, put(100, "never sent before"))])));
        assert!(all_rejected_as_unknown(
            &state.apply(31, &[with_since(31, put(101, "from a later log")), with_since(99, put(102, "the same"))])
        ));
        assert_eq!(state.kv_revision(), revision);
        assert!(state.apply(32, &[with_since(31, put(103, "new"))])[0].is_ok());
    }

    #[test]
    fn reader_state_has_no_cached_outcomes() {
        let mut state = bootstrapped();
        let request = with_since(1, put(2, "a"));
        let first = state.apply(2, std::slice::from_ref(&request));
        let mut copy = state.without_outcomes();
        assert!(copy.same_except_kv(&state));
        assert!(
            all_rejected_as_unknown(&copy.apply(3, std::slice::from_ref(&request))),
            "a saved snapshot may be restored as a new cluster"
        );
        assert!(copy.apply(4, &[with_since(3, put(3, "b"))])[0].is_ok());
        assert_eq!(state.apply(3, &[request]), first, "the original state retains the outcome");
    }

    #[test]
    fn large_replies_are_limited_per_entry_and_not_cached() {
        let mut state = bootstrapped();
        let value = vec![0; 700 * 1024];
        let command = Command::Kv(KvRequest::put("big", value));
        state.apply(2, &[Proposal { command, ..put(2, "") }]);
        let read = |id: u128| {
            let compare = vec![Compare { key: "big".into(), condition: Condition::Exists }];
            let then =
                vec![TxnOp::Get { key: "big".into() }, TxnOp::Put { key: "n".into(), value: vec![], lease: None }];
            let command = Command::Txn(Txn { compare, then, otherwise: vec![] });
            Proposal { command, ..put(id, "") }
        };
        let outcomes = state.apply(3, &[read(3), read(4), read(3)]);
        assert!(outcomes[0].is_ok());
        let busy = outcomes[1].as_ref().unwrap_err();
        let retry = outcomes[2].as_ref().unwrap_err();
        assert_eq!((busy.code, busy.outcome), (Code::Busy, longshore_wire::Outcome::Unknown));
        assert_eq!((retry.code, retry.outcome), (Code::Forgotten, longshore_wire::Outcome::Done));
        assert_eq!(state.kv_revision(), 2);
        assert!(state.apply(4, &[read(4)])[0].is_ok(), "a busy request may be retried");
    }

    #[test]
    fn debug_output_omits_values() {
        let mut state = bootstrapped();
        state.apply(2, &[put(2, "secret-key")]);
        assert!(!format!("{state:?}").contains("secret"));
    }
}
