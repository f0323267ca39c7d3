//! The rights of tasks on topics and keys (docs/internals/decisions/0047-rights-and-shares.md).
//!
//! **Invariant:** a task has a right only if its instance's current specification grants it, or the one on which it
//! is frozen. Its own version must grant it too, but its worker reports that version, and may lie.

use crate::flows::Flows;
use crate::flows::record::{App, Instance};
use crate::flows::tables::{Apps, Instances};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::app::Flow;
use longshore_wire::level::GATE;
use longshore_wire::rights::{KeyScope, TopicRight};
use longshore_wire::service::{Reach, Upstream};
use longshore_wire::topic::undeclared_topic_message;
use longshore_wire::{Code, Failure, TaskId};

/// Answers what tasks may do with topics, keys and services.
#[derive(Clone, Copy)]
pub struct Rights<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    instances: &'a Instances,
}

impl<'a> Rights<'a> {
    /// Checks that a task has a right on a topic.
    ///
    /// # Errors
    /// [`Code::Forbidden`], with the missing right.
    pub fn check_topic_right(self, task: &Task, topic: &str, right: TopicRight) -> Result<(), Failure> {
        if !self.declares_topic(task, topic) {
            return Err(Failure::new(Code::Forbidden, undeclared_topic_message(topic, task.version, right)));
        }
        if !self.own_flows(task).any(|flow| flow.can(topic, right)) {
            return Err(right.missing(topic, &format!("version {} of the flow", task.version)));
        }
        if !self.is_granted_now(task, &|flow| flow.can(topic, right)) {
            return Err(right.missing(topic, &format!("the current specification of instance '{}'", task.instance)));
        }
        Ok(())
    }

    /// Whether a version that the task may be running lists the topic.
    pub fn declares_topic(self, task: &Task, topic: &str) -> bool {
        self.own_flows(task).any(|flow| flow.topics.contains(topic))
    }

    /// Whether a task has the topic as a plain entry, without a list of rights.
    pub fn has_plain_topic(self, task: &Task, topic: &str) -> bool {
        self.is_granted(task, &|flow| is_plain_topic(flow, topic))
    }

    /// Whether a task's instance confines its keys, or lists its rights on any topic.
    pub(crate) fn has_narrow_rights(self, task: &Task) -> bool {
        !self.is_granted_now(task, &|flow| flow.settings.keys == KeyScope::App && flow.settings.topic_rights.is_empty())
    }

    /// Which of its app's keys a task may use.
    pub fn key_scope(self, task: &Task) -> KeyScope {
        if self.is_granted(task, &|flow| flow.settings.keys == KeyScope::App) { KeyScope::App } else { KeyScope::Site }
    }

    /// Whether a task may still reach a service outside its site.
    pub(crate) fn has_cluster_reach(self, task: &Task, service: &str) -> bool {
        let reaches = |used: &Upstream| used.service == service && used.reach == Reach::Cluster;
        self.is_granted_now(task, &|flow| flow.settings.uses.values().any(reaches))
    }

    /// Whether an instance's current specification has a flow that `grants` accepts. Without the instance, any flow of
    /// the app's newest version counts. Returns `None` if the app is gone too.
    pub(crate) fn instance_grants(
        self,
        instance: Option<&str>,
        app: &str,
        grants: &dyn Fn(&Flow) -> bool,
    ) -> Option<bool> {
        match instance.and_then(|name| self.instances.get_of_app(name, app)) {
            Some(instance) => Some(self.current_flows(instance).any(grants)),
            None => Some(self.apps.get(app)?.newest()?.manifest.flows.values().any(grants)),
        }
    }

    /// Whether a task's instance has a flow that `grants` accepts.
    pub(crate) fn task_instance_grants(self, task: &Task, grants: &dyn Fn(&Flow) -> bool) -> bool {
        self.instances
            .get_of_app(&task.instance, &task.app)
            .is_some_and(|instance| self.flows_for(instance, task).any(grants))
    }

