//! Converts the stored enums to those of the API that mirror them. [`longshore_http::convert`] has the conversions that
//! other crates need too.

use longshore_api::{apps, instances, nodes, queue, services, tasks, tokens};
use longshore_state as state;
use longshore_wire as wire;

longshore_http::mirror_enums! {
    pub(crate) fn data_policy(wire::data::DataPolicy) -> apps::DataPolicy { Keep, Scratch, Pinned }
    pub(crate) fn restart_policy(wire::task::RestartPolicy) -> apps::RestartPolicy { Always, OnFailure, Never }
    pub(crate) fn version_warning(state::VersionWarning) -> apps::VersionWarning { UpgradeFailed, RolledBack }
    pub(crate) fn instance_state(state::DesiredInstanceState) -> instances::InstanceState { Running, Paused, Stopped }
    pub(crate) fn when_lost(state::WhenLost) -> instances::WhenLost { Replace, Wait }
    pub(crate) fn failover(state::Failover) -> instances::Failover { WithoutData, Always, Unchosen }
    pub(crate) fn pending_reason(state::placement::UnplacedCause) -> instances::PendingReason {
        Placing, NoWorker, WorkerTooOld, PreviousTask, PinnedData, Restored, InsufficientResources, MissingLabel,
        NotConnected
    }
    pub(crate) fn skip_reason(state::SkipReason) -> instances::SkipReason {
        NoRuntime, Drained, Standby, NotConnected, Outdated, InsufficientResources, MissingLabel
    }
    pub(crate) fn gate_reason(state::gate::WaitReason) -> instances::GateReason {
        Change, Reboot, ScheduledRun, NotReady, NotConnected, CannotRestart
    }
    pub(crate) fn secret_operation(state::SecretRolloutKind) -> instances::SecretOperation {
        Put, Revoke, Remove, Rollback, Label
    }
    pub(crate) fn wanted_state(wire::task::DesiredNodeState) -> nodes::WantedState { Ready, Standby, Drained }
    pub(crate) fn target_state(state::queue::TargetState) -> queue::QueueTargetState {
        Waiting, Started, Done, Failed, NotDone, Unknown
    }
    pub(crate) fn reach(wire::service::Reach) -> services::Reach { Machine, Site, Cluster }
    pub(crate) fn service_path(wire::service::ServicePath) -> services::ServicePath { Local, Direct, Relay }
    pub(crate) fn change_phase(wire::deployment::Phase) -> tasks::ChangePhase {
        Downloading, Preparing, PrepareFailed, Staged, Due, AfterRun, Switching, RolledBack
    }
    pub(crate) fn rollout_stage(state::Stage) -> tasks::RolloutStage {
        Waiting, Preparing, Staged, Switching, Verifying, Passed, Failed, Skipped
    }
    pub(crate) fn wait_reason(wire::deployment::Waiting) -> tasks::WaitReason {
        NewerData, Secret, Archive, Preparation, Resend, Paused, Schedule, Lease, Backoff, WorkerStopping, Runtime,
        Services, DataInUse, Claim
    }
    pub(crate) fn scope(state::Scope) -> tokens::Scope { Join, Forward, Metrics, Read, Operate, Admin }
}
