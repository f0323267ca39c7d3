//! Simulated workers, operators and leaders act in random order, and commands are committed late, twice or never. No
//! work may ever run twice, and once the faults stop, all work must run and be evenly distributed.

use super::{EPOCH, cluster, commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{
    Command, Deadlines, DesiredInstanceState, InstanceSpec, RolloutState, State, Update, UpgradeOptions, UpgradeTarget,
};
use longshore_wire::task::{DesiredNodeState, NodeState, TaskState, TaskStatus};
use proptest::prelude::*;
use std::collections::BTreeSet;

const WORKER_COUNT: usize = 5;
/// The name and distribution of each simulated instance.
const FLOWS: [(&str, &str); 3] = [("one", "one"), ("two", "2"), ("parts", "partitions:13")];

/// A task's process on a worker. It runs until its lease expires, at the latest time that the rules allow.
struct Process {
    /// The status that the worker reports for this task.
    status: TaskStatus,
    /// The simulated time at which the lease expires and the process is killed, in milliseconds.
    lease_expiry_ms: u64,
}

/// A simulated cluster that runs random sequences of commands and faults, to check that exclusive tasks never run
/// twice.
#[derive(Default)]
struct Simulation {
    state: State,
    placer: Placer,
    /// The leader's timers, which produce commands when they are due.
    deadlines: Deadlines,
    now_ms: u64,
    /// The processes on each worker.
    workers: [Vec<Process>; WORKER_COUNT],
    /// Which workers are cut off from the network. Unrelated to a flow's partitions.
    partitioned: [bool; WORKER_COUNT],
    /// Commands that may be committed again at any later time.
    delayed: Vec<Command>,
}

impl Simulation {
    /// Commits a command immediately, ignoring a rejection.
    fn commit(&mut self, command: Command) {
        let _ = commit(&mut self.state, command);
    }

    /// Saves a command for a late commit, and also commits it now in six cases out of seven.
    fn propose(&mut self, command: Command, random: usize) {
        self.delayed.push(command.clone());
        if random % 7 != 1 {
            self.commit(command);
        }
    }

    /// Performs one step of a schedule. `action` selects what happens, and `random` its target and parameters.
    fn act(&mut self, action: u8, random: usize) {
        let worker = random % WORKER_COUNT;
        let (name, on) = FLOWS[random % 3];
        let instance = name.to_owned();
        let task = self.state.flows().tasks().iter().nth(random % 8).map(|task| task.id.clone());
        match action {
            0 => self.partitioned[worker] ^= true,
            1 => {
                self.placer = Placer::default();
                self.deadlines = Deadlines::default();
            }
            2 => self.commit(Command::RemoveNode { node: id(worker) }),
            3 => self.set_desired_state(worker, DesiredNodeState::ALL[random % 4 % 3]),
            4 => {
                let desired = [
                    DesiredInstanceState::Running,
                    DesiredInstanceState::Running,
                    DesiredInstanceState::Paused,
                    DesiredInstanceState::Stopped,
                ][random % 4];
                self.commit(Command::SetInstance { instance, desired });
                self.commit(Self::start(name, on, random));
            }
            5 => self.commit(Command::Upgrade {
                instance,
                to: UpgradeTarget::Version([1, 2][random % 2]),
                options: UpgradeOptions::default(),
                overrides: Default::default(),
            }),
            6 => {
                if let Some(task) = task {
                    self.commit([Command::StopTask, Command::RestartTask][random % 3 % 2](task));
                }
            }
            7..12 => {
                if let Some(command) = self.delayed.iter().rev().nth(random % 64).cloned() {
                    self.commit(command);
                }
            }
            12..22 => self.run_leader(random),
            22..28 => self.connect(worker),
            54 => self.update(name, ["", "rack=0 || rack=1", "rack!=0", "rack=3 || rack=4"][random / 3 % 4], random),
            55 => self.commit(Command::Upgrade {
                instance,
                to: UpgradeTarget::Previous,
                options: UpgradeOptions::default(),
                overrides: Default::default(),
            }),
            _ if self.partitioned[worker] => (),
            28..36 => self.reconcile_worker(worker, random),
            36..44 => self.report(worker, random),
            _ => self.renew_leases(worker),
        }
    }

    /// Picks a random lease length, so that a restarted instance can differ from the tasks that it waits for.
    fn start(name: &str, on: &str, random: usize) -> Command {
        let Command::StartInstance(spec) = start(name, on, "") else { unreachable!() };
        let millis = [None, Some(6000_u64), Some(5000), Some(18_000), None][random % 5];
        let lease = millis.map(|millis| millis.try_into().unwrap());
        Command::StartInstance(InstanceSpec { lease, ..spec })
    }

    /// Updates an instance's selector, and gives `two` one or two tasks. A short deadline makes some rollouts fail.
    fn update(&mut self, instance: &str, selector: &str, random: usize) {
        let deadline_ms = [120_000, 8_000][random / 12 % 2];
        let auto_rollback = random / 24 % 2 == 1;
        self.commit(Command::Update(Box::new(Update {
            instance: instance.to_owned(),
            on: (instance == "two").then(|| ["2", "1"][random / 48 % 2].to_owned()),
            selector: Some(selector.to_owned()),
            options: UpgradeOptions { deadline_ms, auto_rollback, ..UpgradeOptions::default() },
            ..Update::default()
        })));
    }

    fn set_desired_state(&mut self, worker: usize, desired: DesiredNodeState) {
        self.commit(Command::SetDesiredState { nodes: vec![id(worker)], desired, grace_ms: None });
    }

    /// Advances the clock by 4 s, and proposes the placer's plan and the commands that are due.
    fn run_leader(&mut self, random: usize) {
        self.now_ms += 4_000;
        let plan = self.placer.plan(&self.state);
        assert_eq!(plan, Placer::default().plan(&self.state), "the incremental plan must equal the full plan");
        for command in plan.into_iter().chain(self.deadlines.due_commands(&self.state, self.now_ms)) {
            self.propose(command, random);
        }
    }

    /// Commits the state in which the owner would see the worker, or registers the worker again if it was removed.
    fn connect(&mut self, worker: usize) {
        let state = match self.state.nodes().node(id(worker)).map(|node| node.desired_state) {
            _ if self.partitioned[worker] => NodeState::NotConnected,
            None => return self.commit(register(worker)),
            Some(DesiredNodeState::Ready) => NodeState::Ready,
            Some(DesiredNodeState::Standby) => NodeState::Standby,
            Some(DesiredNodeState::Drained) => NodeState::Stopping,
        };
        self.commit(connected(worker, state));
    }

    /// Applies the desired tasks on a worker. A slow worker acknowledges the change, but has not yet stopped its old
    /// tasks or released their partitions.
    fn reconcile_worker(&mut self, worker: usize, random: usize) {
        let is_slow = random % 2 == 1;
        let mut old = std::mem::take(&mut self.workers[worker]);
        for spec in self
            .state
            .flows()
            .tasks()
            .desired_on(id(worker))
            .filter_map(|task| self.state.flows().deployments().spec(task))
        {
            let before = old.extract_if(.., |process| process.status.task == spec.task).next();
            let before = before.filter(|process| process.status.revision == spec.revision);
            let unreleased = match &before {
                Some(process) if is_slow => process.status.partitions.as_slice(),
                _ => &[],
            };
            let status = TaskStatus {
                task: spec.task,
                revision: spec.revision,
                update: spec.update,
                state: TaskState::Running,
                restarts: 0,
                exit_code: None,
                since_ms: 0,
                message: None,
                health: None,
                schedule: None,
                deployment: None,
                delivery: None,
                partitions: BTreeSet::from_iter(spec.partitions.keys().chain(unreleased).copied())
                    .into_iter()
                    .collect(),
            };
            self.workers[worker]
                .push(Process { status, lease_expiry_ms: before.map_or(0, |process| process.lease_expiry_ms) });
        }
        if is_slow {
            self.workers[worker].extend(old);
        }
    }

    /// The status of each task process on this worker.
    fn statuses(&self, worker: usize) -> Vec<TaskStatus> {
        self.workers[worker].iter().map(|process| process.status.clone()).collect()
    }

    /// Proposes the worker's delta report, after checking that it has the same effect as a full one.
    fn report(&mut self, worker: usize, random: usize) {
        let node = id(worker);
        let tasks = self.statuses(worker);
        let ended = self.state.flows().tasks().ended_on(node, &tasks);
        let Some(changes) = self.state.report_command(node, EPOCH, &tasks, ended.clone()) else { return };
        let mut by_changes = self.state.clone();
        let mut by_all = self.state.clone();
        let _ = commit(&mut by_changes, changes.clone());
        let _ = commit(&mut by_all, Command::ReportTasks { node, epoch: EPOCH, tasks, ended });
        assert!(
            by_changes.flows().tasks().iter().eq(by_all.flows().tasks().iter()),
            "a delta report must have the same effect as a full one"
        );
        self.propose(changes, random);
    }

    /// Extends the lease of each of the worker's processes that the cluster grants one.
    fn renew_leases(&mut self, worker: usize) {
        let grants = self.state.flows().leases().grants(id(worker), &self.statuses(worker));
        for process in &mut self.workers[worker] {
            let own = (&process.status.task, process.status.revision);
            if let Some((.., length)) = grants.iter().find(|(task, revision, _)| (task, *revision) == own) {
                process.lease_expiry_ms = self.now_ms + length.kill_ms();
            }
        }
    }

    /// The partitions of each running task of an instance.
    fn running(&self, instance: &str) -> Vec<Vec<u32>> {
        let is_running = |process: &&Process| {
            process.lease_expiry_ms > self.now_ms && process.status.task.as_str().starts_with(instance)
        };
        self.workers.iter().flatten().filter(is_running).map(|process| process.status.partitions.clone()).collect()
    }

    /// Asserts that no instance runs too many tasks, and that no partition is held twice.
    fn check(&self) {
        assert!(self.running("one").len() <= 1 && self.running("two").len() <= 2, "too many tasks are running");
        let held = self.running("parts").concat();
        assert_eq!(held.len(), BTreeSet::from_iter(&held).len(), "a partition is held twice: {held:?}");
    }

    /// One round without faults, in which operators resume everything that they stopped.
    fn healthy_round(&mut self) {
        self.partitioned = Default::default();
        for (name, _) in FLOWS {
            self.commit(Command::SetInstance { instance: name.to_owned(), desired: DesiredInstanceState::Running });
        }
        for task in self.state.clone().flows().tasks().iter().filter(|task| task.is_done()) {
            self.commit(Command::RestartTask(task.id.clone()));
        }
        self.run_leader(0);
        for worker in 0..WORKER_COUNT {
            self.set_desired_state(worker, DesiredNodeState::Ready);
            self.connect(worker);
            self.reconcile_worker(worker, 0);
            self.report(worker, 0);
            self.renew_leases(worker);
            self.check();
        }
    }
}

/// Returns the number of random schedules to try: an eighth of `full_count`, unless `LONGSHORE_FULL` is set.
fn case_count(full_count: u32) -> u32 {
    if std::env::var_os("LONGSHORE_FULL").is_some() { full_count } else { full_count / 8 }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: case_count(256),
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    })]

    #[test]
    fn exclusive_work_never_runs_twice(schedule in prop::collection::vec((0..54_u8, 0..6720_usize), 600)) {
        let mut sim = Simulation { state: cluster(WORKER_COUNT), ..Simulation::default() };
        for ((name, on), (_, random)) in FLOWS.iter().zip(&schedule[1..]) {
            sim.commit(Simulation::start(name, on, *random));
        }
        for (action, random) in schedule {
            sim.act(action, random);
            sim.check();
        }
        for _ in 0..12 {
            sim.healthy_round();
        }
        let mut shares: Vec<usize> = sim.running("parts").iter().map(Vec::len).collect();
        shares.sort_unstable();
        assert_eq!((sim.running("one").len(), sim.running("two").len(), shares), (1, 2, vec![2, 2, 3, 3, 3]));
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: case_count(64),
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    })]

    #[test]
    fn updates_and_rollbacks_never_run_work_twice(schedule in prop::collection::vec((0..56_u8, 0..6720_usize), 600)) {
        let mut sim = Simulation { state: cluster(WORKER_COUNT), ..Simulation::default() };
        for (name, on) in FLOWS {
            sim.commit(start(name, on, ""));
        }
        for (action, random) in schedule {
            sim.act(action, random);
            sim.check();
        }
        for _ in 0..60 {
            sim.healthy_round();
            for (name, _) in FLOWS {
                sim.update(name, "rack=3 || rack=4", 0);
            }
        }
        for instance in sim.state.flows().instances().iter() {
            prop_assert!(instance.rollout.as_ref().is_none_or(|last| last.state == RolloutState::Complete), "{instance:?}");
        }
        prop_assert!(sim.workers[..3].iter().all(Vec::is_empty), "a task is left outside the selector");
        let mut shares: Vec<usize> = sim.running("parts").iter().map(Vec::len).collect();
        shares.sort_unstable();
        assert_eq!((sim.running("one").len(), sim.running("two").len(), shares), (1, 2, vec![6, 7]));
    }
}
