//! Tests of tasks that are Compose projects.

use super::*;
use crate::tasks::guard::ServiceCrashes;
use crate::tasks::machine::{HealthVerdict, Leftovers};
use crate::tasks::runtimes::compose::{ProjectReport, ServiceCondition, ServiceState, Startup};
use ServiceState::{Failed, Failing, LeftStopped, Ready as Up};
use longshore_wire::deployment::Trial;
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::verdict::{Cause, Course, Verdict};

fn project(version: u8, revision: u64) -> Deployment {
    let mut deployment = Deployment {
        trial: Some(Trial { deadline_ms: 60_000, only_adoption: false }),
        ..deployment(version, revision)
    };
    deployment.spec.runtime = "compose".into();
    deployment
}

fn next_startup(machine: &TaskMachine) -> Startup {
    machine.project.startup(&machine.specs, &machine.process)
}

impl Site {
    /// Reports the state and the number of failures of the services `db` and `printer`.
    fn report(&mut self, db: (ServiceState, u32), printer: (ServiceState, u32)) {
        self.report_replaced(db, printer, false);
    }

    fn report_replaced(&mut self, db: (ServiceState, u32), printer: (ServiceState, u32), is_replaced: bool) {
        let condition = |name: &str, (state, failures): (ServiceState, u32)| {
            let fault = (failures > 0).then(|| (Cause::Crashed, format!("service '{name}' exited with code 3")));
            let usual = ServiceCondition { is_ready: state.works(), exit_code: Some(3), ..Default::default() };
            (name.to_owned(), ServiceCondition { state, failures, fault, is_replaced, ..usual })
        };
        let services = [condition("db", db), condition("printer", printer)].into();
        let report = ProjectReport { up: condition("", (Up, 0)).1, services, ..ProjectReport::default() };
        self.machine.project.leftovers = Leftovers::Containers;
        self.machine.record_report(report, true, self.now);
        self.settle();
    }

    fn course_and_restarts(&self) -> (Option<Course>, u32) {
        (self.progress().verdict.unwrap().fault().map(|fault| fault.course), self.status().restarts)
    }
}

#[test]
fn failing_service_gives_its_verdict_to_a_task_that_keeps_running() {
    let mut site = Site::running(project(1, 1));
    for (state, count, course) in [(Failing, 1, Course::Retrying), (Failed, 3, Course::Persistent)] {
        site.report((Up, 0), (state, count));
        assert_eq!((site.course_and_restarts(), site.status().state), ((Some(course), count), TaskState::Running));
        assert!(site.status().message.unwrap().to_string().contains("'printer'"));
    }
    site.machine = reload(&site.machine);
    site.report((Up, 0), (Up, 3));
    assert_eq!((site.course_and_restarts(), &site.starts[..]), ((Some(Course::Recovered), 3), &[1][..]));
}

#[test]
fn a_change_waits_for_its_window_until_a_service_has_failed_for_good() {
    let mut site = Site::running(project(1, 1));
    site.report((Up, 0), (Failing, 1));
    site.deploy(in_window(project(2, 5)));
    assert_eq!(site.phase(), Some(Phase::Staged));
    site.report((Up, 0), (Failed, 3));
    assert_eq!(site.starts, [1, 2]);
}

#[test]
fn only_a_service_that_worked_before_counts_against_a_change() {
    let mut site = Site::running(project(1, 1));
    site.report((Up, 0), (Failed, 3));
    site.deploy(project(2, 5));
    site.report((Up, 0), (Failed, 3));
    site.wait(1000 + MIN_READY_TIME_MS);
    assert_eq!((site.progress().verdict, site.phase()), (Some(Verdict::Healthy), None));
    assert!(site.progress().impairment.unwrap().to_string().contains("'printer'"));

    site.deploy(project(3, 7));
    site.report((Failing, 1), (Failed, 3));
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::RolledBack), &[1, 2, 3, 2][..]));
}

#[test]
fn service_that_has_never_worked_is_not_excused_by_the_next_version() {
    let mut site = Site::running(project(1, 1));
    for version in [2, 3] {
        site.deploy(Deployment { trial: None, ..project(version, version.into()) });
        site.report((Up, 0), (Failed, 3));
        site.wait(1000 + MIN_READY_TIME_MS);
        assert_eq!(site.course_and_restarts(), (Some(Course::Persistent), 3));
    }
}

