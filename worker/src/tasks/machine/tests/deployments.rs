//! Tests of deployments: staging, the switch and the task file.

mod labels;
mod projects;
mod secrets;
mod trials;

use super::*;
use longshore_archive::LocalZone;
use longshore_wire::Digest;
use longshore_wire::deployment::{
    Deployment, DeploymentStatus, Download, MIN_READY_TIME_MS, OFFLINE_AFTER_MS, Phase, WaveWait, Window,
};
use longshore_wire::schedule::Schedule;

/// A time at which the window of [`in_window`] opens.
const WINDOW_OPENS_MS: u64 = (20_000 * 24 + 1) * 3_600_000;

/// A task on a simulated worker. Its processes exit as soon as they are asked to, unless `is_slow_to_stop` is set.
struct Site {
    machine: TaskMachine,
    /// The simulated boot clock, in milliseconds.
    now: u64,
    archives: BTreeSet<Digest>,
    /// Since when the worker has had no session, in boot-clock milliseconds. `None` while it has one.
    offline_since: Option<u64>,
    is_window_open: bool,
    /// How many days have passed, as far as windows are concerned.
    day: u64,
    is_slow_to_stop: bool,
    /// The error with which every preparation fails, if any.
    prepare_error: Option<&'static str>,
    /// The labels with which a preparation fails.
    rejected_labels: Option<&'static str>,
    /// The version of each process that was started.
    starts: Vec<u32>,
}

/// Returns a deployment of a version without any conditions.
fn deployment(version: u8, revision: u64) -> Deployment {
    let mut spec = TaskSpec { revision, version: version.into(), digest: Digest([version; 32]), ..spec() };
    spec.settings.restart = RestartPolicy::Always;
    spec.settings.ready = Ready::After(1000);
    let secrets = [].into();
    Deployment {
        spec,
        attempt: revision,
        restart_revision: 0,
        keeps_containers: false,
        holds_adoption: false,
        secrets,
        wave_wait: WaveWait::Never,
        window: None,
        trial: None,
        min_ready_ms: None,
        fallbacks: Vec::new(),
        secrets_fit_previous_labels: false,
    }
}

/// Restricts the deployment to a daily maintenance window, from 01:00 to 02:00 UTC.
fn in_window(deployment: Deployment) -> Deployment {
    let window = Window { cron: "0 1 * * *".into(), length_ms: 3_600_000, time_zone: "UTC".into() };
    Deployment { window: Some(window), ..deployment }
}

/// Gives the deployment's task a cron schedule that runs it every minute.
fn every_minute(mut deployment: Deployment) -> Deployment {
    deployment.spec.settings.schedule =
        Some(Schedule { cron: "* * * * *".into(), time_zone: "UTC".into(), timeout_ms: None, overdue_ms: None });
    deployment
}

impl Site {
    /// Returns a connected worker that has all archives, and has not acted on the deployment yet.
    fn new(deployment: Deployment) -> Self {
        Self {
            machine: TaskMachine::new(deployment),
            now: 0,
            archives: (1..10).map(|version| Digest([version; 32])).collect(),
            offline_since: None,
            is_window_open: false,
            day: 0,
            is_slow_to_stop: false,
            prepare_error: None,
            rejected_labels: None,
            starts: Vec::new(),
        }
    }

    /// Returns a worker on which the deployment has become the last good one.
    fn running(deployment: Deployment) -> Self {
        let mut site = Self::new(deployment);
        site.wait(1000 + MIN_READY_TIME_MS);
        site
    }

    fn deploy(&mut self, deployment: Deployment) {
        self.machine.deploy(deployment, self.now);
        self.settle();
    }

    /// Does what the state machine asks for until nothing is left to do at the current time.
    fn settle(&mut self) {
        let now = self.now;
        loop {
            let archives = &self.archives;
            self.machine.observe(Environment {
                window_time_ms: WINDOW_OPENS_MS + self.day * 86_400_000
                    - if self.is_window_open { 0 } else { 3_600_000 },
                archives,
                offline_since: self.offline_since,
                time_zone: LocalZone::named("UTC"),
                unix_ms: now,
            });
            self.machine.advance_schedule(now);
            let action = tick(&mut self.machine, now);
            let job = self.machine.specs.prepare_jobs().next().map(|job| (job.id, job.spec().labels));
            if action == Some(Action::Start) {
                self.starts.push(self.machine.start_run(now).spec().version);
                self.machine.run_mut().unwrap().record_guard_status(None, now);
            } else if let Some((id, labels)) = job {
                let rejected = self.rejected_labels.filter(|it| labels.is_some_and(|labels| labels.to_string() == *it));
                let result = self.prepare_error.or(rejected).map_or(Ok(()), |error| Err(error.into()));
                self.machine.specs.finish_preparation(id, result, now);
            } else if !self.is_slow_to_stop && self.machine.run().is_some_and(|run| run.stop_reason().is_some()) {
                self.machine.finish_run(exited(143), now);
            } else {
                return;
            }
        }
    }

