//! Tests of what a guard enforces without a worker, and of cleanup after a guard is killed.

use super::*;
use crate::clock;
use crate::tasks::process::lifecycle::STOP_GRACE_PERIOD;
use longshore_wire::lease::LeaseLength;
use longshore_wire::worker::LEASE_TERM_MS;

/// A script that ignores SIGTERM, and starts one child in its process group and one in a new session.
const PROCESS_TREE_SCRIPT: &str =
    "trap '' TERM; sleep 100 & echo child=$!; setsid sh -c 'echo detached=$$; exec sleep 100' &
    echo guard=$PPID; echo me=$$; wait";

/// Waits for [`PROCESS_TREE_SCRIPT`] to start, and returns the pids of the guard and of the task's processes.
async fn process_tree(fixture: &Fixture) -> (i32, [i32; 3]) {
    fixture.wait_for_output("detached=").await;
    let output = fixture.wait_for_output("me=").await;
    (pid(&output, "guard"), ["me", "child", "detached"].map(|name| pid(&output, name)))
}

/// Returns the content of `/proc/PID/stat`, or an empty string if the process is gone.
fn stat(pid: i32) -> String {
    fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default()
}

/// Returns the pid of the guard's `task-cleaner` child, which kills leftover processes, if it has one that is sleeping.
fn cleaner_of(guard: i32) -> Option<i32> {
    let is_cleaner = |pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.ends_with(b"task-cleaner\0"));
    let mut pids = process::descendants(None).into_iter().map(|(pid, _)| pid);
    pids.find(|pid| is_cleaner(*pid) && stat(*pid).contains(&format!(") S {guard} ")))
}

#[tokio::test]
async fn killing_a_guard_kills_all_task_processes_without_a_worker() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), PROCESS_TREE_SCRIPT).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    let (guard, pids) = process_tree(&fixture).await;
    fixture.crash().await;
    let first = eventually("a cleaner", || cleaner_of(guard)).await;
    signal_process(first, Signal::KILL);
    eventually("a new cleaner", || cleaner_of(guard).filter(|pid| *pid != first)).await;
    assert!(pids.into_iter().all(is_running));
    signal_process(guard, Signal::KILL);
    wait_for_exit(&pids).await;
}

#[tokio::test]
async fn the_next_worker_cleans_up_when_guard_and_cleaner_were_killed_together() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), PROCESS_TREE_SCRIPT).await;
    fixture
        .start_task(&with_settings(&fixture.spec, |settings| settings.restart = RestartPolicy::Never))
        .await
        .unwrap();
    let (guard, pids) = process_tree(&fixture).await;
    fixture.crash().await;
    let cleaner = eventually("a cleaner", || cleaner_of(guard)).await;
    signal_process(guard, Signal::STOP);
    signal_process(cleaner, Signal::KILL);
    signal_process(guard, Signal::KILL);
    wait_for_exit(&pids[..1]).await;
    let fixture = Fixture::start(dir.path(), PROCESS_TREE_SCRIPT).await;
    assert_eq!(fixture.wait_for_state(TaskState::Failed).await.exit_code, None);
    assert!(!pids.into_iter().any(is_running));
    fixture.wait_for_output("its guard was killed").await;
}

#[tokio::test]
async fn pause_suspends_all_processes_and_a_suspended_guard_does_not_prevent_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), PROCESS_TREE_SCRIPT).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    let (guard, pids) = process_tree(&fixture).await;
    for (update, paused) in [(1, true), (2, false), (3, true)] {
        fixture.start_task(&TaskSpec { update, paused, ..fixture.spec.clone() }).await.unwrap();
        eventually("the signal", || pids.iter().all(|pid| stat(*pid).contains(") T ") == paused).then_some(())).await;
    }
    signal_process(guard, Signal::STOP);
    fixture.supervisor.stop_all(Duration::ZERO).await;
    assert!(!pids.into_iter().any(is_running));
}

#[tokio::test]
async fn paused_task_is_stopped_at_lease_expiry_without_a_worker() {
    let dir = tempfile::tempdir().unwrap();
    let script = "trap 'exit 0' TERM; echo guard=$PPID; sleep 100 & wait";
    let fixture = Fixture::start(dir.path(), script).await;
    let spec = TaskSpec { exclusive: true, ..fixture.spec.clone() };
    fixture.start_task(&spec).await.unwrap();
    let requested_at = clock::boot_ms() - 12_000;
    fixture.supervisor.grant_leases(requested_at, vec![(spec.task.clone(), 1, LeaseLength::DEFAULT)]).await;
    let guard = pid(&fixture.wait_for_output("guard=").await, "guard");
    fixture.start_task(&TaskSpec { paused: true, update: 1, ..spec.clone() }).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    fixture.crash().await;
    wait_for_exit(&[guard]).await;
    assert!(clock::boot_ms() >= requested_at + LEASE_TERM_MS);
    let fixture = Fixture::start(dir.path(), script).await;
    fixture.start_task(&TaskSpec { update: 2, ..spec }).await.unwrap();
    assert_eq!(fixture.wait_for_state(TaskState::Pending).await.exit_code, Some(0));
    fixture.wait_for_output("its lease was not renewed").await;
}

