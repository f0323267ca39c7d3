//! Starts rollouts: for an upgrade, an update, a rollback, or a newer secrets pin.
//!
//! A change is based on the target of the running rollout, if there is one. After a failed rollout, it is based on the
//! instance's current specification instead.

use super::{Rollout, RolloutState, WaveResult};
use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Target, UpgradeOptions, WhenLost};
use crate::flows::record::{App, Instance};
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// A change to an instance's specification. Unset fields are left unchanged.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Update {
    pub instance: String,
    /// If set, the update is rejected unless this equals [`Instance::spec_revision`].
    pub expected: Option<u64>,
    /// The app's version.
    pub version: Option<u32>,
    /// Arguments to set.
    pub args: BTreeMap<String, Value>,
    /// Arguments to reset to their defaults.
    pub unset_args: Vec<String>,
    /// The value of `--on`, in text form.
    pub on: Option<String>,
    /// The selector of eligible workers.
    pub selector: Option<String>,
    /// What happens to a task whose worker is lost.
    pub when_lost: Option<WhenLost>,
    /// See [`Instance::owner`].
    pub owner: Option<String>,
    pub options: UpgradeOptions,
}

impl Instance {
    /// The specification on which the next change is based.
    pub(in crate::flows) fn base(&self) -> Specification {
        self.specification(self.rolling().map_or(self.spec(), Rollout::spec)).into_owned()
    }

    /// The number of the specification that a rollback returns to.
    fn way_back(&self) -> Option<u32> {
        let target = |last: &Rollout| if last.goes_back { last.spec() } else { self.spec() };
        self.unfinished().map(target).or(self.previous_spec())
    }

    /// Returns the number of the desired specification, storing it if necessary. The secrets pins are preserved, so a
    /// secret value that was rolled back does not return.
    fn number_for(&mut self, added_secrets: BTreeMap<String, u64>, wanted: Specification) -> u32 {
        if self.specs.is_empty() {
            return wanted.version;
        }
        let is_wanted = |number: &u32| self.specification(*number).is_like(&wanted);
        let mut next = match self.unfinished().filter(|last| is_wanted(&last.spec())) {
            // Retry the failed target even if only its secrets differ. Returning to the current specification instead
            // would look as if the new secrets had succeeded.
            Some(last) if last.state == RolloutState::Failed && last.spec() != self.spec() => {
                self.specification(last.spec()).into_owned()
            }
            Some(last) => return last.spec(),
            None if is_wanted(&self.spec()) => return self.spec(),
            None => wanted,
        };
        next.added_secrets.extend(added_secrets);
        self.add_spec(next)
    }
}

impl Flows {
    /// Resolves an upgrade target to an app version; `None` if there is no version to roll back to.
    pub fn version_for(&self, instance: &Instance, target: Target) -> Option<u32> {
        match target {
            Target::Version(version) => Some(version),
            Target::Newest => self.app(&instance.app).and_then(App::newest).map(|newest| newest.version),
            Target::Back => instance.way_back().map(|number| instance.specification(number).version),
        }
    }

    pub(crate) fn upgrade(&mut self, at: At, name: &str, target: Target, options: UpgradeOptions) -> Outcome {
        let mut instance = self.numbered(self.live_instance(name)?);
        let to = match target {
            Target::Back => instance.way_back(),
            _ => self.version_for(&instance, target).map(|version| {
                let added = self.added_secrets(&instance, version);
                instance.number_for(added, Specification { version, ..instance.base() })
            }),
        };
        let to = to.ok_or_else(|| {
            let why = format!("the instance '{name}' has no previous version; choose one with `longshore flow upgrade {name} --to VERSION`");
            Failure::new(Code::Conflict, why)
        })?;
        self.roll(at, instance, to, options, target == Target::Back)
    }

    pub(crate) fn update(&mut self, at: At, update: &Update) -> Outcome {
        let name = &update.instance;
        let mut instance = self.numbered(self.live_instance(name)?);
        if update.expected.is_some_and(|expected| expected != instance.spec_revision()) {
            let why = format!("the instance '{name}' was modified concurrently; try again");
            return Err(Failure::new(Code::Conflict, why));
        }
        let wanted = self.updated(&instance, update)?;
        let added = self.added_secrets(&instance, wanted.version);
        let to = instance.number_for(added, wanted);
        instance.owner = update.owner.clone().or(instance.owner);
        self.roll(at, instance, to, update.options, false)
    }

