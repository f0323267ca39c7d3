//! The feature level of each command. The match has no `_` arm and no `..`, so a new command or field does not compile
//! until it is given a level.

use crate::auth::admission::AdmissionCommand;
use crate::auth::tokens::{JoinGrant, Scope, Token};
use crate::command::Command;
use crate::flows::assign::Assignment;
use crate::flows::options::{InstanceSpec, UpgradeOptions};
use crate::flows::replay::WaveResult;
use crate::nodes::record::{ControlNode, WorkerNode};
use crate::nodes::selector::Selector;
use crate::secrets::SecretCommand;
use crate::topics::TopicCommand;
use crate::webhooks::WebhookCommand;
use longshore_wire::data::is_default;
use longshore_wire::kv::{MAX_TXN_OPS_BEFORE_14, TxnOp};
use longshore_wire::level::SITE_PROBLEMS;
use longshore_wire::level::{
    CATCH_UP_WAVES, DURABLE_WORKERS, FIRST, FLEET, HEARTBEATS, MIN_READY, PLANNED_ROLLOUTS, PROBLEMS, SAFE_CHANGES,
    SHORT_LEASES, SITE_TOKENS, TASK_CONFIG, TOPICS, WORKER_LEVELS,
};

impl Command {
    /// The feature level that the cluster needs before this command may enter the log.
    #[allow(clippy::too_many_lines, reason = "one pattern for each command")]
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn level(&self) -> u32 {
        match self {
            Self::Promote { instance: _, force: _ } | Self::Secret(SecretCommand::Revoke { secret: _, value: _ }) => {
                SAFE_CHANGES
            }
            // The options in the plans come from the request, or are in the state already.
            Self::Planned { request, plans: _ } => request.as_deref().map_or(FIRST, Self::level).max(PLANNED_ROLLOUTS),
            Self::DismissIncidents(_) | Self::AcceptEmptyData(_) => longshore_wire::level::INCIDENTS,
            Self::DismissVacancies(_) => SITE_PROBLEMS,
            Self::Problem(command) if command.names_services() => SITE_PROBLEMS,
            Self::Webhook(WebhookCommand::Add(webhook)) if webhook.is_heartbeat() => SITE_PROBLEMS,
            Self::Problem(_) | Self::StartInstance(InstanceSpec { flags: Some(_), .. }) => PROBLEMS,
            Self::RegisterWorker(worker) if !worker.missing_runtimes.is_empty() => PROBLEMS,
            Self::CreateToken(token) if token.id_token().is_some() => longshore_wire::level::REVOCATIONS,
            Self::CreateToken(Token { login: Some(_), .. }) => longshore_wire::level::LOGIN,
            Self::SetStrict { strict: _ }
            | Self::RevokeTokenTree { name: _ }
            | Self::CreateToken(Token { maker: Some(_), .. }) => longshore_wire::level::IDENTITY,
            Self::CreateToken(Token { join: Some(JoinGrant { hold: true, .. }), .. })
            | Self::Admission(AdmissionCommand::AdmitAs { node: _, labels: _, naming: _ }) => {
                longshore_wire::level::IDENTITY
            }
            Self::Join { labels: Some(_), .. } => longshore_wire::level::SAFE_DEFAULTS,
            Self::Admission(AdmissionCommand::Wait { ticket, .. }) if ticket.configured_labels.is_some() => {
                longshore_wire::level::SAFE_DEFAULTS
            }
            Self::Admission(AdmissionCommand::Wait { node: _, ticket, address: _ }) if ticket.hold.is_some() => {
                longshore_wire::level::IDENTITY
            }
            Self::Outbox(_) => SAFE_CHANGES,
            Self::Queue(command) => command.level(),
            Self::Secret(_) => TASK_CONFIG,
            Self::KeyRotation(_) => longshore_wire::level::SAFE_CHANGES,
            Self::Webhook(command) if command.is_stop() => SAFE_CHANGES,
            Self::Webhook(command) if command.is_sealed() => TASK_CONFIG,
            Self::Txn(txn) if txn.longest_list() > MAX_TXN_OPS_BEFORE_14 => longshore_wire::level::SAFE_DEFAULTS,
            Self::Topic(
                TopicCommand::AssignGroup { .. }
                | TopicCommand::Checkpoint(_)
                | TopicCommand::Trim(_)
                | TopicCommand::Seal,
            )
            | Self::SetDefaultQuotas(_)
            | Self::HoldDeletions { time_ms: _, jump_ms: _ }
            | Self::ReleaseDeletions => longshore_wire::level::SAFE_DEFAULTS,
            Self::Topic(TopicCommand::Commit(commit)) if commit.has_seek_fields() => SAFE_CHANGES,
            Self::Txn(txn)
                if txn.operations().any(|op| matches!(op, TxnOp::Commit(commit) if commit.has_seek_fields())) =>
            {
                SAFE_CHANGES
            }
            Self::Append(_) | Self::Topic(_) | Self::Webhook(_) | Self::Response(_) => TOPICS,
            Self::Txn(txn) if txn.operations().any(|op| op.topic().is_some()) => TOPICS,
            Self::PurgeApp { app: _ } | Self::SetDataLocation { instance: _, app: _, node: _, present: _ } => {
                DURABLE_WORKERS
            }
            Self::Admission(AdmissionCommand::Wait { node: _, ticket, address: _ }) if ticket.labels.is_some() => {
                SAFE_CHANGES
            }
            Self::Admission(AdmissionCommand::AdmitWithLabels { node: _, labels: _ }) => SAFE_CHANGES,
            Self::Admission(_) | Self::EndLeaseWait | Self::ReleaseInstance(_) => DURABLE_WORKERS,
            Self::RunNow { instance: _, node: _ } | Self::ClaimTick { node: _, claim: _ } => TASK_CONFIG,
            Self::PinImage(_) => longshore_wire::level::SAFE_DEFAULTS,
            Self::SetPlatform { node: _, platform: _ } => TASK_CONFIG,
            Self::SetCapacity { node: _, capacity: _ } => SAFE_CHANGES,
            Self::SetSiteAddresses { node: _, addresses: _ } => SAFE_CHANGES,
            Self::ReportChanges { node: _, epoch: _, tasks: _, gone: _, ended: _ } => HEARTBEATS,
            Self::ReleaseLeases { workers: _, up_to: _ } => SHORT_LEASES,
            Self::SetWorkerLevel { node: _, boot: _, level: _ } => WORKER_LEVELS,
            Self::RemoveExpiredWorkers { workers: _ }
            | Self::SetWorkerLimit { workers: _ }
            | Self::SetDesiredState { nodes: _, desired: _, grace_ms: _ }
            | Self::SetLabels { nodes: _, set: _, removed: _ }
            | Self::AddOwnSecret { node: _, secret: _, verifier: _ }
            | Self::Join { token: _, name: _, labels: None, verifier: _ } => FLEET,
            Self::CreateToken(Token { join: Some(grant), .. }) if grant.replaces.is_some() => SAFE_CHANGES,
            Self::CreateToken(token) if token.scope == Scope::Forward => SAFE_CHANGES,
            // An older node would ignore the selector, and grant everything.
            Self::CreateToken(token) if token.selector.is_some() || token.scope == Scope::Metrics => SITE_TOKENS,
            Self::CreateToken(Token { join: Some(grant), .. }) if !grant.labels.is_empty() => TASK_CONFIG,
            Self::CreateToken(Token {
                name: _,
                scope: _,
                digest: _,
                created_ms: _,
                expires_ms: _,
                join,
                selector: _,
                maker: _,
                login: _,
            }) => {
                if join.is_some() {
                    FLEET
                } else {
                    FIRST
                }
            }
            Self::InstallApp { manifest, digest: _, size: _, details } => {
                let of_images = if details.images.is_empty() { FIRST } else { longshore_wire::level::IMAGES };
                let has_sites_or_labels = !details.sites.is_empty() || !details.file_labels.is_empty();
                let of_sites = if has_sites_or_labels { longshore_wire::level::SITE_DIRS } else { FIRST };
                let of_origins = if details.origins.is_empty() { FIRST } else { longshore_wire::level::SAFE_DEFAULTS };
                manifest.level().max(of_origins).max(of_images).max(of_sites).max(if is_default(details) {
                    FIRST
                } else {
                    longshore_wire::level::ADOPTION
                })
            }
            Self::Audited { who: _, command } => command.level().max(TOPICS),
            Self::RecordEvent { who: _, time_ms: _, event: _ } => TOPICS,
            Self::Fenced { task: _, fence: _, write } => write.level(),
            Self::ByTask { writer: _, write } => write.level().max(longshore_wire::level::RIGHTS),
            Self::StartInstance(InstanceSpec {
                instance: _,
                app: _,
                version: _,
                flow: _,
                args: _,
                on: _,
                per,
                selector,
                when_lost: _,
                lease,
                paused: _,
                topic,
                managed_by: owner,
                rollout_defaults,
                flags: None,
                window,
            }) => {
                if rollout_defaults.freeze.is_some() {
                    CATCH_UP_WAVES
                } else if rollout_defaults.min_ready_ms.is_some() {
                    MIN_READY
                } else if window.is_some() || per.is_some() || !is_default(rollout_defaults) {
                    SAFE_CHANGES
                } else if lease.is_some() {
                    SHORT_LEASES
                } else if owner.is_some() {
                    TASK_CONFIG
                } else if topic.is_some() {
                    TOPICS
                } else if Selector::is_extended(selector) {
                    DURABLE_WORKERS
                } else {
                    FIRST
                }
            }
            Self::Update(update) if update.restart => longshore_wire::level::SAFE_DEFAULTS,
            Self::Update(update) if update.has_freeze() => CATCH_UP_WAVES,
            Self::Update(update) if update.has_min_ready() => MIN_READY,
            Self::Update(update) if update.changes_settings() || !is_default(&update.overrides) => SAFE_CHANGES,
            Self::Update(update) if update.per.is_some() => SAFE_CHANGES,
            Self::Update(_) => TASK_CONFIG,
            Self::Upgrade {
                instance: _,
                to: _,
                options: UpgradeOptions { batch: _, max_failures: _, deadline_ms: _, min_ready_ms, auto_rollback },
                overrides,
            } => {
                if overrides.freeze.is_some() {
                    CATCH_UP_WAVES
                } else if min_ready_ms.is_some() {
                    MIN_READY
                } else if !is_default(overrides) {
                    SAFE_CHANGES
                } else if *auto_rollback {
                    TASK_CONFIG
                } else {
                    FIRST
                }
            }
            Self::EndWave(WaveResult {
                instance: _,
                wave_revision: _,
                succeeded: _,
                failures: _,
                reason: _,
                already_failing,
                failed_staged,
                failed_task,
            }) => {
                if *already_failing > 0 || !failed_staged.is_empty() || failed_task.is_some() {
                    SAFE_CHANGES
                } else {
                    FIRST
                }
            }
            Self::InitCluster { cluster_id: _, name: _, verifiers: _ }
            | Self::RegisterControl(ControlNode { node: _, name: _, boot: _, addresses: _, release: _, level: _ })
            | Self::RegisterWorker(WorkerNode {
                node: _,
                name: _,
                boot: _,
                labels: _,
                release: _,
                runtimes: _,
                missing_runtimes: _,
                addresses: _,
                credential: _,
                secret: _,
                ephemeral: _,
            })
            | Self::SetConnected {
                node: _,
                epoch: _,
                owner: _,
                state: _,
                since_ms: _,
                transport: _,
                remote: _,
                clone: _,
            }
            | Self::SetAlive { node: _, alive: _ }
            | Self::SetRing { owners: _ }
            | Self::SetVoters { desired: _ }
            | Self::RemoveNode { node: _ }
            | Self::SetLevel { level: _ }
            | Self::Kv(_)
            | Self::Txn(_)
            | Self::GrantLease { ttl_ms: _ }
            | Self::RenewLease { lease: _ }
            | Self::RevokeLease { lease: _, renewals: _ }
            | Self::SetQuota { bytes: _ }
            | Self::SetWriteLimit { writes: _ }
            | Self::SetDedupCapacity { outcomes: _ }
            | Self::RemoveApp { app: _ }
            | Self::DropVersions(_)
            | Self::SetInstance { instance: _, desired: _ }
            | Self::RestartTask(_)
            | Self::StopTask(_)
            | Self::Assign(Assignment { instance: _, revision: _, moves: _ })
            | Self::CloseWorkers(_)
            | Self::ReleaseWorkers(_)
            | Self::SetStartError { task: _, revision: _, error: _ }
            | Self::ReportTasks { node: _, epoch: _, tasks: _, ended: _ }
            | Self::CreateCredential { verifier: _, holder: _ }
            | Self::AddSecret { verifier: _ }
            | Self::RetireSecret { credential: _, secret: _ }
            | Self::RevokeCredential { credential: _ }
            | Self::BindCredential { credential: _, node: _ }
            | Self::RevokeToken { name: _ } => FIRST,
        }
    }
}
