//! Ends a wave, and chooses and begins the next one.

use super::moves::Places;
use super::{Rollout, RolloutState, WaveResult};
use crate::flows::Flows;
use crate::flows::options::On;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure, NodeId};
use std::collections::BTreeSet;

/// What a wave does, by worker.
#[derive(Debug, Default)]
struct Wave {
    /// Their tasks get the target, and keep their processes.
    unchanged: Vec<NodeId>,
    replaced: Vec<NodeId>,
    /// For exclusive tasks only their number counts: the placer chooses.
    added: Vec<NodeId>,
    ended: Vec<NodeId>,
}

impl Wave {
    const fn len(&self) -> usize {
        self.replaced.len() + self.added.len() + self.ended.len()
    }
}

impl Flows {
    pub(crate) fn end_wave(&mut self, at: At, result: &WaveResult) -> Outcome {
        let name = &result.instance;
        let mut instance = self.find_instance(name)?.clone();
        let Some(mut rollout) = instance.rolling().filter(|each| each.wave_revision == result.wave_revision).cloned()
        else {
            return Err(Failure::new(Code::Conflict, format!("this wave of '{name}' has ended already")));
        };
        rollout.good += result.good;
        rollout.failures += result.failures;
        rollout.reason = result.reason.clone().or(rollout.reason);
        (rollout.wave_revision, rollout.wave_spec) = (self.next_stamp(at), None);
        let wave = self.next_wave(&instance, &rollout);
        let all_failed = wave.len() == 0 && rollout.good == 0 && rollout.failures > 0;
        if rollout.failures > rollout.options.max_failures || all_failed {
            rollout.state = RolloutState::Failed;
        } else if self.upgrade_waits(&instance, &rollout).is_none() {
            self.begin_wave(&instance, &mut rollout, wave);
        }
        self.note_result(&instance, &rollout);
        let (from, to) = (instance.spec(), rollout.spec());
        if rollout.state == RolloutState::Complete && to != from {
            if self.work_differs(&instance, &instance.specification(from), &instance.specification(to)) {
                (instance.completed, instance.completed_partitions) = Default::default();
            }
            (instance.previous, instance.previous_spec) = (Some(instance.version), instance.spec);
            instance.set_spec(to);
        }
        instance.rollout = Some(rollout.clone());
        if rollout.state == RolloutState::Failed && rollout.options.auto_rollback && to != from {
            return self.roll_back(at, instance, rollout);
        }
        self.change_instance(name, |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// An empty wave completes the rollout.
    fn begin_wave(&mut self, instance: &Instance, rollout: &mut Rollout, wave: Wave) {
        let (name, to, revision) = (&instance.name, rollout.spec(), rollout.wave_revision);
        match wave.len() {
            0 => rollout.state = RolloutState::Complete,
            _ => rollout.wave += 1,
        }
        if let Some(limit) = &mut rollout.limit {
            *limit = self.assigned(instance).count() + wave.added.len();
        }
        for node in wave.unchanged.iter().chain(&wave.replaced) {
            self.change_task(name, *node, |task| task.set_spec(instance, to));
        }
        wave.replaced.into_iter().for_each(|node| self.change_task(name, node, |task| task.replace(revision)));
        wave.ended.into_iter().for_each(|node| self.change_task(name, node, |task| task.assigned = false));
        let target = instance.placing();
        let added = wave.added.iter().filter(|_| target.on == On::All).filter_map(|node| self.node(*node));
        for task in added.map(|node| Task::new(&target, node, revision)).collect::<Vec<_>>() {
            self.insert_task(task);
        }
    }

    /// Tasks that do not work anyway come first. Good tasks end last, when the target has been tried wherever it can be.
    fn next_wave(&self, instance: &Instance, rollout: &Rollout) -> Wave {
        let (to, mut wave) = (rollout.spec(), Wave::default());
        if let Some(places) = rollout.limit.and_then(|_| Places::of(self, instance, to)) {
            (wave.added, wave.ended) = (self.openings(instance, &places), self.leavers(instance, to, &places));
        }
        let may_complete = !(rollout.service && self.must_keep_running(instance, rollout));
        let works = |task: &Task| {
            task.state() == TaskState::Running
                || task.is_on_schedule()
                || (may_complete && task.state() == TaskState::Complete)
        };
        // An earlier rollout of the same inputs has failed here: that must not pass for a success now.
        let failed_before = |task: &Task| {
            let is_good = works(task) && task.current().is_some_and(|status| status.restarts == 0);
            (rollout.first..rollout.revision).contains(&task.revision) && !is_good
        };
        let (target, leaving) = (instance.specification(to), BTreeSet::from_iter(&wave.ended));
        let mut due = Vec::new();
        for (task, node) in self.placed(instance).filter(|(_, node)| !leaving.contains(&node.id)) {
            if failed_before(task) || (task.spec() != to && self.inputs_differ(instance, task, &target)) {
                due.extend((!node.is_away()).then_some((task, node)));
            } else if task.spec() != to {
                wave.unchanged.push(node.id);
            }
        }
        due.sort_by_key(|(task, node)| (works(task), task.spec() == instance.spec(), node.short_id));
        wave.replaced = due.into_iter().map(|(_, node)| node.id).collect();
        let mut left = rollout.options.batch.of(self.placed(instance).count() + wave.added.len());
        for part in [&mut wave.replaced, &mut wave.added, &mut wave.ended] {
            part.truncate(left);
            left -= part.len();
        }
        wave
    }
}
