//! Checks the sites that have lost a task.

use super::instances::overdue_predicate;
use crate::finding::{Finding, Scope};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::placement::{VacancyCause, VacantSite};
use longshore_state::{DesiredInstanceState, Headline};
use longshore_wire::shell_word;

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let flows = inputs.state.flows();
    let mut overdue = Vec::new();
    for site in inputs.state.vacant_sites(inputs.now_ms) {
        let instance = flows.instances().get(site.instance);
        let is_paused = instance.is_some_and(|it| it.desired_state == DesiredInstanceState::Paused);
        let is_intended = is_paused || site.cause == VacancyCause::Drained;
        let on_site = |it: Finding| it.about(Subject::Instance, site.instance).scope(Scope::Worker(site.worker.id));
        findings.push(on_site(describe(&site)).critical_if(!is_intended).since(site.since_ms));

        let limit_ms = instance.and_then(|it| flows.apps().overdue_limit_ms(it));
        if let Some(limit_ms) = limit_ms.filter(|_| site.success_ms > 0 && !is_intended)
            && inputs.age_ms(site.success_ms) > limit_ms
        {
            let headline = Headline::counted(site.instance, "missing task", &overdue_predicate(limit_ms));
            let finding = Finding::new(Kind::RunOverdue, headline, "Bring the task back; see `longshore status`");
            overdue.push(on_site(finding).critical().since(site.success_ms.saturating_add(limit_ms)));
        }
    }
    findings.extend(overdue);
}

fn describe(site: &VacantSite) -> Finding {
    let (name, worker) = (site.instance, shell_word(&site.worker.name));
    let ready = || format!("Run `longshore node ready {worker}`");
    let mut detail = None;
    let (predicate, remedy) = match &site.cause {
        VacancyCause::Drained => ("without a task during a drain", ready()),
        VacancyCause::Standby => ("without a task during a standby", ready()),
        VacancyCause::Relabelled(edits) => {
            let words = Vec::from_iter(edits.iter().map(|edit| shell_word(edit))).join(" ");
            let remedy = if edits.is_empty() {
                "Correct the worker's labels or its name".to_owned()
            } else {
                detail = Some(format!("the task needs {words}"));
                format!("Undo it with `longshore node label {worker} {words}`")
            };
            ("without a task since a change of labels", remedy)
        }
        VacancyCause::Restored => {
            ("without a task since the restore", "Apply the instance, and set the worker's labels again".to_owned())
        }
        VacancyCause::Unfit => ("without a task that can run there", format!("See why: `longshore flow show {name}`")),
    };
    let advice = format!("{remedy}. If the task should stay away: `longshore status ack task_missing {worker}`");
    let finding = Finding::new(Kind::TaskMissing, Headline::counted(name, "site", predicate), advice);
    Finding { is_told_by_detail: true, ..finding.detail(detail) }
}
