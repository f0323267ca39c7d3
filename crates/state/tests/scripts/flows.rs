//! Script commands for instances, tasks, the placer and the leader's clock.

use super::{Line, Runner, task_state};
use longshore_state::{
    Assignment, Command, DesiredInstanceState, Move, RolloutOverrides, Update, UpgradeOptions, UpgradeTarget,
    WindowChange,
};
use longshore_wire::TaskId;
use longshore_wire::deployment::{Change, Deployment, DeploymentStatus, Download, Window};
use longshore_wire::kv::KvRequest;
use longshore_wire::schedule::{Schedule, TickClaim};
use longshore_wire::task::TaskStatus;
use longshore_wire::verdict::{Cause, Course, Verdict};
use longshore_wire::worker::Fence;

/// `update INSTANCE [version=N] [arg=NAME:VALUE] [unset=NAME] [on=…] [where=…] [expect=REVISION] [window=CRON]`
fn update(instance: String, line: &Line, options: UpgradeOptions) -> Command {
    let text = |name| Some(line.option(name).to_owned()).filter(|text| !text.is_empty());
    let arg = line.option("arg").split_once(':').map(|(name, value)| (name.to_owned(), value.into()));
    Command::Update(Box::new(Update {
        instance,
        expected: line.option("expect").parse().ok(),
        version: line.option("version").parse().ok(),
        args: arg.into_iter().collect(),
        unset_args: text("unset").into_iter().collect(),
        on: text("on"),
        selector: text("where"),
        options,
        overrides: overrides(line),
        window: text("window").map(|cron| WindowChange::Set(Window { cron, length_ms: 1000, time_zone: "UTC".into() })),
        ..Update::default()
    }))
}

/// Parses the `cron` option of `install`.
pub(super) fn schedule(line: &Line) -> Option<Schedule> {
    line.options.get("cron").map(|cron| Schedule {
        cron: cron.clone(),
        time_zone: "UTC".into(),
        timeout_ms: None,
        overdue_ms: None,
    })
}

/// Parses the script options that control what a rollout waits for: `canary=SELECTOR|N` picks the tasks that change
/// first, and `now=yes` ignores the maintenance window.
fn overrides(line: &Line) -> RolloutOverrides {
    RolloutOverrides {
        canary: line.options.get("canary").map(|text| text.parse().unwrap()),
        now: line.option("now") == "yes",
        freeze: line.options.get("freeze").cloned(),
        undoes_spec: false,
    }
}

/// Parses the deployment part of a status: `new` if the task has restarted for its revision, `kept` if it has not, or
/// the phase of a change that is pending while version 1 runs. `bytesN` is the progress of a download.
fn deployment_status(deployment: &Deployment, parts: &[&str]) -> Option<Box<DeploymentStatus>> {
    let kind = *parts.get(2)?;
    let bytes = parts.iter().find_map(|part| part.strip_prefix("bytes")?.parse().ok());
    let download = bytes.map(|bytes| Download { bytes, size: 8 << 20, bytes_per_second: 1024 });
    let change = serde_json::from_value(kind.into()).ok().map(|phase| Change { phase, download, ..Change::default() });
    if change.is_none() && !["new", "kept"].contains(&kind) {
        return None;
    }
    Some(Box::new(DeploymentStatus {
        version: if change.is_some() { 1 } else { deployment.spec.version },
        started_revision: if kind == "new" { deployment.spec.revision } else { deployment.restart_revision },
        change,
        verdict: parts.iter().find_map(|part| verdict(part)),
        ..DeploymentStatus::default()
    }))
}

/// Parses the part of a status that a worker of 0.6.0 adds.
fn verdict(part: &str) -> Option<Verdict> {
    Some(match part {
        "healthy" => Verdict::Healthy,
        "completed" => Verdict::Completed,
        "recovered" => Verdict::failed(Cause::Unhealthy, Course::Recovered, None),
        "crashing" => Verdict::failed(Cause::Crashed, Course::Retrying, None),
        "exited" => Verdict::failed(Cause::Exited, Course::Persistent, None),
        _ => return None,
    })
}

