//! Measures the CPU and memory usage of tasks on request. It reads `/proc`, so it needs no cgroup, no root, and no help
//! from a guard, which may be of an older release.

mod counters;
mod procfs;

use super::Supervisor;
use crate::tasks::guard::handle::{GuardHandle, LiveRun};
use crate::tasks::guard::is_cleaner;
use crate::tasks::process::{Process, ProcessTree, blocking, oldest, pids_with_env};
use crate::tasks::runtimes::plan::RUN_ID_VAR;
use longshore_wire::task::Limits;
use longshore_wire::usage::{UsageReply, UsageRequest, UsageSample};
use longshore_wire::{Code, Failure, TaskId};
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// `/proc` counts CPU time in steps of 10 ms, so this interval gives a resolution of 1 %.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Limits concurrent scans of `/proc`, so that they leave blocking threads free for writing task files.
static SCAN_PERMITS: Semaphore = Semaphore::const_new(2);

/// The processes of a run at one moment.
struct Snapshot {
    /// The ancestor that adopts the run's orphans: the guard, or the container's init process.
    reaper: Process,
    main: Option<Process>,
    pids: Vec<i32>,
    /// The CPU time since the start of the run, including that of processes that have exited.
    cpu_time: Duration,
    taken_at: Instant,
    limits: Limits,
}

impl Supervisor {
    /// Measures those of the requested tasks that have a process.
    pub(crate) async fn measure(&self, request: UsageRequest) -> Result<UsageReply, Failure> {
        let mut earlier = BTreeMap::new();
        if !request.pid_only {
            earlier = self.scan(&request.tasks, |_, snapshot| snapshot.ok()).await?;
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let pid_only = request.pid_only;
        let to_sample = move |task: &TaskId, snapshot: io::Result<Snapshot>| match snapshot {
            Ok(snapshot) if pid_only => UsageSample { pid: snapshot.main_pid(), ..UsageSample::default() },
            Ok(snapshot) => snapshot.usage_since(earlier.get(task).and_then(Option::as_ref)),
            Err(error) => UsageSample { error: Some(error.to_string()), ..UsageSample::default() },
        };
        let mut reply = self.scan(&request.tasks, to_sample).await?;
        for (task, sample) in reply.iter_mut().filter(|_| pid_only) {
            sample.containers = self.containers.borrow().get(task).cloned().unwrap_or_default();
        }
        Ok(reply)
    }

    /// Takes a snapshot of each of these tasks that has a run, and converts it on the same blocking thread.
    async fn scan<T: Send + 'static>(
        &self,
        tasks: &[TaskId],
        convert: impl Fn(&TaskId, io::Result<Snapshot>) -> T + Send + 'static,
    ) -> Result<BTreeMap<TaskId, T>, Failure> {
        // Only the ids of this worker's own tasks become paths.
        let mut known: Vec<TaskId> = self.statuses.borrow().iter().map(|status| status.task.clone()).collect();
        known.retain(|task| tasks.contains(task));
        let guards: Vec<GuardHandle> = known.iter().map(|task| self.context.guard(task)).collect();
        let permit = SCAN_PERMITS.acquire().await;
        let results = blocking(move || {
            // The thread holds the permit, because it keeps running if the request is cancelled.
            let _permit = permit;
            // The runs are read first, so that the tree has the processes of each.
            let runs: Vec<_> = guards.iter().map(|guard| LiveRun::read(&guard.dir)).collect();
            let mut tree = ProcessTree::read();
            let mut results = BTreeMap::new();
            for (task, run) in known.into_iter().zip(runs) {
                if let Some(run) = run.transpose() {
                    let result = convert(&task, run.and_then(|run| Snapshot::take(run, &mut tree)));
                    results.insert(task, result);
                }
            }
            Ok(results)
        });
        results.await.map_err(|error| Failure::new(Code::Internal, format!("cannot measure the tasks: {error}")))
    }
}

impl Snapshot {
    fn take(LiveRun { plan, guard, task }: LiveRun, tree: &mut ProcessTree) -> io::Result<Self> {
        if let Some(container) = plan.container {
            let init = oldest(pids_with_env(&format!("{RUN_ID_VAR}={}", plan.id)))
                .ok_or_else(|| io::Error::other("the container has no process that the worker can see"))?;
            let main = oldest(tree.children(init.pid()));
            return Ok(Self::of_descendants(init, main, container.limits, tree));
        }
        if let Some(project) = plan.project {
            let inits = project.init_pids()?;
            let mut snapshot = Self::of_descendants(guard, None, plan.limits, tree);
            for init in inits {
                let children = tree.take_descendants(init, None).into_iter().map(|(pid, _)| pid);
                snapshot.pids.extend(std::iter::once(init).chain(children));
            }
            snapshot.cpu_time = counters::cpu_time(snapshot.reaper.pid(), &snapshot.pids);
            return Ok(snapshot);
        }
        let main = task.is_alive().then_some(task);
        let mut snapshot = Self::of_descendants(guard, main, plan.limits, tree);
        // Unlike `/proc`, a cgroup also counts exited children whose parent ignores SIGCHLD.
        if let Some(cpu_time) = plan.cgroup.cpu_time() {
            snapshot.cpu_time = cpu_time;
        }
        Ok(snapshot)
    }

    fn of_descendants(reaper: Process, main: Option<Process>, limits: Limits, tree: &mut ProcessTree) -> Self {
        let cleaner = tree.children(reaper.pid()).find(|pid| is_cleaner(*pid));
        let pids: Vec<i32> = tree.take_descendants(reaper.pid(), cleaner).into_iter().map(|(pid, _)| pid).collect();
        let cpu_time = counters::cpu_time(reaper.pid(), &pids);
        Self { reaper, main, pids, cpu_time, taken_at: Instant::now(), limits }
    }

    fn main_pid(&self) -> Option<u32> {
        self.main.as_ref().map(|main| main.pid().cast_unsigned())
    }

    /// Reads the memory usage, and computes the CPU usage if `earlier` is of the same run. Blocks.
    fn usage_since(self, earlier: Option<&Self>) -> UsageSample {
        let cpu = earlier.filter(|earlier| earlier.reaper == self.reaper).map(|earlier| {
            let used = self.cpu_time.saturating_sub(earlier.cpu_time);
            (used.div_duration_f64(self.taken_at - earlier.taken_at) * 1000.0).round() as u32
        });
        UsageSample {
            pid: self.main_pid(),
            processes: u32::try_from(self.pids.len()).ok(),
            cpu,
            memory: counters::memory_bytes(&self.pids),
            limits: self.limits,
            ..UsageSample::default()
        }
    }
}
