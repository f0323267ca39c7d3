//! Tests of the supervisor with real processes.

mod deployments;
mod guards;
mod services;

use super::*;
use crate::tasks::process::{self, signal_process};
use crate::testing::with_settings;
use crate::testing::{context, eventually};
use longshore_wire::deployment::Deployment;
use longshore_wire::task::{Limits, Ready, RestartPolicy, TaskSpec, TaskState};
use rustix::process::Signal;
use std::fs;
use std::path::Path;
use std::time::Instant;

/// A supervisor with one test app. It can be stopped abruptly, as if the worker had been killed.
struct Fixture {
    supervisor: Supervisor,
    /// The spec of task `t-1`, which runs the test's script.
    spec: TaskSpec,
    background: Background,
    data_dir: crate::data_dir::DataDir,
}

impl Fixture {
    /// Starts a supervisor in `dir`, with a cached archive that contains `script`. Starts no task yet.
    async fn start(dir: &Path, script: &str) -> Self {
        let background = Background::default();
        let (data_dir, context, spec) = context(dir, script, &background).await;
        let supervisor = Supervisor::start(context, &background).await.unwrap();
        Self { supervisor, spec, background, data_dir }
    }

    /// Stops the supervisor without notifying its tasks.
    async fn crash(self) {
        self.background.stop.cancel();
        self.background.tracker.close();
        self.background.tracker.wait().await;
    }

    /// Returns the current status of the test task, if the supervisor has one.
    fn status(&self) -> Option<TaskStatus> {
        self.supervisor.statuses().borrow().iter().find(|status| status.task == self.spec.task).cloned()
    }

    /// Returns the task's whole log, without the metadata prefix of each line.
    fn output(&self) -> String {
        let files = logs::list_files(&self.data_dir.task_dir(&self.spec.task).join(logs::DIR_NAME));
        let all: String = files.iter().map(|(_, path)| fs::read_to_string(path).unwrap()).collect();
        all.split_inclusive('\n').filter_map(|line| line.splitn(5, ' ').nth(4)).collect()
    }

    async fn submit(&self, command: WorkerCommand) -> Result<(), Failure> {
        self.supervisor.submit(Epoch(1), command, Vec::new()).await
    }

    async fn start_task(&self, spec: &TaskSpec) -> Result<(), Failure> {
        let deployment = Deployment { restart_revision: spec.revision, ..spec.clone().into() };
        self.submit(WorkerCommand::Deploy(Box::new(deployment))).await
    }

    async fn wait_for_state(&self, state: TaskState) -> TaskStatus {
        eventually(&format!("{state}; output {:?}", self.output()), || {
            self.status().filter(|status| status.state == state)
        })
        .await
    }

    async fn wait_for_output(&self, text: &str) -> String {
        eventually(&format!("output {text:?}, status {:?}", self.status()), || {
            Some(self.output()).filter(|output| output.contains(text))
        })
        .await
    }

    async fn stop_task(&self) {
        self.submit(WorkerCommand::Stop { task: self.spec.task.clone(), grace_ms: None, recorded_losses: None })
            .await
            .unwrap();
        eventually("the task is removed", || self.status().is_none().then_some(())).await;
    }
}

/// Parses the pid that a task printed as `NAME=PID`.
fn pid(output: &str, name: &str) -> i32 {
    let line = output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    line.unwrap_or_else(|| panic!("no {name} in {output:?}")).parse().unwrap()
}

fn is_running(pid: i32) -> bool {
    process::Process::find(pid).is_ok()
}

async fn wait_for_exit(pids: &[i32]) {
    eventually("the processes have exited", || (!pids.iter().copied().any(is_running)).then_some(())).await;
}