impl Runner {
    /// Parses a command for instances or tasks. Returns `None` if the line's first word is unknown.
    pub(super) fn flow_command(&mut self, line: &Line) -> Option<Command> {
        let instance = line.word(1).to_owned();
        let task = TaskId(line.word(1).to_owned());
        let revision = line.number("revision", self.state.flows().task(&task).map_or(0, |task| task.revision));
        let defaults = UpgradeOptions::default();
        let options = UpgradeOptions {
            batch: line.option("batch").parse().unwrap_or(defaults.batch),
            max_failures: line.option("failures").parse().unwrap_or(0),
            min_ready_ms: line.option("ready").parse().ok().map(|seconds: u64| seconds * 1000),
            auto_rollback: line.option("auto") == "rollback",
            ..defaults
        };
        Some(match line.word(0) {
            "stop" => Command::SetInstance { instance, desired: DesiredInstanceState::Stopped },
            "pause" => Command::SetInstance { instance, desired: DesiredInstanceState::Paused },
            "resume" => Command::SetInstance { instance, desired: DesiredInstanceState::Running },
            "upgrade" => Command::Upgrade {
                instance,
                to: line.option("to").parse().map_or(UpgradeTarget::Newest, UpgradeTarget::Version),
                options,
                overrides: overrides(line),
            },
            "rollback" => {
                Command::Upgrade { instance, to: UpgradeTarget::Previous, options, overrides: overrides(line) }
            }
            "promote" => Command::Promote { instance, force: line.option("force") == "yes" },
            "update" => update(instance, line, options),
            "worker-level" => Command::SetWorkerLevel {
                node: self.id(line.word(1)),
                boot: longshore_wire::RequestId::from_u128(1),
                level: line.word(2).parse().unwrap(),
            },
            "commit-plan" => self.saved_plan.take().unwrap(),
            "release" => Command::ReleaseInstance(instance),
            "run" => Command::RunNow { instance, node: None },
            // `claim TASK WORKER tick=MILLIS [token=N] [revision=N]`
            "claim" => Command::ClaimTick {
                node: self.id(line.word(2)),
                claim: TickClaim { task, revision, tick_ms: line.number("tick", 0), token: line.number("token", 1) },
            },
            "restart-task" => Command::RestartTask(task),
            "stop-task" => Command::StopTask(task),
            "start-error" => Command::SetStartError { task, revision, error: line.word(2).to_owned().into() },
            "assign" => self.assign(instance, line),
            // `write TASK [revision=N] [partition=P fence=N]`
            "write" => {
                let partition = line.option("partition").parse().ok().map(|number| (number, line.number("fence", 0)));
                let write = Box::new(Command::Kv(KvRequest::put("k", "v")));
                Command::Fenced { task, fence: Fence { revision, partition }, write }
            }
            _ => return None,
        })
    }

    /// Parses `assign INSTANCE add=W,… [revision=N]` into the command that adds a task of the instance on each listed
    /// worker.
    fn assign(&mut self, instance: String, line: &Line) -> Command {
        let current_revision = self.state.flows().instances().get(&instance).map_or(0, |instance| instance.revision);
        let moves = self.nodes(&line.list("add")).into_iter().map(|node| (node, Move::Add)).collect();
        Command::Assign(Assignment { instance, revision: line.number("revision", current_revision), moves })
    }

    /// Parses `TASK:STATE[@REVISION][:restarted][:old][:sinceMS][:PARTITION]`. With `old` the task has received no
    /// update, and with `PARTITION` it still holds that partition.
    pub(super) fn status(&self, word: &str) -> TaskStatus {
        let parts: Vec<&str> = word.split(':').collect();
        let task = TaskId(parts[0].to_owned());
        let record = self.state.flows().task(&task);
        let (state, revision) = parts[1].split_once('@').unwrap_or((parts[1], ""));
        let spec = if parts.contains(&"old") {
            None
        } else {
            record.and_then(|task| self.state.flows().deployments().spec(task))
        };
        TaskStatus {
            task,
            revision: revision.parse().unwrap_or(record.map_or(0, |task| task.revision)),
            update: spec.map_or(0, |spec| spec.update),
            state: task_state(state),
            restarts: parts.contains(&"restarted").into(),
            exit_code: None,
            since_ms: parts.iter().find_map(|part| part.strip_prefix("since")?.parse().ok()).unwrap_or(0),
            message: None,
            health: None,
            schedule: None,
            delivery: None,
            deployment: record.and_then(|task| deployment_status(&self.state.flows().deployments().of(task)?, &parts)),
            partitions: parts.iter().filter_map(|part| part.parse().ok()).collect(),
        }
    }

    /// Restores the state into a new Raft group.
    pub(super) fn recover(&mut self) {
        let new_node = self.id("c2");
        self.state.restore(self.index, None, new_node, 1);
    }

    /// Runs the placer once, and prints and commits its commands.
    pub(super) fn plan(&mut self) {
        let commands = self.placer.plan(&self.state);
        self.commit_all(commands);
    }