#[tokio::test]
async fn limits_are_enforced_and_out_of_memory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let fixture =
        Fixture::start(dir.path(), "echo files=$(ulimit -n); exec dd if=/dev/zero of=/dev/null bs=200M count=1").await;
    let limits = Limits { memory: Some(64 << 20), cpu: Some(500), open_files: Some(77) };
    fixture
        .start_task(&with_settings(&fixture.spec, |settings| {
            settings.limits = limits;
            settings.restart = RestartPolicy::Never;
        }))
        .await
        .unwrap();
    let status = fixture.wait_for_state(TaskState::Failed).await;
    assert!(format!("{status:?}").contains("out of memory (its limit is 64 MiB)"), "{status:?}");
    fixture.wait_for_output("files=77\n").await;
}

#[tokio::test]
async fn a_task_and_its_children_are_in_each_cgroup_of_its_run() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), PROCESS_TREE_SCRIPT).await;
    let limits = Limits { memory: Some(64 << 20), cpu: Some(500), open_files: None };
    fixture.start_task(&with_settings(&fixture.spec, |settings| settings.limits = limits)).await.unwrap();
    let (guard, pids) = process_tree(&fixture).await;
    let plan: crate::tasks::runtimes::plan::RunPlan =
        serde_json::from_slice(&fs::read(fixture.data_dir.task_dir(&fixture.spec.task).join("run.json")).unwrap())
            .unwrap();
    for cgroup_dir in plan.cgroup.dirs() {
        if rustix::fs::access(cgroup_dir.parent().unwrap(), rustix::fs::Access::WRITE_OK).is_err() {
            longshore_testkit::skip("permission to create cgroups");
            break;
        }
        let members = fs::read_to_string(cgroup_dir.join("cgroup.procs")).unwrap();
        let is_member = |pid: i32| members.lines().any(|line| line == pid.to_string());
        assert!(pids.into_iter().all(is_member) && !is_member(guard), "{}: {members}", cgroup_dir.display());
    }
    fixture.supervisor.stop_all(Duration::ZERO).await;
    assert!(!plan.cgroup.dirs().into_iter().any(Path::exists));
}

#[tokio::test]
async fn task_reports_readiness_and_releases_a_partition() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"api() { curl -sN --unix-socket "$LONGSHORE_SOCKET" -X "$1" "http://app/v1/$2" -H "$3" -w "$2 %{http_code}\n"; }
        echo "has $LONGSHORE_PARTITIONS under $LONGSHORE_LEASE"; api DELETE partitions/0; api PUT kv/k 'X-Longshore-Partition: 9'
        api GET partitions | while read -r line; do
            echo "$line"; api POST ready; case $line in *'[5]}') api DELETE partitions/5; esac
        done"#;
    let fixture = Fixture::start(dir.path(), script).await;
    let spec = TaskSpec {
        partitions: [(0, 1), (5, 1)].into(),
        ..with_settings(&fixture.spec, |settings| settings.ready = Ready::Socket)
    };
    fixture.start_task(&spec).await.unwrap();
    fixture.wait_for_state(TaskState::Running).await;
    fixture.start_task(&TaskSpec { update: 8, partitions: [(0, 1), (7, 8)].into(), ..spec }).await.unwrap();
    eventually("the release", || fixture.status().filter(|status| status.partitions == [0, 7])).await;
    for text in ["has 0,5 under 1", "partitions/0 409", "kv/k 409", r#"{"partitions":{"0":1,"7":8},"release":[5]}"#] {
        fixture.wait_for_output(text).await;
    }
    assert_eq!(fixture.wait_for_output("partitions/5 204").await.matches("started: ").count(), 1);
    fixture.stop_task().await;
}

#[tokio::test]
async fn child_of_a_shell_gets_the_full_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"sh -c 'trap "sleep 0.5; echo saved; exit" TERM; echo works; while sleep 0.1; do :; done'; exit"#;
    let fixture = Fixture::start(dir.path(), script).await;
    fixture.start_task(&fixture.spec).await.unwrap();
    fixture.wait_for_output("works").await;
    fixture.supervisor.stop_all(STOP_GRACE_PERIOD).await;
    fixture.wait_for_output("saved").await;
}
