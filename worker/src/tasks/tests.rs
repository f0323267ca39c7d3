//! Tests of the supervisor with real processes.

mod guards;

use super::process::signal_one;
use super::*;
use crate::testing::with_settings;
use crate::testing::{context, eventually};
use longshore_wire::Digest;
use longshore_wire::task::{Limits, Ready, RestartPolicy, TaskSpec, TaskState};
use rustix::process::Signal;
use std::fs;
use std::path::Path;
use std::time::Instant;

/// A supervisor with one test app. It can be stopped abruptly, as if the worker had been killed.
struct Rig {
    supervisor: Supervisor,
    spec: TaskSpec,
    background: Background,
    folder: crate::data_folder::DataFolder,
}

impl Rig {
    async fn start(dir: &Path, script: &str) -> Self {
        let background = Background::default();
        let (folder, context, spec) = context(dir, script, &background.tracker).await;
        let supervisor = Supervisor::start(context, &background).await.unwrap();
        Self { supervisor, spec, background, folder }
    }

    /// Stops the supervisor without notifying its tasks.
    async fn crash(self) {
        self.background.stop.cancel();
        self.background.tracker.close();
        self.background.tracker.wait().await;
    }

    fn status(&self) -> Option<TaskStatus> {
        self.supervisor.statuses().borrow().iter().find(|status| status.task == self.spec.task).cloned()
    }

    fn output(&self) -> String {
        let files = log::files(&self.folder.task(&self.spec.task).join(log::FOLDER));
        let all: String = files.iter().map(|(_, path)| fs::read_to_string(path).unwrap()).collect();
        all.split_inclusive('\n').filter_map(|line| line.splitn(5, ' ').nth(4)).collect()
    }

    async fn submit(&self, command: Order) -> Result<(), Failure> {
        self.supervisor.order(Epoch(1), command, Vec::new()).await
    }

    async fn run(&self, spec: &TaskSpec) -> Result<(), Failure> {
        self.submit(Order::Start(Box::new(spec.clone()))).await
    }

    async fn reaches(&self, state: TaskState) -> TaskStatus {
        eventually(&format!("{state}; output {:?}", self.output()), || self.status().filter(|now| now.state == state))
            .await
    }

    async fn says(&self, text: &str) -> String {
        eventually(&format!("output {text:?}, status {:?}", self.status()), || {
            Some(self.output()).filter(|output| output.contains(text))
        })
        .await
    }

    async fn end(&self) {
        self.submit(Order::Stop { task: self.spec.task.clone(), grace_ms: None }).await.unwrap();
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

async fn gone(pids: &[i32]) {
    eventually("the processes have exited", || (!pids.iter().copied().any(is_running)).then_some(())).await;
}

#[tokio::test]
async fn task_gets_its_environment_and_completes() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"echo "in $(pwd)"; echo "$LONGSHORE_TASK $LONGSHORE_NODE $LONGSHORE_ARGS $HOME $1" >&2
        touch "$LONGSHORE_DATA/mine"; [ -S "$LONGSHORE_SOCKET" ] && echo socket; [ -z "$CARGO_MANIFEST_DIR" ] && echo clean"#;
    let rig = Rig::start(dir.path(), script).await;
    let mut spec = rig.spec.clone();
    spec.args.insert("room".into(), "blue".into());
    spec.settings.entry.push("given".into());
    rig.run(&spec).await.unwrap();
    let status = rig.reaches(TaskState::Complete).await;
    assert_eq!((status.exit_code, status.restarts), (Some(0), 0));
    let output = rig.output();
    let data = rig.folder.task_data(&spec.task, &spec.app);
    assert!(output.contains(&format!("in {}/cache/{}", rig.folder.root().display(), spec.digest)), "{output}");
    assert!(output.contains(&format!("t-1 w1 {{\"room\":\"blue\"}} {} given\n", data.display())), "{output}");
    assert!(output.contains("\nsocket\n") && output.contains("\nclean\n"), "{output}");
    assert!(data.join("mine").exists());
    rig.end().await;
    assert!(data.join("mine").exists());
}

#[tokio::test]
async fn failed_task_is_restarted_and_start_commands_are_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"n=$(cat "$LONGSHORE_DATA/n" 2>/dev/null || echo 0); echo $((n + 1)) >"$LONGSHORE_DATA/n"
        echo "run $n"; [ "$n" = 0 ] && kill -9 $$; sleep 100"#;
    let rig = Rig::start(dir.path(), script).await;
    rig.run(&rig.spec).await.unwrap();
    rig.says("run 1").await;
    let status = rig.reaches(TaskState::Running).await;
    assert_eq!((status.restarts, status.exit_code), (1, Some(137)));
    rig.run(&rig.spec).await.unwrap();
    assert_eq!(rig.status().unwrap().restarts, 1);
    rig.end().await;
    assert!(!rig.output().contains("run 2"));
}

#[tokio::test]
async fn stop_terminates_the_whole_process_group() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::start(dir.path(), "sleep 100 & echo child=$!; echo me=$$; wait").await;
    rig.run(&rig.spec).await.unwrap();
    let output = rig.says("me=").await;
    rig.end().await;
    for name in ["child", "me"] {
        let pid = pid(&output, name);
        eventually("the process is gone", || (!is_running(pid)).then_some(())).await;
    }
}