    /// Advances the leader's clock, and commits the commands that are due.
    pub(super) fn advance_clock(&mut self, seconds: u64) {
        self.deadlines.due_commands(&self.state, self.clock_ms);
        self.clock_ms += 1000 * seconds;
        let commands = self.deadlines.due_commands(&self.state, self.clock_ms);
        self.commit_all(commands);
    }

    fn commit_all(&mut self, commands: Vec<Command>) {
        if commands.is_empty() {
            self.print("nothing to do");
        }
        for command in commands {
            let show = |(node, change): &(_, Move)| match change {
                Move::Add => format!(" +{}", self.name(*node)),
                Move::Drop => format!(" -{}", self.name(*node)),
                Move::CatchUp => format!(" {}:catch-up", self.name(*node)),
                Move::AssignPartitions(partitions) => format!(" {}:assign{partitions:?}", self.name(*node)),
                Move::RevokePartitions(partitions) => format!(" {}:revoke{partitions:?}", self.name(*node)),
            };
            let text = match &command {
                Command::Assign(assignment) => {
                    format!("{}:{}", assignment.instance, assignment.moves.iter().map(show).collect::<String>())
                }
                Command::CloseWorkers(workers) => format!("close {}", self.name(workers[0])),
                Command::ReleaseWorkers(workers) => format!("release {}", self.name(workers[0].0)),
                Command::ReleaseLeases { workers, up_to } => {
                    format!("release {} up to {up_to}", self.name(workers[0].0))
                }
                Command::EndLeaseWait => "the old leases have expired".to_owned(),
                Command::Planned { .. } => "next steps".to_owned(),
                other => panic!("{other:?}"),
            };
            self.print(&text);
            self.commit(command, None);
        }
    }

    /// `grants WORKER STATUS…`: prints the lease grants for a worker that has reported these statuses.
    pub(super) fn show_grants(&mut self, line: &Line) {
        let reported: Vec<TaskStatus> = line.words[2..].iter().map(|word| self.status(word)).collect();
        let worker = self.id(line.word(1));
        let grants = self
            .state
            .flows()
            .leases()
            .grants(worker, &reported)
            .into_iter()
            .map(|(task, revision, _)| format!("{task}@{revision}"));
        self.print(&format!("lease [{}]", grants.collect::<Vec<_>>().join(" ")));
    }

    /// `specs INSTANCE`: prints the rollout, and each task's specification and arguments.
    pub(super) fn show_specs(&mut self, name: &str) {
        let state = self.state.clone();
        let instance = state.flows().instances().get(name).unwrap();
        if let Some(rollout) = &instance.rollout {
            let reason = rollout.undoes.as_deref().unwrap_or(rollout).reason.as_deref().unwrap_or("-");
            let from = instance.spec();
            let to = rollout.spec();
            self.print(&format!("{from} to {to}: {:?} in wave {}: {reason}", rollout.state, rollout.wave));
        }
        for task in state.flows().tasks().of_instance(name) {
            let args = state.flows().deployments().spec(task).map(|spec| serde_json::to_string(&spec.args).unwrap());
            let args = args.as_deref().unwrap_or("must end");
            self.print(&format!("{}@{} spec {} {args}", task.id, task.revision, task.spec()));
        }
    }

    /// `flow INSTANCE`: prints the rollout, why tasks are pending, and each task's state and partitions.
    pub(super) fn show_flow(&mut self, name: &str) {
        let state = self.state.clone();
        let instance = state.flows().instances().get(name).unwrap();
        if let Some(rollout) = &instance.rollout {
            let reason =
                state.flows().rollout_wait_reason(instance, rollout).or(rollout.reason.as_deref()).unwrap_or("-");
            self.print(&format!(
                "version {} to {}: {:?} in wave {}: {reason}",
                instance.version, rollout.to, rollout.state, rollout.wave
            ));
        }
        if let Some(unplaced) = state.unplaced(instance, 1000 * self.index) {
            self.print(&format!("{} pending: {}", unplaced.count, unplaced.reason));
        }
        for task in state.flows().tasks().of_instance(name) {
            let held: String = task.partitions.iter().map(|(number, fence)| format!(" {number}@{fence}")).collect();
            let staged = if task.is_staged() { " staged" } else { "" };
            self.print(&format!(
                "{}@{} version {} {}{held}{staged}",
                task.id,
                task.revision,
                task.version,
                task.state()
            ));
        }
    }
}