#[tokio::test]
async fn task_gets_its_environment_and_completes() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"echo "in $(pwd)"; echo "$LONGSHORE_TASK $LONGSHORE_NODE $LONGSHORE_ARGS $HOME $1" >&2
        touch "$LONGSHORE_DATA/mine"; [ -S "$LONGSHORE_SOCKET" ] && echo socket; [ -z "$CARGO_MANIFEST_DIR" ] && echo clean"#;
    let fixture = Fixture::start(dir.path(), script).await;
    let mut spec = fixture.spec.clone();
    spec.args.insert("room".into(), "blue".into());
    spec.settings.entry.push("given".into());
    fixture.start_task(&spec).await.unwrap();
    let status = fixture.wait_for_state(TaskState::Complete).await;
    assert_eq!((status.exit_code, status.restarts), (Some(0), 0));
    let output = fixture.output();
    let data = fixture.data_dir.task_data_dir(&spec.task, &spec.app);
    assert!(output.contains(&format!("in {}/cache/{}", fixture.data_dir.root().display(), spec.digest)), "{output}");
    assert!(output.contains(&format!("t-1 w1 {{\"room\":\"blue\"}} {} given\n", data.display())), "{output}");
    assert!(output.contains("\nsocket\n") && output.contains("\nclean\n"), "{output}");
    assert!(data.join("mine").exists());
    fixture.stop_task().await;
    assert!(data.join("mine").exists());
}

#[tokio::test]
async fn failed_task_is_restarted_and_start_commands_are_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"n=$(cat "$LONGSHORE_DATA/n" 2>/dev/null || echo 0); echo $((n + 1)) >"$LONGSHORE_DATA/n"
        echo "run $n"; [ "$n" = 0 ] && kill -9 $$; sleep 100"#;
    let fixture = Fixture::start(dir.path(), script).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    fixture.wait_for_output("run 1").await;
    let status = fixture.wait_for_state(TaskState::Running).await;
    assert_eq!((status.restarts, status.exit_code), (1, Some(137)));
    fixture.start_task(&fixture.spec).await.unwrap();
    assert_eq!(fixture.status().unwrap().restarts, 1);
    fixture.stop_task().await;
    assert!(!fixture.output().contains("run 2"));
}

#[tokio::test]
async fn stop_terminates_the_whole_process_group() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), "sleep 100 & echo child=$!; echo me=$$; wait").await;
    fixture.start_task(&fixture.spec).await.unwrap();
    let output = fixture.wait_for_output("me=").await;
    fixture.stop_task().await;
    for name in ["child", "me"] {
        let pid = pid(&output, name);
        eventually("the process is gone", || (!is_running(pid)).then_some(())).await;
    }
}

#[tokio::test]
async fn a_task_that_ignores_sigterm_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), "trap '' TERM; echo me=$$; while :; do sleep 1; done").await;
    fixture.start_task(&fixture.spec).await.unwrap();
    let output = fixture.wait_for_output("me=").await;
    let started = Instant::now();
    fixture.supervisor.stop_all(Duration::from_millis(300)).await;
    assert!(started.elapsed() >= Duration::from_millis(300));
    assert!(!is_running(pid(&output, "me")));
    assert_eq!(fixture.status().unwrap().exit_code, Some(137));
    assert_eq!(fixture.start_task(&fixture.spec).await.unwrap_err().code, Code::NotReady);
}

#[tokio::test]
async fn restarted_worker_adopts_its_running_task() {
    let dir = tempfile::tempdir().unwrap();
    let script = "echo me=$$; trap 'exit 3' USR1; while :; do sleep 0.05; done";
    let fixture = Fixture::start(dir.path(), script).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    let output = fixture.wait_for_output("me=").await;
    fixture.wait_for_state(TaskState::Running).await;
    fixture.crash().await;
    let task_pid = pid(&output, "me");
    assert!(is_running(task_pid));

    let fixture = Fixture::start(dir.path(), script).await;
    assert_eq!(fixture.status().unwrap().state, TaskState::Running);
    fixture.start_task(&fixture.spec).await.unwrap();
    assert!(is_running(task_pid));
    assert_eq!(fixture.output().matches("me=").count(), 1, "the task was started twice");
    fixture.stop_task().await;
    assert!(!is_running(task_pid));
}