    /// The topics to which a task's instance lets it append.
    pub(crate) fn appendable_topics(self, task: &'a Task) -> impl Iterator<Item = &'a str> {
        let flows = self
            .instances
            .get_of_app(&task.instance, &task.app)
            .into_iter()
            .flat_map(move |it| self.flows_for(it, task));
        flows
            .flat_map(|flow| flow.topics.iter().map(String::as_str).filter(|topic| flow.can(topic, TopicRight::Append)))
    }

    /// The version on which a task is frozen. After its freeze it keeps that until it has caught up.
    pub(crate) fn frozen_version(self, instance: &Instance, task: &Task) -> Option<u32> {
        let node = self.nodes.node(task.node).filter(|_| self.nodes.level() >= GATE)?;
        let was_frozen = instance.specification(instance.spec()).outside_plan.contains(&node.short_id);
        // A worker may report any version, so only one that the cluster has given to this task counts.
        let version = task.versions().find(|version| *version == task.running_version())?;
        (was_frozen || instance.freeze().matches(node)).then_some(version)
    }

    fn is_granted(self, task: &Task, grants: &dyn Fn(&Flow) -> bool) -> bool {
        self.own_flows(task).any(grants) && self.is_granted_now(task, grants)
    }

    fn is_granted_now(self, task: &Task, grants: &dyn Fn(&Flow) -> bool) -> bool {
        match self.instances.get_of_app(&task.instance, &task.app) {
            Some(instance) => self.flows_for(instance, task).any(grants),
            // The task is stopping, and another app has taken its instance's name. It may be of any flow.
            None => self
                .apps
                .get(&task.app)
                .and_then(App::newest)
                .is_some_and(|app| app.manifest.flows.values().all(grants)),
        }
    }

    /// The instance's flow in its current specification, and in the target of an unfinished rollout.
    fn current_flows(self, instance: &'a Instance) -> impl Iterator<Item = &'a Flow> {
        let target = instance.unfinished_rollout().map(|rollout| instance.specification(rollout.spec()).version);
        [instance.version]
            .into_iter()
            .chain(target)
            .filter_map(move |version| Some(self.apps.flow_of(instance, version)?.1))
    }

    /// The flows that are current for one task.
    fn flows_for(self, instance: &'a Instance, task: &'a Task) -> impl Iterator<Item = &'a Flow> {
        let frozen =
            std::iter::once_with(move || Some(self.apps.flow_of(instance, self.frozen_version(instance, task)?)?.1));
        self.current_flows(instance).chain(frozen.flatten())
    }

    /// The flows that a task's process may be running.
    fn own_flows(self, task: &'a Task) -> impl Iterator<Item = &'a Flow> {
        // A process that is being replaced must be able to finish its work. Its version is not recorded, and neither is
        // its flow once the instance's name has been reused. So until it exits, any of the app's declarations counts.
        // A deployment does record the versions that its worker may run.
        let has_known_versions = task.deployment.is_some() && task.deployment_status().is_some();
        let is_replaced = task.oldest_revision < task.revision && !has_known_versions;
        let instance = self.instances.get(&task.instance).filter(|instance| instance.revision <= task.oldest_revision);
        self.apps
            .get(&task.app)
            .into_iter()
            .flat_map(|app| app.versions.values())
            .filter(move |app| is_replaced || task.versions().any(|version| version == app.version))
            .flat_map(|app| &app.manifest.flows)
            .filter(move |(name, _)| instance.is_none_or(|instance| instance.flow == **name))
            .map(|(_, flow)| flow)
    }
}

impl Flows {
    pub const fn rights(&self) -> Rights<'_> {
        Rights { nodes: self.nodes(), apps: &self.apps, instances: &self.instances }
    }

    /// Whether a task's writes to a topic are held to a share. That is so unless it is known to have the plain topic.
    pub(crate) fn has_narrow_topic(&self, task: &TaskId, topic: &str) -> bool {
        self.task(task).is_none_or(|task| !self.rights().has_plain_topic(task, topic))
    }
}

/// Whether a flow has the topic as a plain entry, without a list of rights.
pub(crate) fn is_plain_topic(flow: &Flow, topic: &str) -> bool {
    flow.topics.contains(topic) && !flow.settings.topic_rights.contains_key(topic)
}
