//! Tests of the trial and the local rollback.

use super::*;
use crate::tasks::machine::HealthVerdict;
use longshore_wire::deployment::Trial;
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::verdict::{Cause, Course, Verdict};

/// Makes the worker roll the deployment back unless its process becomes ready within 20 s and stays ready.
fn on_trial(deployment: Deployment) -> Deployment {
    Deployment { trial: Some(Trial { deadline_ms: 20_000, only_adoption: false }), ..deployment }
}

#[test]
fn failed_version_stays_rolled_back_until_it_is_requested_again() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(on_trial(deployment(2, 5)));
    site.wait(MIN_READY_TIME_MS);
    site.exit(1);
    site.reboot();
    site.deploy(Deployment { attempt: 5, ..on_trial(deployment(2, 6)) });
    assert_eq!((site.phase(), site.status().revision, site.progress().version), (Some(Phase::RolledBack), 6, 1));
    assert_eq!(site.progress().change.unwrap().exit_code, Some(1));
    assert_eq!(fall_back(&site.machine).status(0).revision, 1);
    site.deploy(on_trial(deployment(2, 7)));
    assert_eq!(site.starts, [1, 2, 1, 1, 2]);
}

#[test]
fn version_is_not_rolled_back_after_its_trial_or_without_one() {
    for (deployment, uptime_ms) in [(on_trial(deployment(2, 5)), 1000 + MIN_READY_TIME_MS), (deployment(2, 5), 0)] {
        let mut site = Site::running(super::deployment(1, 1));
        site.deploy(deployment);
        site.wait(uptime_ms);
        site.exit(1);
        site.wait(1000);
        assert_eq!(site.starts, [1, 2, 2]);
    }
}

#[test]
fn reboot_restarts_the_deadline_of_a_trial() {
    let mut never_ready = on_trial(deployment(2, 5));
    never_ready.spec.settings.ready = Ready::Socket;
    let mut site = Site::running(deployment(1, 1));
    site.deploy(never_ready);
    site.wait(15_000);
    site.reboot();
    site.wait(19_999);
    assert_eq!(site.starts, [1, 2, 2]);
    site.wait(1);
    assert_eq!(site.progress().change.unwrap().reason.unwrap().to_string(), "not ready within 20s");
    assert_eq!(site.starts, [1, 2, 2, 1]);
}

#[test]
fn version_on_trial_does_not_become_the_last_good_one_when_it_is_replaced() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(on_trial(deployment(2, 5)));
    site.wait(2000);
    site.deploy(on_trial(deployment(3, 6)));
    site.exit(1);
    assert_eq!(site.starts, [1, 2, 3, 1]);
}

#[test]
fn job_is_never_run_again_by_a_rollback() {
    let job = |version, revision| {
        let mut job = on_trial(deployment(version, revision));
        job.spec.settings.restart = RestartPolicy::Never;
        job
    };
    let mut site = Site::running(job(1, 1));
    site.exit(0);
    site.deploy(job(2, 5));
    site.exit(1);
    assert_eq!((site.status().state, &site.starts[..]), (TaskState::Failed, &[1, 2][..]));
}

fn long_running(mut deployment: Deployment) -> Deployment {
    deployment.spec.long_running = true;
    deployment.spec.settings.restart = RestartPolicy::OnFailure;
    deployment
}

#[test]
fn exit_with_code_0_fails_a_long_running_task_until_it_is_healthy() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(long_running(on_trial(deployment(2, 5))));
    site.exit(0);
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::RolledBack), &[1, 2, 1][..]));

    site.deploy(long_running(on_trial(deployment(3, 6))));
    site.wait(1000 + MIN_READY_TIME_MS);
    site.exit(0);
    assert_eq!((site.progress().version, site.progress().verdict), (3, Some(Verdict::Completed)));
}

#[test]
fn failed_exit_with_code_0_is_retried_with_a_new_secret_value() {
    let with_secret = |value, revision| {
        let mut deployment = long_running(deployment(1, revision));
        deployment.spec.secrets = [("db".to_owned(), value)].into();
        deployment.secrets.clone_from(&deployment.spec.secrets);
        deployment
    };
    let mut site = Site::new(with_secret(1, 1));
    site.settle();
    site.exit(0);
    assert_eq!(site.progress().verdict.unwrap().fault().unwrap().cause, Cause::Exited);
    site.deploy(with_secret(2, 2));
    assert_eq!(site.starts, [1, 1]);
}

#[test]
fn failed_exit_with_code_0_still_acknowledges_updates() {
    let mut resent = long_running(deployment(1, 1));
    let mut site = Site::new(resent.clone());
    site.settle();
    site.exit(0);
    resent.spec.update = 7;
    site.deploy(resent);
    assert_eq!(site.status().update, 7);
}

#[test]
fn version_whose_machine_goes_down_three_times_is_rolled_back() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(on_trial(deployment(2, 5)));
    for _ in 0..3 {
        site.wait(5000);
        site.reboot();
    }
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::RolledBack), &[1, 2, 2, 2, 1][..]));
}

impl Site {
    fn course(&self) -> Option<Course> {
        self.progress().verdict?.fault().map(|fault| fault.course)
    }
}

#[test]
fn process_that_keeps_crashing_is_a_persistent_fault_until_it_is_stable() {
    let mut site = Site::running(deployment(1, 1));
    for (count, course) in [(1, Course::Recovered), (2, Course::Retrying), (3, Course::Persistent)] {
        site.exit(3);
        site.wait(40_000);
        assert_eq!((site.course(), site.status().restarts), (Some(course), count));
    }
    site.wait(30_000);
    assert_eq!(site.course(), Some(Course::Recovered));
}

