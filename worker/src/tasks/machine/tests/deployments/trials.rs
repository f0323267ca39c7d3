//! Tests of the trial and the local rollback.

use super::*;
use longshore_wire::deployment::Trial;
use longshore_wire::verdict::{Cause, Verdict};

/// Makes the worker roll the deployment back unless its process becomes ready within 20 s and stays ready.
fn on_trial(deployment: Deployment) -> Deployment {
    Deployment { trial: Some(Trial { deadline_ms: 20_000 }), ..deployment }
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
fn version_whose_machine_goes_down_three_times_is_rolled_back() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(on_trial(deployment(2, 5)));
    for _ in 0..3 {
        site.wait(5000);
        site.reboot();
    }
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::RolledBack), &[1, 2, 2, 2, 1][..]));
}