    /// Lets time pass. The state machine is ticked only at its own deadlines.
    fn wait(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms;
        self.settle();
        while let Some(deadline) = self.machine.deadline(self.now).filter(|deadline| *deadline <= end) {
            assert!(deadline > self.now, "the supervisor would spin");
            self.now = deadline;
            self.settle();
        }
        self.now = end;
    }

    /// Simulates the exit of the task's process with `code`, and lets the state machine react.
    fn exit(&mut self, code: i32) {
        self.machine.finish_run(exited(code), self.now);
        self.settle();
    }

    /// Cuts the power, which resets the boot clock, and waits until the task has been restarted.
    fn reboot(&mut self) {
        self.machine = reload(&self.machine);
        self.now = 0;
        if let Some(run) = self.machine.run_mut() {
            run.mark_guard_lost();
        }
        self.machine.finish_run(exited(None), 0);
        self.wait(1000);
    }

    fn status(&self) -> TaskStatus {
        self.machine.status(self.now)
    }

    fn progress(&self) -> DeploymentStatus {
        *self.status().deployment.unwrap()
    }

    /// Returns the phase of the pending change of specification, or `None` if the task runs the desired one.
    fn phase(&self) -> Option<Phase> {
        self.progress().change.map(|change| change.phase)
    }
}

#[test]
fn old_process_runs_until_the_new_version_is_downloaded_and_prepared() {
    let mut site = Site::running(deployment(1, 1));
    site.archives.remove(&Digest([2; 32]));
    site.prepare_error = Some("no label");
    site.deploy(labels::with_template(deployment(2, 5)));
    assert_eq!((site.status().revision, site.status().state), (5, TaskState::Running));
    for (elapsed, bytes) in [(0, 100), (5000, 5100), (6000, 9000)] {
        site.machine.inputs.record_download(bytes, 10_000, site.now + elapsed);
    }
    let download = site.progress().change.unwrap().download;
    assert_eq!(download, Some(Download { bytes: 5100, size: 10_000, bytes_per_second: 1000 }));

    site.archives.insert(Digest([2; 32]));
    site.wait(5000);
    site.reboot();
    assert_eq!((site.phase(), &site.starts[..]), (Some(Phase::PrepareFailed), &[1, 1][..]));

    site.prepare_error = None;
    site.is_slow_to_stop = true;
    site.machine.specs.observe_labels("printer=1".parse().unwrap());
    site.settle();
    assert_eq!(
        (site.phase(), site.progress().version, site.progress().started_revision),
        (Some(Phase::Switching), 1, 1)
    );
    site.exit(143);
    assert_eq!((site.phase(), site.progress().version, site.progress().started_revision), (None, 2, 5));
    assert_eq!((site.status().restarts, site.progress().last_good_version), (0, Some(1)));
}

#[test]
fn switch_waits_for_the_window_and_then_for_the_wave_or_for_being_offline() {
    for (wave_wait, starts) in [(WaveWait::WhileConnected, &[1, 2][..]), (WaveWait::Always, &[1])] {
        let mut site = Site::running(deployment(1, 1));
        site.deploy(Deployment { wave_wait, ..in_window(deployment(2, 5)) });
        assert_eq!(
            (site.phase(), site.progress().change.unwrap().opens_ms),
            (Some(Phase::Staged), Some(WINDOW_OPENS_MS))
        );
        site.wait(3_600_000);
        site.is_window_open = true;
        site.offline_since = Some(site.now);
        site.wait(OFFLINE_AFTER_MS - 1);
        assert_eq!(site.phase(), Some(Phase::Due));
        site.wait(1);
        assert_eq!(site.starts, starts);
    }
}

