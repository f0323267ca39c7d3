//! Model workers, operators and leaders act in a random order, and commands are committed late, twice or never. No work may run
//! twice at any moment; and once all is quiet, all work runs, evenly spread.

use super::{EPOCH, cluster, commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{
    Command, ControlNode, Deadlines, InstanceSpec, RolloutState, State, Target, Update, UpgradeOptions, Wanted,
};
use longshore_wire::level::SHORT_LEASES;
use longshore_wire::task::{NodeState, TaskState, TaskStatus, WantedState};
use longshore_wire::{NodeId, RequestId};
use proptest::prelude::*;
use std::collections::BTreeSet;

const WORKERS: usize = 5;
const FLOWS: [(&str, &str); 3] = [("one", "one"), ("two", "2"), ("parts", "partitions:13")];

/// A task at a worker. It runs until its lease has ended, as late as the rules allow.
struct Process {
    status: TaskStatus,
    lease_ends: u64,
}

#[derive(Default)]
struct World {
    state: State,
    placer: Placer,
    deadlines: Deadlines,
    now: u64,
    workers: [Vec<Process>; WORKERS],
    cut_off: [bool; WORKERS],
    /// Commands that may be committed at any later time.
    late: Vec<Command>,
}

impl World {
    fn commit(&mut self, command: Command) {
        let _ = commit(&mut self.state, command);
    }

    fn propose(&mut self, command: Command, dice: usize) {
        self.late.push(command.clone());
        if dice % 7 != 1 {
            self.commit(command);
        }
    }

    fn act(&mut self, action: u8, dice: usize) {
        let (worker, (name, on)) = (dice % WORKERS, FLOWS[dice % 3]);
        let (instance, task) = (name.to_owned(), self.state.tasks().nth(dice % 8).map(|task| task.id.clone()));
        match action {
            0 => self.cut_off[worker] ^= true,
            1 => (self.placer, self.deadlines) = Default::default(),
            2 => self.commit(Command::RemoveNode { node: id(worker) }),
            3 => self.want(worker, WantedState::ALL[dice % 4 % 3]),
            4 => {
                let wanted = [Wanted::Running, Wanted::Running, Wanted::Paused, Wanted::Stopped][dice % 4];
                self.commit(Command::SetInstance { instance, wanted });
                self.commit(self.start(name, on, dice));
            }
            5 => self.commit(Command::Upgrade {
                instance,
                to: Target::Version([1, 2][dice % 2]),
                options: UpgradeOptions::default(),
            }),
            6 => task
                .map([Command::StopTask, Command::RestartTask][dice % 3 % 2])
                .into_iter()
                .for_each(|each| self.commit(each)),
            7..12 => self.late.iter().rev().nth(dice % 64).cloned().into_iter().for_each(|each| self.commit(each)),
            12..22 => self.lead(dice),
            22..28 => self.connect(worker),
            54 => self.update(name, ["", "rack=0 || rack=1", "rack!=0", "rack=3 || rack=4"][dice / 3 % 4], dice),
            55 => self.commit(Command::Upgrade { instance, to: Target::Back, options: UpgradeOptions::default() }),
            _ if self.cut_off[worker] => (),
            28..36 => self.obey(worker, dice),
            36..44 => self.report(worker, dice),
            _ => self.lease(worker),
        }
    }

    /// An instance that starts again gets another lease than the tasks that it waits for.
    fn start(&self, name: &str, on: &str, dice: usize) -> Command {
        let Command::StartInstance(spec) = start(name, on, "") else { unreachable!() };
        let millis = [None, Some(6000_u64), Some(5000), Some(18_000), None][dice % 5];
        let lease = millis.filter(|_| self.state.level() >= SHORT_LEASES).map(|millis| millis.try_into().unwrap());
        Command::StartInstance(InstanceSpec { lease, ..spec })
    }

    /// The instance `two` has one task or two. A short deadline makes some rollouts fail.
    fn update(&mut self, instance: &str, selector: &str, dice: usize) {
        let (deadline_ms, auto_rollback) = ([120_000, 8_000][dice / 12 % 2], dice / 24 % 2 == 1);
        self.commit(Command::Update(Box::new(Update {
            instance: instance.to_owned(),
            on: (instance == "two").then(|| ["2", "1"][dice / 48 % 2].to_owned()),
            selector: Some(selector.to_owned()),
            options: UpgradeOptions { deadline_ms, auto_rollback, ..UpgradeOptions::default() },
            ..Update::default()
        })));
    }

    fn want(&mut self, worker: usize, wanted: WantedState) {
        self.commit(Command::SetWanted { nodes: vec![id(worker)], wanted, grace_ms: None });
    }

    fn lead(&mut self, dice: usize) {
        self.now += 4_000;
        let plan = self.placer.plan(&self.state);
        assert_eq!(plan, Placer::default().plan(&self.state), "looking only at changes gives the same plan");
        for command in plan.into_iter().chain(self.deadlines.due(&self.state, self.now)) {
            self.propose(command, dice);
        }
    }

    fn register(&mut self, worker: usize) {
        self.commit(register(worker));
        self.commit(Command::SetWorkerLevel { node: id(worker), boot: RequestId::default(), level: SHORT_LEASES });
    }

    fn raise_level(&mut self) {
        let (node, boot, level) = (NodeId::from_u128(1), RequestId::default(), SHORT_LEASES);
        let control = ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "1".into(), level };
        self.commit(Command::RegisterControl(control));
        commit(&mut self.state, Command::SetLevel { level }).unwrap();
        (0..WORKERS).for_each(|worker| self.commit(Command::SetWorkerLevel { node: id(worker), boot, level }));
    }

    fn connect(&mut self, worker: usize) {
        let state = match self.state.node(id(worker)).map(|node| node.wanted) {
            _ if self.cut_off[worker] => NodeState::NotConnected,
            None => return self.register(worker),
            Some(WantedState::Ready) => NodeState::Ready,
            Some(WantedState::Standby) => NodeState::Standby,
            Some(WantedState::Drained) => NodeState::Stopping,
        };
        self.commit(connected(worker, state));
    }

    /// A slow worker has heard of a change, but has not ended its tasks or let go of partitions yet.
    fn obey(&mut self, worker: usize, dice: usize) {
        let is_slow = dice % 2 == 1;
        let mut old = std::mem::take(&mut self.workers[worker]);
        for spec in self.state.tasks_of(id(worker)).filter_map(|task| self.state.task_spec(task)) {
            let before = old.extract_if(.., |process| process.status.task == spec.task).next();
            let before = before.filter(|process| process.status.revision == spec.revision);
            let kept = before.iter().filter(|_| is_slow).flat_map(|process| &process.status.partitions);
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
                partitions: BTreeSet::from_iter(spec.partitions.keys().chain(kept).copied()).into_iter().collect(),
            };
            self.workers[worker].push(Process { status, lease_ends: before.map_or(0, |process| process.lease_ends) });
        }
        self.workers[worker].extend(old.into_iter().filter(|_| is_slow));
    }

    fn statuses(&self, worker: usize) -> Vec<TaskStatus> {
        self.workers[worker].iter().map(|process| process.status.clone()).collect()
    }

    fn report(&mut self, worker: usize, dice: usize) {
        let (node, tasks) = (id(worker), self.statuses(worker));
        let ended = self.state.ended_tasks(node, &tasks);
        let Some(changes) = self.state.report_command(node, EPOCH, &tasks, ended.clone()) else { return };
        let [mut by_changes, mut by_all] = [self.state.clone(), self.state.clone()];
        let _ = commit(&mut by_changes, changes.clone());
        let _ = commit(&mut by_all, Command::ReportTasks { node, epoch: EPOCH, tasks, ended });
        assert!(by_changes.tasks().eq(by_all.tasks()), "committing only the changes gives the same tasks");
        self.propose(changes, dice);
    }

    fn lease(&mut self, worker: usize) {
        let covered = self.state.covered(id(worker), &self.statuses(worker));
        for process in &mut self.workers[worker] {
            let own = (&process.status.task, process.status.revision);
            if let Some((.., length)) = covered.iter().find(|(task, revision, _)| (task, *revision) == own) {
                process.lease_ends = self.now + length.kill_ms();
            }
        }
    }

    /// The partitions of each running task of an instance.
    fn running(&self, instance: &str) -> Vec<Vec<u32>> {
        let runs =
            |process: &&Process| process.lease_ends > self.now && process.status.task.as_str().starts_with(instance);
        self.workers.iter().flatten().filter(runs).map(|process| process.status.partitions.clone()).collect()
    }

    fn check(&self) {
        assert!(self.running("one").len() <= 1 && self.running("two").len() <= 2, "too many tasks run");
        let held = self.running("parts").concat();
        assert_eq!(held.len(), BTreeSet::from_iter(&held).len(), "a partition is held twice: {held:?}");
    }

    /// Everything works, and operators take back what they have stopped.
    fn quiet_round(&mut self) {
        self.cut_off = Default::default();
        for (name, _) in FLOWS {
            self.commit(Command::SetInstance { instance: name.to_owned(), wanted: Wanted::Running });
        }
        for task in self.state.clone().tasks().filter(|task| task.is_done()) {
            self.commit(Command::RestartTask(task.id.clone()));
        }
        self.lead(0);
        for worker in 0..WORKERS {
            self.want(worker, WantedState::Ready);
            self.connect(worker);
            self.obey(worker, 0);
            self.report(worker, 0);
            self.lease(worker);
            self.check();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn no_work_is_ever_held_by_two(schedule in prop::collection::vec((0..54_u8, 0..6720_usize), 600)) {
        let mut world = World { state: cluster(WORKERS), ..World::default() };
        // Below that level, all leases have the default length, and reports are committed whole.
        if schedule[0].1 % 4 > 0 {
            world.raise_level();
        }
        for ((name, on), (_, dice)) in FLOWS.iter().zip(&schedule[1..]) {
            world.commit(world.start(name, on, *dice));
        }
        for (action, dice) in schedule {
            world.act(action, dice);
            world.check();
        }
        (0..12).for_each(|_| world.quiet_round());
        let mut shares: Vec<usize> = world.running("parts").iter().map(Vec::len).collect();
        shares.sort_unstable();
        assert_eq!((world.running("one").len(), world.running("two").len(), shares), (1, 2, vec![2, 2, 3, 3, 3]));
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    })]

    #[test]
    fn updates_and_rollbacks_run_no_work_twice(schedule in prop::collection::vec((0..56_u8, 0..6720_usize), 600)) {
        let mut world = World { state: cluster(WORKERS), ..World::default() };
        world.raise_level();
        FLOWS.iter().for_each(|(name, on)| world.commit(start(name, on, "")));
        for (action, dice) in schedule {
            world.act(action, dice);
            world.check();
        }
        for _ in 0..60 {
            world.quiet_round();
            FLOWS.iter().for_each(|(name, _)| world.update(name, "rack=3 || rack=4", 0));
        }
        for instance in world.state.instances() {
            prop_assert!(instance.rollout.as_ref().is_none_or(|last| last.state == RolloutState::Complete), "{instance:?}");
        }
        prop_assert!(world.workers[..3].iter().all(Vec::is_empty), "a task is left outside the selector");
        let mut shares: Vec<usize> = world.running("parts").iter().map(Vec::len).collect();
        shares.sort_unstable();
        assert_eq!((world.running("one").len(), world.running("two").len(), shares), (1, 2, vec![6, 7]));
    }
}