    /// Rolls out the current values of an instance's secrets. Only tasks whose values change are restarted.
    ///
    /// - A running rollout continues with the new pin in its target. It is restarted if the new value affects a task of
    ///   the current wave, which may be about to fail because of the old value.
    /// - A failed rollout is replaced by a rollout to the current specification with the new pin.
    /// - Otherwise, if no task's values change, the pin advances without a rollout.
    pub(crate) fn roll_secrets(&mut self, at: At, name: &str, options: UpgradeOptions) -> Outcome {
        let mut instance = self.numbered(self.live_instance(name)?);
        let wanted = Specification { secrets: self.stamp, added_secrets: BTreeMap::new(), ..instance.base() };
        let current = instance.spec();
        let is_affected = self
            .tasks_of_instance(name)
            .any(|task| task.is_wanted() && task.spec() == current && self.inputs_differ(&instance, task, &wanted));
        if instance.unfinished().is_none() && !is_affected {
            instance.specs.insert(current, wanted);
        } else {
            let corrected = instance.rolling().cloned().filter(|rollout| {
                self.tasks_of_instance(name)
                    .any(|task| rollout.is_in_wave(task) && self.inputs_differ(&instance, task, &wanted))
            });
            let to = instance.add_spec(wanted);
            if let Some(Rollout { options, goes_back, undoes, .. }) = corrected {
                let rollout = Rollout { goes_back, undoes, ..self.new_rollout(at, &instance, to, options) };
                return self.begin(at, instance, rollout);
            }
            let Some(rollout) = instance.rollout.as_mut().filter(|rollout| rollout.state == RolloutState::Running)
            else {
                let rollout = self.new_rollout(at, &instance, to, options);
                return self.begin(at, instance, rollout);
            };
            rollout.wave_spec = rollout.wave_spec.or(Some(rollout.spec()));
            rollout.spec = Some(to);
            self.drop_old_specs(&mut instance);
        }
        self.change_instance(name, |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Starts a rollout, unless the instance already has that specification or is being rolled out to it.
    fn roll(&mut self, at: At, mut instance: Instance, to: u32, options: UpgradeOptions, goes_back: bool) -> Outcome {
        if let Some(rollout) = &mut instance.rollout
            && rollout.state == RolloutState::Running
            && rollout.spec() == to
        {
            rollout.options = options;
        } else if instance.unfinished().is_some() || to != instance.spec() {
            self.check_target(&instance, to)?;
            let rollout = Rollout { goes_back, ..self.new_rollout(at, &instance, to, options) };
            return self.begin(at, instance, rollout);
        }
        self.change_instance(&instance.name.clone(), |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Returns to the current specification after a rollout has failed.
    pub(super) fn roll_back(&mut self, at: At, instance: Instance, failed: Rollout) -> Outcome {
        let options = UpgradeOptions { auto_rollback: false, ..failed.options };
        let rollout = self.new_rollout(at, &instance, instance.spec(), options);
        let undoes = Some(Box::new(Rollout { undoes: None, ..failed }));
        self.begin(at, instance, Rollout { goes_back: true, undoes, ..rollout })
    }

    fn new_rollout(&mut self, at: At, instance: &Instance, to: u32, options: UpgradeOptions) -> Rollout {
        let revision = self.next_stamp(at);
        Rollout {
            revision,
            first: instance.unfinished().map_or(revision, |last| last.first),
            goes_back: false,
            service: self.replaces_service(instance),
            to: instance.specification(to).version,
            options,
            state: RolloutState::Running,
            wave: 0,
            wave_revision: revision,
            good: 0,
            failures: 0,
            reason: None,
            spec: instance.spec.map(|_| to),
            wave_spec: None,
            limit: self.moves_tasks(instance, to).then_some(0),
            undoes: None,
        }
    }

    fn begin(&mut self, at: At, mut instance: Instance, rollout: Rollout) -> Outcome {
        self.note_rollback(&instance, rollout.to);
        let start =
            WaveResult { instance: instance.name.clone(), wave_revision: rollout.revision, ..WaveResult::default() };
        instance.rollout = Some(rollout);
        self.drop_old_specs(&mut instance);
        self.change_instance(&start.instance, |stored| *stored = instance);
        self.end_wave(at, &start)
    }
}