const MINUTE_MS: u64 = 60_000;

fn with_min_ready(min_ready_ms: u64, deployment: Deployment) -> Deployment {
    Deployment { min_ready_ms: Some(min_ready_ms), ..deployment }
}

#[test]
fn task_is_healthy_after_min_ready_whatever_the_deadline() {
    for min_ready_ms in [0, 500, 10 * MINUTE_MS] {
        let mut site = Site::running(deployment(1, 1));
        site.deploy(with_min_ready(min_ready_ms, on_trial(deployment(2, 5))));
        site.wait(999 + min_ready_ms);
        assert_eq!(site.progress().verdict, Some(Verdict::Pending));
        site.wait(1);
        assert_eq!((site.progress().verdict, &site.starts[..]), (Some(Verdict::Healthy), &[1, 2][..]));
    }
}

#[test]
fn crash_within_min_ready_is_rolled_back_also_after_a_reboot() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(with_min_ready(10 * MINUTE_MS, on_trial(deployment(2, 5))));
    site.wait(8 * MINUTE_MS);
    site.reboot();
    site.wait(3 * MINUTE_MS);
    site.exit(1);
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::RolledBack), &[1, 2, 2, 1][..]));
}

#[test]
fn runs_shorter_than_min_ready_are_a_crash_loop() {
    let mut site = Site::new(with_min_ready(10 * MINUTE_MS, deployment(1, 1)));
    for _ in 0..3 {
        site.wait(3 * MINUTE_MS);
        site.exit(1);
    }
    assert!(site.progress().verdict.unwrap().is_persistent());
    site.wait(11 * MINUTE_MS);
    assert!(!site.progress().verdict.unwrap().is_failing());
}

#[test]
fn new_min_ready_applies_without_a_restart_unless_it_is_staged() {
    let mut site = Site::new(with_min_ready(10 * MINUTE_MS, deployment(1, 1)));
    site.wait(MINUTE_MS);
    site.deploy(with_min_ready(1000, in_window(deployment(2, 5))));
    assert_eq!(site.progress().verdict, Some(Verdict::Pending));
    site.deploy(with_min_ready(1000, deployment(1, 6)));
    assert_eq!((site.progress().verdict, &site.starts[..]), (Some(Verdict::Healthy), &[1][..]));
}

#[test]
fn task_does_not_become_healthy_while_its_latest_check_has_failed() {
    let mut checked = deployment(1, 1);
    let probe = Probe::Tcp("127.0.0.1:80".into());
    checked.spec.settings.health =
        Some(HealthCheck { probe, interval_ms: 1000, timeout_ms: 1000, failures: 3, start_timeout_ms: None });
    let mut site = Site::new(checked);
    site.wait(1000);
    for (check, verdict) in [
        (HealthVerdict::Healthy, Verdict::Pending),
        (HealthVerdict::Failing, Verdict::Pending),
        (HealthVerdict::Healthy, Verdict::Healthy),
        (HealthVerdict::Failing, Verdict::Healthy),
    ] {
        site.machine.apply_verdict(check, site.now);
        site.settle();
        site.wait(MIN_READY_TIME_MS - 1000);
        assert_eq!(site.progress().verdict, Some(verdict));
    }
}

#[test]
fn run_that_never_becomes_ready_is_no_recovery() {
    let mut checked = deployment(1, 1);
    let probe = Probe::Tcp("127.0.0.1:80".into());
    checked.spec.settings.health =
        Some(HealthCheck { probe, interval_ms: 1000, timeout_ms: 1000, failures: 3, start_timeout_ms: None });
    let mut site = Site::new(checked);
    site.wait(1000);
    site.machine.apply_verdict(HealthVerdict::Unhealthy("refused".into()), site.now);
    site.wait(5 * MINUTE_MS);
    assert_eq!(site.course(), Some(Course::Retrying));
    site.machine.apply_verdict(HealthVerdict::Healthy, site.now);
    site.wait(MIN_READY_TIME_MS);
    assert_eq!(site.course(), Some(Course::Recovered));
}

#[test]
fn target_of_a_rollback_is_returned_to_although_it_has_yet_to_run() {
    let mut site = Site::running(deployment(2, 1));
    site.is_slow_to_stop = true;
    site.deploy(deployment(1, 5));
    site.deploy(on_trial(deployment(3, 6)));
    site.is_slow_to_stop = false;
    site.wait(1000);
    site.exit(1);
    assert_eq!(site.starts, [2, 3, 1]);
}

#[test]
fn exit_with_code_0_after_a_minute_is_unexpected_unless_the_flow_declares_a_job() {
    let is_unexpected = |restart, uptime_ms| {
        let mut first = deployment(1, 1);
        first.spec.settings.restart = restart;
        let mut site = Site::running(first);
        site.wait(uptime_ms);
        site.exit(0);
        site.machine = reload(&site.machine);
        assert_eq!((site.progress().verdict, site.starts.len()), (Some(Verdict::Completed), 1));
        site.progress().has_exited_unexpectedly
    };
    assert!(is_unexpected(RestartPolicy::OnFailure, 60_000));
    assert!(!is_unexpected(RestartPolicy::OnFailure, 20_000));
    assert!(!is_unexpected(RestartPolicy::Never, 60_000));
}
