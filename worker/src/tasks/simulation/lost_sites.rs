//! Takes shops' tasks away by mistake, and interrupts a job that keeps failing. [`alerts`](super::alerts) checks that
//! each shop without a till is announced.

use super::alerts::{MAX_RESOLUTION_MS, MAX_SILENCE_MS};
use super::app::{APP, Behavior, Contents, PRINTER_LABEL, REPORT, SECRETS, SHOP_LABEL, TILL};
use super::coverage::Invariant;
use super::operator::{DEADLINE_MS, Earlier, Operator, Value, secret_name};
use longshore_state::{Command, DesiredInstanceState, InstanceSpec};
use longshore_wire::task::DesiredNodeState;

pub(super) fn run(operator: &mut Operator) {
    operator.world.app.has_health_check = true;
    operator.put(secret_name(SECRETS[0], None), Value::Right, Earlier::Keep);
    for site in 0..operator.world.sites.len() {
        operator.label(site, SHOP_LABEL, Some(site));
        operator.label(site, PRINTER_LABEL, Some(0));
    }
    let is_per_shop = operator.world.random.one_in(2);
    if operator.world.random.one_in(3) {
        interrupt_failing_job(operator, is_per_shop);
    } else {
        lose_tills(operator, is_per_shop);
    }
}

fn lose_tills(operator: &mut Operator, is_per_shop: bool) {
    operator.deploy(Contents::FIRST);
    start(operator, TILL, is_per_shop);
    operator.world.run_for(4 * DEADLINE_MS);
    operator.world.memory.shops = (0..operator.world.sites.len()).collect();
    for _ in 0..3 {
        let site = operator.world.random_site();
        match operator.world.random.below(3) {
            0 => operator.label(site, PRINTER_LABEL, Some(1)),
            1 => operator.label(site, if is_per_shop { SHOP_LABEL } else { PRINTER_LABEL }, None),
            _ => operator.install_spare(site),
        }
        operator.world.run_for(MAX_SILENCE_MS + DEADLINE_MS);
        if operator.world.random.one_in(2) {
            operator.label(site, SHOP_LABEL, Some(site));
            operator.label(site, PRINTER_LABEL, Some(0));
            operator.set_state(site, DesiredNodeState::Ready);
        }
    }
    operator.world.run_for(MAX_RESOLUTION_MS + DEADLINE_MS);
}

fn interrupt_failing_job(operator: &mut Operator, is_per_shop: bool) {
    operator.deploy(Contents { defect: Some(([true; _], Behavior::CrashesAtStart)), ..Contents::FIRST });
    start(operator, REPORT, is_per_shop);
    for _ in 0..3 {
        operator.world.run_for(2 * MAX_SILENCE_MS);
        let (site, pause_ms) = (operator.world.random_site(), operator.world.random.below(MAX_SILENCE_MS));
        if operator.world.random.one_in(2) {
            operator.set_state(site, DesiredNodeState::Drained);
            operator.world.run_for(pause_ms);
            operator.set_state(site, DesiredNodeState::Ready);
        } else {
            operator.set_instance(REPORT, DesiredInstanceState::Stopped);
            operator.world.run_for(pause_ms);
            start(operator, REPORT, is_per_shop);
        }
    }
    operator.world.run_for(2 * MAX_SILENCE_MS);
    operator.world.coverage.reach(Invariant::FailedJobIsNotResolved);
    let state = operator.world.state();
    let mut of_failures = state.events_after(0).filter(|event| event.detail("problem") == Some("task_failed"));
    let resolved = of_failures.find(|event| event.detail("ending") == Some("recovered"));
    assert!(resolved.is_none(), "no run has succeeded, but: {resolved:?}");
    let open = state.open_problems().iter().filter(|((problem, _), _)| problem.kind == "task_failed");
    assert_eq!(open.count(), operator.world.sites.len(), "a site's failing job has no open problem");
}

fn start(operator: &mut Operator, instance: &str, is_per_shop: bool) {
    let mut spec = InstanceSpec {
        instance: instance.to_owned(),
        app: APP.to_owned(),
        flow: instance.to_owned(),
        selector: format!("{PRINTER_LABEL}=0"),
        ..InstanceSpec::default()
    };
    if is_per_shop {
        spec = InstanceSpec { per: Some(SHOP_LABEL.to_owned()), ..spec.with_on("1").unwrap() };
    }
    assert!(operator.send(Command::StartInstance(spec)));
}