#[tokio::test]
async fn exit_code_and_output_are_retained_while_the_worker_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let script = "trap 'printf bye; exit 3' USR1; echo guard=$PPID; echo me=$$; sleep 100 & wait";
    let fixture = Fixture::start(dir.path(), script).await;
    fixture
        .start_task(&with_settings(&fixture.spec, |settings| settings.restart = RestartPolicy::Never))
        .await
        .unwrap();
    let output = fixture.wait_for_output("me=").await;
    fixture.crash().await;
    signal_process(pid(&output, "me"), Signal::USR1);
    wait_for_exit(&[pid(&output, "guard")]).await;
    let fixture = Fixture::start(dir.path(), script).await;
    assert_ne!(fixture.status().unwrap().state, TaskState::Running);
    assert_eq!(fixture.wait_for_state(TaskState::Failed).await.exit_code, Some(3));
    assert!(fixture.output().ends_with("bye\nexited with code 3\n"), "{}", fixture.output());
}

#[tokio::test]
async fn task_with_a_corrupt_file_keeps_running_and_a_stopped_revision_never_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let script = "echo me=$$; exec sleep 100";
    let fixture = Fixture::start(dir.path(), script).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    let task_pid = pid(&fixture.wait_for_output("me=").await, "me");
    fixture.wait_for_state(TaskState::Running).await;
    let record = fixture.data_dir.task_dir(&fixture.spec.task).join(record::FILE_NAME);
    fixture.crash().await;
    fs::write(&record, "{").unwrap();

    let fixture = Fixture::start(dir.path(), script).await;
    assert_eq!(fixture.status().unwrap().revision, 0, "the owner must not conclude that the task has exited");
    fixture.start_task(&fixture.spec).await.unwrap();
    assert_eq!(fixture.wait_for_state(TaskState::Running).await.revision, fixture.spec.revision);
    assert!(is_running(task_pid) && record.exists());
    fixture.stop_task().await;
    assert!(!is_running(task_pid));
    fixture.crash().await;
    let fixture = Fixture::start(dir.path(), script).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    assert_eq!(fixture.status().unwrap().state, TaskState::Stopped);
}

#[tokio::test]
async fn old_scratch_directories_of_stopped_tasks_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["tasks/old-1", "tasks/new-1"].map(|name| dir.path().join(name));
    fs::create_dir_all(&new).unwrap();
    fs::create_dir_all(old.join("data/sealed/inner")).unwrap();
    fs::set_permissions(old.join("data/sealed"), std::os::unix::fs::PermissionsExt::from_mode(0o555)).unwrap();
    fs::write(old.join("data-sealed.json"), r#"{"policy": "scratch"}"#).unwrap();
    fs::File::open(&old).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    std::os::unix::fs::symlink("/nowhere", dir.path().join("tasks/dangling")).unwrap();
    let fixture = Fixture::start(dir.path(), "true").await;
    let is_removed = || !old.exists() && fs::read_dir(fixture.data_dir.trash_dir()).unwrap().count() == 0;
    eventually("the removal", || is_removed().then_some(())).await;
    assert!(new.exists());
}

#[tokio::test]
async fn invalid_deployment_is_rejected_or_fails_the_task() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), "true").await;
    let rejection_code = async |spec: TaskSpec| fixture.start_task(&spec).await.unwrap_err().code;
    assert_eq!(rejection_code(TaskSpec { task: TaskId("../x".into()), ..fixture.spec.clone() }).await, Code::Invalid);
    for (revision, entry, runtime) in
        [(1, "../sh", "exec"), (2, "./absent", "exec"), (3, "./app.json", "exec"), (4, "./run.sh", "troy")]
    {
        let spec = TaskSpec {
            revision,
            runtime: runtime.into(),
            ..with_settings(&fixture.spec, |settings| settings.entry = vec![entry.into()])
        };
        fixture.start_task(&spec).await.unwrap();
        let status = fixture.wait_for_state(TaskState::Failed).await;
        assert!(status.message.is_some());
        fixture.stop_task().await;
    }
}

#[tokio::test]
async fn archive_in_use_is_not_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), "sleep 100").await;
    let spec = &fixture.spec;
    fixture.start_task(spec).await.unwrap();
    let archive = fixture.data_dir.archives_dir().join(spec.digest.to_string());
    fixture.submit(WorkerCommand::DropArchives { digests: vec![spec.digest] }).await.unwrap();
    assert!(archive.exists());
    fixture.stop_task().await;
    fixture.submit(WorkerCommand::DropArchives { digests: vec![spec.digest] }).await.unwrap();
    assert!(!archive.exists());
}
