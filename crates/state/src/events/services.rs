//! Derives the events of a Compose project whose services fail. Its task keeps running meanwhile, but is not ready.
//!
//! Below feature level 12 no status names a service, so nothing here changes the events of an older log.

use super::body::{EndReason, Transition};
use super::tasks::is_live;
use longshore_wire::deployment::ServiceFailure;
use longshore_wire::task::{TaskState, TaskStatus};

/// Derives a task's transitions from two successive reports. `of_task` derives those of the task as a whole from an
/// earlier report.
pub(super) fn transitions(
    old: Option<&TaskStatus>,
    new: &TaskStatus,
    of_task: impl Fn(Option<&TaskStatus>) -> Vec<Transition>,
) -> Vec<Transition> {
    let Some(failure) = latest_failure(new) else { return of_task(old) };
    let of_service = |transition| Transition::OfService(failure.service.clone(), Box::new(transition));
    let same_attempt = old.filter(|old| old.started_revision() == new.started_revision());
    let mut transitions = match same_attempt {
        // The restarts are those of a service, so the task has not started again.
        Some(old) if is_live(old.state) && old.restarts < new.restarts && failure.restarts == new.restarts => {
            let reason =
                message(new).map_or_else(|| EndReason::ServiceFailed(failure.service.clone()), EndReason::Reported);
            let mut transitions =
                vec![of_service(Transition::Ended { reason, exit_code: failure.exit_code, failed: true })];
            transitions.extend(of_task(Some(&TaskStatus { restarts: new.restarts, ..old.clone() })));
            transitions
        }
        _ => of_task(old),
    };
    let has_ended = transitions.iter().any(|transition| matches!(transition, Transition::OfService(..)));
    let was_failing = has_ended || same_attempt.is_some_and(|old| old.service_fault().is_some());
    let is_ready = new.state == TaskState::Running && new.service_fault().is_none();
    if !is_ready {
        transitions.retain(|transition| *transition != Transition::Ready);
    } else if was_failing && !transitions.contains(&Transition::Ready) {
        transitions.push(Transition::Ready);
    }
    match (same_attempt.and_then(TaskStatus::unhealthy_service), new.unhealthy_service()) {
        (None, Some(reason)) => transitions.push(of_service(Transition::Unhealthy(Some(reason.to_string())))),
        (Some(_), None) if is_ready => transitions.push(of_service(Transition::Healthy)),
        _ => {}
    }
    transitions
}

fn latest_failure(status: &TaskStatus) -> Option<&ServiceFailure> {
    status.deployment.as_ref()?.service_failure.as_ref()
}

fn message(status: &TaskStatus) -> Option<String> {
    Some(status.deployment.as_ref()?.verdict.as_ref()?.fault()?.message.as_ref()?.to_string())
}