#[test]
fn paused_process_is_not_replaced_until_it_is_resumed() {
    let mut site = Site::running(deployment(1, 1));
    let mut paused = deployment(2, 5);
    paused.spec.paused = true;
    site.deploy(paused);
    assert_eq!((site.phase(), site.progress().version), (Some(Phase::Due), 1));
    let mut resumed = deployment(2, 5);
    resumed.spec.update = 6;
    site.deploy(resumed);
    assert_eq!(site.starts, [1, 2]);
}

#[test]
fn crash_loop_ignores_the_window_but_power_cuts_and_one_crash_do_not() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(in_window(deployment(2, 5)));
    for _ in 0..5 {
        site.reboot();
    }
    for backoff_ms in [1000, 2000] {
        site.exit(1);
        site.wait(backoff_ms);
    }
    assert_eq!((site.phase(), site.progress().is_failing), (Some(Phase::Staged), false));
    site.exit(1);
    assert_eq!((site.phase(), site.starts.last()), (None, Some(&2)));
}

#[test]
fn request_for_the_active_workload_discards_the_staged_one_and_restarts_nothing() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(in_window(deployment(2, 5)));
    site.deploy(deployment(1, 6));
    site.deploy(deployment(2, 5));
    assert_eq!((site.phase(), site.status().revision, site.progress().started_revision), (None, 6, 1));
    assert_eq!(site.starts, [1]);
}

#[test]
fn forced_restart_restarts_the_active_version_once() {
    let mut site = Site::running(deployment(1, 1));
    let restart = Deployment { restart_revision: 5, ..in_window(deployment(2, 5)) };
    site.deploy(restart.clone());
    site.deploy(restart);
    assert_eq!((site.phase(), site.progress().started_revision), (Some(Phase::Staged), 5));
    assert_eq!(site.starts, [1, 1]);
}

#[test]
fn process_with_unchanged_watched_files_runs_on_from_its_old_archive() {
    let watching = |version, revision| {
        let mut deployment = Deployment { wave_wait: WaveWait::Always, ..deployment(version, revision) };
        deployment.spec.settings.watch_digest = Some(Digest([9; 32]));
        deployment
    };
    let mut site = Site::running(watching(1, 1));
    site.archives.remove(&Digest([2; 32]));
    site.deploy(watching(2, 5));
    assert_eq!((site.phase(), site.progress().version), (Some(Phase::Downloading), 1));
    site.archives.insert(Digest([2; 32]));
    site.settle();
    assert_eq!((site.phase(), site.progress().version, site.progress().last_good_version), (None, 2, None));
    assert_eq!(site.machine.process.lasting_run().unwrap().spec().version, 1);
    site.reboot();
    assert_eq!((&site.starts[..], site.status().restarts), (&[1, 2][..], 1));
}

#[test]
fn lease_for_the_new_revision_covers_the_process_that_keeps_running() {
    let exclusive = |version, revision| {
        let mut deployment = Deployment { wave_wait: WaveWait::Always, ..deployment(version, revision) };
        deployment.spec.exclusive = true;
        deployment
    };
    let mut site = Site::new(exclusive(1, 1));
    site.machine.grant_lease(1, lease(0, 30_000));
    site.wait(20_000);
    site.deploy(exclusive(2, 5));
    site.machine.grant_lease(5, lease(20_000, 30_000));
    assert_eq!(site.machine.run().unwrap().desired_state().lease, Some(20_000));
    site.deploy(Deployment { wave_wait: WaveWait::Never, ..exclusive(2, 5) });
    assert_eq!((&site.starts[..], site.progress().last_good_version), (&[1, 2][..], None));
}

#[test]
fn final_state_is_not_reported_while_another_version_is_staged() {
    let mut job = deployment(1, 1);
    job.spec.settings.restart = RestartPolicy::Never;
    let mut site = Site::running(job.clone());
    site.exit(0);
    site.deploy(Deployment { wave_wait: WaveWait::Always, ..deployment(2, 5) });
    assert_eq!(site.status().state, TaskState::Pending);
    job.spec.revision = 6;
    site.deploy(job);
    assert_eq!((site.status().state, &site.starts[..]), (TaskState::Complete, &[1][..]));
}