#[tokio::test]
async fn a_task_that_ignores_sigterm_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::start(dir.path(), "trap '' TERM; echo me=$$; while :; do sleep 1; done").await;
    rig.run(&rig.spec).await.unwrap();
    let output = rig.says("me=").await;
    let begun = Instant::now();
    rig.supervisor.stop_all(Duration::from_millis(300)).await;
    assert!(begun.elapsed() >= Duration::from_millis(300));
    assert!(!is_running(pid(&output, "me")));
    assert_eq!(rig.status().unwrap().exit_code, Some(137));
    assert_eq!(rig.run(&rig.spec).await.unwrap_err().code, Code::NotReady);
}

#[tokio::test]
async fn restarted_worker_adopts_its_running_task() {
    let dir = tempfile::tempdir().unwrap();
    let script = "echo me=$$; trap 'exit 3' USR1; while :; do sleep 0.05; done";
    let rig = Rig::start(dir.path(), script).await;
    rig.run(&rig.spec).await.unwrap();
    let output = rig.says("me=").await;
    rig.reaches(TaskState::Running).await;
    rig.crash().await;
    let me = pid(&output, "me");
    assert!(is_running(me));

    let rig = Rig::start(dir.path(), script).await;
    assert_eq!(rig.status().unwrap().state, TaskState::Running);
    rig.run(&rig.spec).await.unwrap();
    assert!(is_running(me));
    assert_eq!(rig.output().matches("me=").count(), 1, "the task was started twice");
    rig.end().await;
    assert!(!is_running(me));
}

#[tokio::test]
async fn exit_code_and_output_are_retained_while_the_worker_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let script = "trap 'printf bye; exit 3' USR1; echo guard=$PPID; echo me=$$; sleep 100 & wait";
    let rig = Rig::start(dir.path(), script).await;
    rig.run(&with_settings(&rig.spec, |settings| settings.restart = RestartPolicy::Never)).await.unwrap();
    let output = rig.says("me=").await;
    rig.crash().await;
    signal_one(pid(&output, "me"), Signal::USR1);
    gone(&[pid(&output, "guard")]).await;
    let rig = Rig::start(dir.path(), script).await;
    assert_ne!(rig.status().unwrap().state, TaskState::Running);
    assert_eq!(rig.reaches(TaskState::Failed).await.exit_code, Some(3));
    assert!(rig.output().ends_with("bye\nended with code 3\n"), "{}", rig.output());
}

#[tokio::test]
async fn task_with_a_corrupt_file_keeps_running_and_a_stopped_revision_never_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let script = "echo me=$$; exec sleep 100";
    let rig = Rig::start(dir.path(), script).await;
    rig.run(&rig.spec).await.unwrap();
    let me = pid(&rig.says("me=").await, "me");
    rig.reaches(TaskState::Running).await;
    let record = rig.folder.task(&rig.spec.task).join(record::NAME);
    rig.crash().await;
    fs::write(&record, "{").unwrap();

    let rig = Rig::start(dir.path(), script).await;
    assert_eq!(rig.status().unwrap().revision, 0, "the owner must not conclude that the task has exited");
    rig.run(&rig.spec).await.unwrap();
    assert_eq!(rig.reaches(TaskState::Running).await.revision, rig.spec.revision);
    assert!(is_running(me) && record.exists());
    rig.end().await;
    assert!(!is_running(me));
    rig.crash().await;
    let rig = Rig::start(dir.path(), script).await;
    rig.run(&rig.spec).await.unwrap();
    assert_eq!(rig.status().unwrap().state, TaskState::Stopped);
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
    let rig = Rig::start(dir.path(), "true").await;
    let is_removed = || !old.exists() && fs::read_dir(rig.folder.trash()).unwrap().count() == 0;
    eventually("the removal", || is_removed().then_some(())).await;
    assert!(new.exists());
}

#[tokio::test]
async fn invalid_start_command_is_rejected_or_fails_the_task() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::start(dir.path(), "true").await;
    let refused = async |spec: TaskSpec| rig.run(&spec).await.unwrap_err().code;
    assert_eq!(refused(TaskSpec { task: TaskId("../x".into()), ..rig.spec.clone() }).await, Code::Invalid);
    assert_eq!(refused(TaskSpec { digest: Digest([1; 32]), ..rig.spec.clone() }).await, Code::NotFound);
    for (revision, entry, runtime) in
        [(1, "../sh", "exec"), (2, "./absent", "exec"), (3, "./app.json", "exec"), (4, "./run.sh", "troy")]
    {
        let spec = TaskSpec {
            revision,
            runtime: runtime.into(),
            ..with_settings(&rig.spec, |settings| settings.entry = vec![entry.into()])
        };
        rig.run(&spec).await.unwrap();
        let status = rig.reaches(TaskState::Failed).await;
        assert!(status.message.is_some());
        rig.end().await;
    }
}

#[tokio::test]
async fn archive_in_use_is_not_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::start(dir.path(), "sleep 100").await;
    let spec = &rig.spec;
    rig.run(spec).await.unwrap();
    let archive = rig.folder.archives().join(spec.digest.to_string());
    rig.submit(Order::DropArchives { digests: vec![spec.digest] }).await.unwrap();
    assert!(archive.exists());
    rig.end().await;
    rig.submit(Order::DropArchives { digests: vec![spec.digest] }).await.unwrap();
    assert!(!archive.exists());
}
