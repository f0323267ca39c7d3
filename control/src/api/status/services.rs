//! Checks that tasks can reach the services that they use.

use super::finding::Finding;
use super::scan::Inputs;
use crate::api::services::Outlook;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_wire::task::TaskState;
use std::collections::HashMap;

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let state = &inputs.state;
    if !state.has_services() {
        return;
    }
    let failures = inputs.reports().flat_map(|(_, report)| &report.connections);
    let failures: HashMap<_, _> =
        failures.map(|(task, service, error)| ((task.as_str(), service.as_str()), error)).collect();
    for service in state.service_names() {
        let rights = state.service_rights(&service);
        let outlook = Outlook::new(rights.as_ref(), &state.service_providers(&service));
        for user in state.service_users(&service) {
            let task = user.task;
            if !inputs.is_worker_connected(task.node) || task.is_done() || task.state() == TaskState::Paused {
                continue;
            }
            let finding = |kind, predicate: &str| {
                let advice = format!("Check its providers: `longshore service show {service}`");
                Finding::for_task(kind, task, &format!("{predicate} {service}"), advice)
                    .about(Subject::Service, &service)
            };
            if let Err(reason) = outlook.predict(&user) {
                findings.push(finding(Kind::ServiceUnavailable, "cannot reach the service").critical().detail(reason));
            } else if let Some(error) = failures.get(&(task.id.as_str(), service.as_str())) {
                findings
                    .push(finding(Kind::ServiceFailing, "failed to connect to the service").detail(error.to_string()));
            }
        }
    }
}