#[test]
fn new_task_waits_for_its_archive_and_a_scheduled_one_for_its_preparation() {
    let mut site = Site::new(every_minute(deployment(1, 1)));
    site.archives.clear();
    site.prepare_error = Some("no label");
    site.settle();
    assert_eq!((site.status().state, site.phase()), (TaskState::Fetching, Some(Phase::Downloading)));
    site.archives.insert(Digest([1; 32]));
    site.wait(1000);
    assert_eq!((site.status().state, site.phase()), (TaskState::Pending, Some(Phase::PrepareFailed)));
    site.prepare_error = None;
    site.wait(2000);
    assert_eq!((site.status().state, site.phase()), (TaskState::Scheduled, None));
}

#[test]
fn scheduled_run_in_progress_finishes_before_the_switch() {
    let mut site = Site::new(every_minute(deployment(1, 1)));
    site.wait(60_000);
    site.deploy(every_minute(deployment(2, 5)));
    assert_eq!(site.phase(), Some(Phase::AfterRun));
    site.exit(0);
    assert_eq!((site.phase(), site.status().schedule.unwrap().results[0].revision), (None, 1));
    site.wait(60_000);
    assert_eq!(site.starts, [1, 2]);
}

#[test]
fn lost_archive_of_the_active_version_is_restored_while_a_change_is_staged() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(Deployment { wave_wait: WaveWait::Always, ..deployment(2, 5) });
    site.archives.remove(&Digest([1; 32]));
    site.reboot();
    assert_eq!((site.status().state, site.machine.archive_to_restore()), (TaskState::Fetching, Some(Digest([1; 32]))));
    site.archives.insert(Digest([1; 32]));
    site.settle();
    assert_eq!(site.starts, [1, 1]);
}

#[test]
fn orphan_runs_until_the_desired_version_is_prepared() {
    let mut site = Site::new(deployment(1, 1));
    site.machine = TaskMachine::orphan(&spec().task, None, 0);
    site.prepare_error = Some("no label");
    site.deploy(deployment(2, 5));
    assert_eq!((site.status().state, site.phase()), (TaskState::Running, Some(Phase::PrepareFailed)));
    site.prepare_error = None;
    site.wait(1000);
    assert_eq!((site.phase(), site.progress().started_revision, &site.starts[..]), (None, 5, &[2][..]));
}

/// Reads the task file as a release without deployments does.
fn fall_back(machine: &TaskMachine) -> TaskMachine {
    let mut stored = serde_json::to_value(StoredTask::from(machine.clone())).unwrap();
    stored.as_object_mut().unwrap().remove("deployment").unwrap();
    serde_json::from_value::<StoredTask>(stored).unwrap().into()
}

#[test]
fn earlier_release_sees_the_active_version_under_the_revision_that_requested_it() {
    let mut site = Site::running(deployment(1, 1));
    site.deploy(deployment(1, 3));
    site.deploy(in_window(deployment(2, 5)));
    assert_eq!(reload(&site.machine).status(0).revision, 5);
    let mut machine = fall_back(&site.machine);
    assert_eq!((machine.status(0).revision, machine.spec().version), (3, 1));
    machine.deploy(deployment(1, 6), 0);
    assert_eq!((machine.status(0).revision, stop_deadlines(&machine)), (6, None));
}

#[test]
fn task_of_an_earlier_release_is_protected_by_its_first_deployment() {
    let mut site = Site::new(deployment(1, 1));
    site.machine = started(deployment(1, 1).spec);
    site.wait(1000);
    site.deploy(deployment(1, 3));
    assert!(site.starts.is_empty());
    site.deploy(deployment(2, 5));
    assert_eq!(site.progress().last_good_version, Some(1));
}

#[test]
fn two_windows_without_a_session_are_reported_until_one_is_attended() {
    let waiting =
        |version, revision| Deployment { wave_wait: WaveWait::Always, ..in_window(deployment(version, revision)) };
    let has_missed = |site: &Site| site.progress().change.unwrap().has_missed_windows;
    let mut site = Site::running(deployment(1, 1));
    site.deploy(waiting(2, 5));
    site.day = 1;
    site.reboot();
    site.deploy(waiting(3, 6));
    assert!(!has_missed(&site));
    site.day = 2;
    site.reboot();
    assert!(has_missed(&site));

    site.is_window_open = true;
    site.settle();
    (site.is_window_open, site.day) = (false, 3);
    site.settle();
    assert!(!has_missed(&site));
}
