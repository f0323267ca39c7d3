//! Converts a task's verdict, its reason to wait and its stage in a rollout to the API's types.

use crate::clock::now_ms;
use longshore_api::tasks as api;
use longshore_state::{Stage, State, Task};
use longshore_wire::deployment::Waiting;
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{Course, Verdict};

/// `shown` is the task's displayed state, which it has had since `since_ms`.
pub(crate) fn verdict(state: &State, task: &Task, shown: TaskState, since_ms: Option<u64>) -> api::Verdict {
    let age_ms = since_ms.map_or(0, |since_ms| now_ms().abs_diff(since_ms));
    match state.flows().verdict_after(task, age_ms) {
        _ if matches!(shown, TaskState::Lost | TaskState::Unknown) && shown != task.state() => api::Verdict::Lost,
        // The last report is about an earlier attempt.
        _ if task.current_status().is_none() && shown != TaskState::Running => api::Verdict::Pending,
        Verdict::Pending => api::Verdict::Pending,
        Verdict::Healthy => api::Verdict::Healthy,
        Verdict::Completed => api::Verdict::Completed,
        Verdict::Failed(fault) => match fault.course {
            Course::Recovered => api::Verdict::Recovered,
            Course::Retrying => api::Verdict::Retrying,
            Course::Persistent => api::Verdict::Failed,
        },
    }
}

pub(crate) const fn stage(stage: &Stage) -> api::RolloutStage {
    match stage {
        Stage::Waiting => api::RolloutStage::Waiting,
        Stage::Preparing => api::RolloutStage::Preparing,
        Stage::Staged => api::RolloutStage::Staged,
        Stage::Switching => api::RolloutStage::Switching,
        Stage::Verifying => api::RolloutStage::Verifying,
        Stage::Passed => api::RolloutStage::Passed,
        Stage::Failed(_) => api::RolloutStage::Failed,
        Stage::Skipped(_) => api::RolloutStage::Skipped,
    }
}

pub(crate) const fn wait_reason(reason: Waiting) -> api::WaitReason {
    match reason {
        Waiting::NewerData => api::WaitReason::NewerData,
        Waiting::Secret => api::WaitReason::Secret,
        Waiting::Archive => api::WaitReason::Archive,
        Waiting::Preparation => api::WaitReason::Preparation,
        Waiting::Resend => api::WaitReason::Resend,
        Waiting::Paused => api::WaitReason::Paused,
        Waiting::Schedule => api::WaitReason::Schedule,
        Waiting::Lease => api::WaitReason::Lease,
        Waiting::Backoff => api::WaitReason::Backoff,
        Waiting::WorkerStopping => api::WaitReason::WorkerStopping,
        Waiting::Runtime => api::WaitReason::Runtime,
        Waiting::Services => api::WaitReason::Services,
        Waiting::DataInUse => api::WaitReason::DataInUse,
        Waiting::Claim => api::WaitReason::Claim,
    }
}