#[test]
fn service_that_has_failed_from_the_start_counts_only_against_a_change_of_itself() {
    for (is_replaced, is_healthy) in [(false, true), (true, false)] {
        let mut site = Site::new(project(1, 1));
        site.wait(1000);
        site.report((Up, 0), (Failed, 3));
        site.deploy(Deployment { trial: None, ..project(2, 5) });
        site.report_replaced((Up, 0), (ServiceState::Starting, 0), is_replaced);
        assert_eq!(site.progress().impairment.is_some(), is_healthy);
        site.report_replaced((Up, 0), (Failed, 3), is_replaced);
        site.wait(1000 + MIN_READY_TIME_MS);
        assert_eq!(site.progress().verdict == Some(Verdict::Healthy), is_healthy);
    }
}

#[test]
fn failing_check_of_the_flow_gives_the_verdict_and_restarts_nothing() {
    let mut checked = project(1, 1);
    let probe = Probe::Tcp("127.0.0.1:80".into());
    checked.spec.settings.health =
        Some(HealthCheck { probe, interval_ms: 1000, timeout_ms: 1000, failures: 3, start_timeout_ms: None });
    let mut site = Site::new(checked);
    site.wait(1000);
    site.machine.apply_verdict(HealthVerdict::Healthy, site.now);
    site.wait(MIN_READY_TIME_MS);
    for (db, check, course) in [
        (ServiceState::Stopped, HealthVerdict::Unhealthy("refused".into()), Course::Retrying),
        (Up, HealthVerdict::Unhealthy("refused".into()), Course::Persistent),
        (Up, HealthVerdict::Healthy, Course::Recovered),
    ] {
        site.report((db, 0), (Up, 0));
        site.machine.apply_verdict(check, site.now);
        site.wait(60_000);
        assert_eq!((site.course_and_restarts(), &site.starts[..]), ((Some(course), 0), &[1][..]));
    }
}

#[test]
fn service_that_is_left_stopped_impairs_the_task() {
    let mut site = Site::running(project(1, 1));
    site.report((LeftStopped, 0), (Up, 0));
    assert!(site.progress().impairment.unwrap().to_string().contains("service 'db' was stopped"));
    assert_eq!(site.status().message.unwrap().to_string().matches("was stopped").count(), 1);
}

#[test]
fn only_a_stop_and_task_restart_remove_the_containers() {
    let mut site = Site::running(project(1, 1));
    site.report((Up, 0), (Up, 0));
    site.is_slow_to_stop = true;
    for (revision, keeps_containers, startup) in [(3, true, Startup::Up), (4, false, Startup::Restart)] {
        site.deploy(Deployment { restart_revision: revision, keeps_containers, ..project(1, revision) });
        assert!(site.machine.run().unwrap().desired_state().keeps_containers);
        assert_eq!(next_startup(&reload(&site.machine)), startup);
        site.exit(0);
    }
    site.machine.process.stop(1000, site.now);
    assert!(!site.machine.run().unwrap().desired_state().keeps_containers);

    // The power fails before the launcher has finished.
    site.machine = reload(&site.machine);
    site.machine.finish_run(exited(None), 0);
    for (remains, action) in [(Leftovers::Containers, Action::TakeDown), (Leftovers::Nothing, Action::Remove)] {
        site.machine.project.leftovers = remains;
        assert_eq!(tick(&mut site.machine, 0), Some(action));
    }
}

#[test]
fn project_that_must_not_run_twice_is_only_watched_after_a_boot() {
    let mut once = project(1, 1);
    once.spec.settings.restart = RestartPolicy::Never;
    let mut site = Site::running(once);
    site.report((Up, 0), (Up, 0));
    site.machine.finish_run(exited(None), site.now);
    site.wait(1000);
    assert_eq!((next_startup(&site.machine), site.starts.len()), (Startup::Watch, 2));
}

#[test]
fn crash_under_a_guard_of_0_6_is_counted_once_and_fails_a_trial() {
    let crash = |site: &mut Site| {
        let crashes = ServiceCrashes { count: 1, message: "service 'web' exited with code 3".to_owned() };
        site.machine.record_crashes(crashes, site.now);
        site.settle();
    };
    let mut site = Site::running(project(1, 1));
    crash(&mut site);
    site.machine = reload(&site.machine);
    crash(&mut site);
    assert_eq!(site.course_and_restarts(), (Some(Course::Recovered), 1));
    site.deploy(project(2, 5));
    crash(&mut site);
    assert_eq!(site.phase(), Some(Phase::RolledBack));
}

#[test]
fn trial_for_an_adoption_starts_no_older_version() {
    let mut site = Site::running(project(1, 1));
    site.deploy(Deployment { trial: Some(Trial { deadline_ms: 60_000, only_adoption: true }), ..project(2, 5) });
    site.report((Failed, 3), (Up, 0));
    assert_eq!((site.phase(), &site.starts[..]), (None, &[1, 2][..]));
}
