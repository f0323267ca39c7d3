//! Tests of secret values that change under a deployed task.

use super::*;
use longshore_wire::deployment::{NO_SECRET_VALUE, Trial};

/// Declares the secret `db` with the given version.
fn with_secret(mut deployment: Deployment, version: u64) -> Deployment {
    deployment.secrets = [("db".to_owned(), version)].into();
    deployment.spec.secrets = deployment.secrets.clone();
    deployment
}

impl Site {
    /// Returns the phase of the pending change of secret values, or `None` if the process has the newest ones.
    fn secrets_phase(&self) -> Option<Phase> {
        self.progress().secrets_change.map(|change| change.phase)
    }

    /// Returns the versions of `db` that stay on disk.
    fn stored_versions(&self) -> BTreeSet<u64> {
        self.machine.specs_with_secrets().iter().map(|spec| spec.secrets["db"]).collect()
    }
}

#[test]
fn new_value_restarts_the_active_version_once_its_templates_render() {
    let mut site = Site::running(with_secret(deployment(1, 1), 1));
    site.prepare_error = Some("not a number");
    site.deploy(with_secret(Deployment { wave_wait: WaveWait::Always, ..in_window(deployment(2, 5)) }, 2));
    assert_eq!((site.secrets_phase(), site.progress().secrets["db"]), (Some(Phase::PrepareFailed), 1));
    assert_eq!(site.stored_versions(), [2].into(), "the old value is erased while its process runs");
    site.prepare_error = None;
    site.wait(1000);
    assert_eq!((site.secrets_phase(), site.progress().secrets["db"], site.progress().started_revision), (None, 2, 5));
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::Staged), &[1, 1][..]));
}

#[test]
fn local_rollback_keeps_the_newest_value() {
    let mut site = Site::running(with_secret(deployment(1, 1), 1));
    let upgrade = |revision| Deployment {
        trial: Some(Trial { deadline_ms: 20_000, only_adoption: false }),
        ..deployment(2, revision)
    };
    site.deploy(with_secret(upgrade(5), 1));
    site.deploy(with_secret(upgrade(6), 2));
    site.exit(1);
    assert_eq!((site.progress().secrets["db"], &site.starts[..]), (2, &[1, 2, 2, 1][..]));
}

#[test]
fn missing_value_stops_no_process_and_starts_none() {
    let mut site = Site::running(with_secret(deployment(1, 1), 1));
    site.deploy(with_secret(deployment(1, 5), NO_SECRET_VALUE));
    assert_eq!((site.status().state, site.secrets_phase()), (TaskState::Running, Some(Phase::PrepareFailed)));
    site.reboot();
    assert_eq!((site.status().state, &site.starts[..]), (TaskState::Pending, &[1][..]));
    site.deploy(with_secret(deployment(1, 6), 2));
    assert_eq!(site.starts, [1, 1]);
}

#[test]
fn job_finishes_with_its_old_value_and_runs_again_only_if_the_cluster_restarts_it() {
    let job = |revision| {
        let mut job = with_secret(deployment(1, revision), revision);
        job.spec.settings.restart = RestartPolicy::Never;
        job
    };
    for (code, state) in [(0, TaskState::Complete), (1, TaskState::Failed)] {
        let mut site = Site::running(job(1));
        site.deploy(job(2));
        assert_eq!(site.secrets_phase(), Some(Phase::AfterRun));
        site.exit(code);
        assert_eq!((site.starts.len(), site.stored_versions()), (1, [].into()));
        site.deploy(job(3));
        assert_eq!((site.starts.len(), site.status().state, site.stored_versions()), (1, state, [].into()));
        site.deploy(Deployment { restart_revision: 4, ..job(4) });
        assert_eq!((site.starts.len(), site.progress().secrets["db"]), (2, 4));
    }
}

#[test]
fn lost_secrets_file_is_requested_again_without_losing_the_active_version() {
    let mut site = Site::running(with_secret(deployment(1, 1), 1));
    let staged = with_secret(in_window(deployment(2, 5)), 1);
    site.deploy(staged.clone());
    site.machine.finish_run(exited(1), site.now);
    site.machine.process.await_resend();
    site.wait(5000);
    assert_eq!((site.status().revision, &site.starts[..]), (0, &[1][..]));
    site.deploy(staged);
    assert_eq!((site.status().revision, &site.starts[..]), (5, &[1, 1][..]));
}

#[test]
fn process_of_another_app_is_stopped_instead_of_receiving_the_value() {
    let mut site = Site::running(with_secret(deployment(1, 1), 1));
    let mut other = with_secret(Deployment { wave_wait: WaveWait::Always, ..deployment(2, 5) }, 2);
    other.spec.app = "other".into();
    site.deploy(other);
    assert_eq!((&site.starts[..], site.progress().last_good_version), (&[1, 2][..], None));
}
