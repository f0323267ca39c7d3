//! The instances by name.

use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::rollout::RolloutPlan;
use crate::flows::tasks::Task;
use imbl::OrdMap;
use longshore_wire::{Code, Failure};
use std::sync::Arc;

/// Includes the stopped instances that are retained.
#[derive(Debug, Clone, Default)]
pub struct Instances {
    pub(crate) by_name: OrdMap<String, Arc<Instance>>,
}

impl Instances {
    /// Inserts or replaces an instance.
    pub(crate) fn insert(&mut self, instance: Instance) {
        self.by_name.insert(instance.name.clone(), Arc::new(instance));
    }

    /// Iterates over all instances in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Instance> {
        self.by_name.values().map(Arc::as_ref)
    }

    pub fn get(&self, name: &str) -> Option<&Instance> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// Looks up an instance by name.
    ///
    /// # Errors
    /// [`Code::NotFound`] if it does not exist.
    pub fn find(&self, name: &str) -> Result<&Instance, Failure> {
        let missing =
            || Failure::new(Code::NotFound, format!("there is no instance '{name}'; see `longshore flow list`"));
        self.get(name).ok_or_else(missing)
    }

    /// Like [`Self::find`], but fails if the instance is stopped.
    pub(crate) fn find_active(&self, name: &str) -> Result<&Instance, Failure> {
        let instance = self.find(name)?;
        if instance.desired_state == DesiredInstanceState::Stopped {
            let message = format!("the instance '{name}' is stopped; start it again with `longshore flow start`");
            return Err(Failure::new(Code::Conflict, message));
        }
        Ok(instance)
    }

    /// Iterates over the instances that are not stopped.
    pub(crate) fn active(&self) -> impl Iterator<Item = &Instance> {
        self.iter().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped)
    }

    pub(crate) fn modify(&mut self, name: &str, change: impl FnOnce(&mut Instance)) {
        if let Some(instance) = self.by_name.get_mut(name) {
            change(Arc::make_mut(instance));
        }
    }

    pub(crate) fn check_name_is_free(&self, name: &str) -> Result<(), Failure> {
        if self.get(name).is_some_and(|existing| existing.desired_state != DesiredInstanceState::Stopped) {
            let message = format!("instance '{name}' already exists; stop it, or choose another name with `--name`");
            return Err(Failure::new(Code::Conflict, message));
        }
        Ok(())
    }

    pub(crate) fn get_of_app(&self, name: &str, app: &str) -> Option<&Instance> {
        self.get(name).filter(|instance| instance.app == app)
    }

    /// The stored specification of an assigned task.
    pub(crate) fn stored_spec(&self, task: &Task) -> Option<&Specification> {
        if !task.assigned {
            return None;
        }
        let instance = self.get(&task.instance)?;
        instance.specs.get(&task.spec())
    }

    /// Rejects deleting a topic that an instance consumes. If it were recreated with more partitions, some of them
    /// would have no task.
    pub(crate) fn check_no_consumer(&self, topic: &str) -> Result<(), Failure> {
        let mut active = self.iter().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped);
        let Some(instance) = active.find(|instance| instance.topic.as_deref() == Some(topic)) else { return Ok(()) };
        let name = &instance.name;
        let message = format!(
            "cannot delete the topic: the instance '{name}' consumes topic '{topic}'; run `longshore flow stop {name}` first"
        );
        Err(Failure::new(Code::Conflict, message))
    }

    /// Whether a plan's instance is as the plan has seen it.
    pub(crate) fn is_plan_current(&self, plan: &RolloutPlan) -> bool {
        self.get(&plan.instance).is_some_and(|it| it.revision.max(it.plan_revision) <= plan.based_on)
    }

    /// Continues the adoption of a stopped instance of the same name, because the stop did not reach workers that a
    /// restored snapshot does not know.
    pub(crate) fn inherit_adoption(&self, instance: &mut Instance) {
        let is_unleased = instance.on != Distribution::All && instance.when_lost == WhenLost::Wait;
        if is_unleased && let Some(stopped) = self.get(&instance.name) {
            instance.adopt_after = stopped.adopt_after;
            if stopped.per == instance.per {
                instance.adopted_groups.clone_from(&stopped.adopted_groups);
            }
        }
    }
}
