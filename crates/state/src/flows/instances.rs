//! Starts, pauses, resumes and stops instances, and builds the specifications that workers run.

use crate::flows::Flows;
use crate::flows::options::{Canary, Distribution, Failover, InstanceSpec, RolloutOptions, WhenLost};
use crate::flows::record::{AppVersion, DesiredInstanceState, Instance};
use crate::nodes::selector::Selector;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::Runtime;
use longshore_wire::app::{Flow, check_name};
use longshore_wire::deployment::Window;
use longshore_wire::level::{DURABLE_WORKERS, KEPT_TASKS, SAFE_DEFAULTS, TASK_CONFIG};
use longshore_wire::{Code, Failure, NodeId};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How many stopped instances are retained, so that their logs stay accessible.
const MAX_STOPPED_INSTANCES: usize = 100;

impl Flows {
    /// Starts an instance. The name of a stopped instance can be reused immediately, but its remaining tasks count
    /// toward the new instance until they have exited.
    pub(crate) fn start_instance(&mut self, ctx: ApplyContext, spec: &InstanceSpec) -> Outcome {
        let name = &spec.instance;
        self.check_syntax(spec)?;
        let app = self.apps.requested_version(spec)?;
        let flow = app.manifest.flows.get(&spec.flow).ok_or_else(|| flow_not_found(spec, &app.manifest.flows))?;
        self.instances.check_name_is_free(name)?;
        check_args(spec, flow)?;
        super::topics::check_declared(spec.topic.as_deref(), flow, app.version)?;
        let when_lost = self.resolve_when_lost(spec, app, flow)?;
        self.leases().check_failover(app.manifest.runtime_of(flow), when_lost)?;
        let lease = super::exclusive::lease_length(spec, when_lost)?;
        check_settings(spec.window.as_ref(), &spec.rollout_defaults, when_lost)?;
        let flags = spec.flags.clone().unwrap_or_default();
        flags.overrides.freeze.as_deref().map(Selector::parse_for_flow).transpose()?;
        let version = app.version;
        let has_default_pins = self.level() >= SAFE_DEFAULTS;
        let mut instance = Instance {
            name: name.clone(),
            revision: 0,
            app: spec.app.clone(),
            version,
            previous: None,
            rollout: None,
            previous_rollout: None,
            change_freeze: None,
            flow: spec.flow.clone(),
            args: spec.args.clone(),
            when_lost,
            failover: if has_default_pins { Failover::for_stated(spec.when_lost) } else { Failover::Unchosen },
            lease,
            completed: 0,
            completed_by_group: BTreeMap::new(),
            completed_partitions: BTreeSet::new(),
            on: spec.on,
            per: spec.per.clone(),
            topic: spec.topic.clone(),
            selector: spec.selector.clone(),
            desired_state: if spec.paused { DesiredInstanceState::Paused } else { DesiredInstanceState::Running },
            started_ms: ctx.now_ms,
            claims: Default::default(),
            vacant_success_ms: BTreeMap::new(),
            adopt_after: None,
            adopted_groups: BTreeSet::new(),
            specs: BTreeMap::new(),
            spec: None,
            previous_spec: None,
            managed_by: spec.managed_by.clone(),
            rollout_defaults: spec.rollout_defaults.clone(),
            first_min_ready_ms: flags.options.min_ready_ms,
            window: spec.window.clone(),
            secret_rollout: None,
            withdrawn_secrets: BTreeSet::new(),
            started_specs: BTreeMap::new(),
            stopped_tasks: Arc::default(),
            plan_revision: 0,
            delivery: Default::default(),
        };
        self.catalog().check_data_from(&instance, version)?;
        instance.revision = self.next_revision(ctx);
        if self.level() >= TASK_CONFIG {
            self.specs().add_first(&mut instance);
        }
        self.instances.inherit_adoption(&mut instance);
        self.await_unmanaged_tasks(&mut instance);
        self.store_started(ctx, instance, &flags)?;
        self.start_adoptions(ctx, name, &flags);
        self.record_groups(name, spec.per.as_deref());
        self.prefer_lost_run_worker(name);
        self.update_pins(name);
        self.prune_stopped_instances();
        Ok(Reply::Started { revision: self.instances.find(name)?.revision, version })
    }

    /// Resolves an instance's `when_lost` from the operator's choice, the data policy, or the default.
    pub(crate) fn resolve_when_lost(
        &self,
        spec: &InstanceSpec,
        app: &AppVersion,
        flow: &Flow,
    ) -> Result<WhenLost, Failure> {
        let is_project = self.level() >= SAFE_DEFAULTS && app.manifest.runtime_of(flow) == &Runtime::Compose;
        match (spec.on, super::data::explicit_when_lost(spec, flow)?) {
            (Distribution::All, Some(WhenLost::Replace)) => {
                let message = "`--when-lost replace` cannot be used with `--on all`, whose tasks cannot move; choose another `--on`";
                Err(Failure::new(Code::Invalid, message))
            }
            (Distribution::All, _) => Ok(WhenLost::Wait),
            (_, None) if spec.per.is_some() || is_project => Ok(WhenLost::Wait),
            (_, provided) => Ok(provided.unwrap_or(WhenLost::Replace)),
        }
    }

    fn check_syntax(&self, spec: &InstanceSpec) -> Result<(), Failure> {
        check_names(spec).map_err(|message| Failure::new(Code::Invalid, message))?;
        if self.level() < DURABLE_WORKERS {
            Selector::check_original(&spec.selector)?;
        }
        Selector::parse_for_flow(&spec.selector)?;
        super::groups::check_per(spec)
    }

    /// Removes the oldest stopped instances without tasks beyond `MAX_STOPPED_INSTANCES`.
    fn prune_stopped_instances(&mut self) {
        let is_finished = |instance: &&Instance| {
            instance.desired_state == DesiredInstanceState::Stopped
                && self.tasks.of_instance(&instance.name).next().is_none()
        };
        let finished: BTreeSet<_> = self
            .instances
            .iter()
            .filter(is_finished)
            .map(|instance| (instance.revision, instance.name.clone()))
            .collect();
        for (_, name) in finished.into_iter().rev().skip(MAX_STOPPED_INSTANCES) {
            self.instances.by_name.remove(&name);
        }
    }

    /// Pauses, resumes or stops an instance and its tasks.
    pub(crate) fn set_instance(
        &mut self,
        ctx: ApplyContext,
        name: &str,
        desired_state: DesiredInstanceState,
    ) -> Outcome {
        if self.instances.find(name)?.desired_state == desired_state {
            // After a restore, the command also applies to the tasks that have been started or resumed since the snapshot.
            let may_differ = self.level() >= KEPT_TASKS && self.nodes().lost_history().is_some();
            match desired_state {
                DesiredInstanceState::Paused if may_differ => {}
                DesiredInstanceState::Stopped if may_differ => {
                    self.outdate_plans(ctx, name);
                    return Ok(Reply::Done);
                }
                _ => return Ok(Reply::Done),
            }
        }
        let mut instance = Instance { desired_state, ..self.instances.find_active(name)?.clone() };
        if desired_state == DesiredInstanceState::Stopped {
            self.new_tasks().remember_tasks(&mut instance);
        }
        self.instances.insert(instance);
        self.outdate_plans(ctx, name);
        let new_revision = self.next_revision(ctx);
        let nodes: Vec<NodeId> = self.tasks.of_instance(name).map(|task| task.node).collect();
        for node in nodes {
            self.tasks.modify(name, node, |task| match desired_state {
                DesiredInstanceState::Stopped => task.assigned = false,
                DesiredInstanceState::Running | DesiredInstanceState::Paused => task.update = new_revision,
            });
        }
        Ok(Reply::Done)
    }
}

fn check_names(spec: &InstanceSpec) -> Result<(), String> {
    check_name("instance", &spec.instance)?;
    spec.managed_by.as_ref().map_or(Ok(()), |manager| check_name("owner", manager))
}

/// Checks an instance's window and stored rollout options.
pub(crate) fn check_settings(
    window: Option<&Window>,
    defaults: &RolloutOptions,
    when_lost: WhenLost,
) -> Result<(), Failure> {
    if window.is_some() && when_lost == WhenLost::Replace {
        let message = "a window cannot be used with leased tasks, which may move and restart at any time; start or update the instance with `--when-lost wait`, or without a window";
        return Err(Failure::new(Code::Invalid, message));
    }
    defaults.freeze.as_deref().map(Selector::parse_for_flow).transpose()?;
    defaults.canary.as_ref().map_or(Ok(()), Canary::check)
}

fn flow_not_found(spec: &InstanceSpec, flows: &BTreeMap<String, Flow>) -> Failure {
    let names: Vec<&str> = flows.keys().map(String::as_str).collect();
    let message = format!("the app '{}' has no flow '{}'; its flows are {}", spec.app, spec.flow, names.join(", "));
    Failure::new(Code::NotFound, message)
}

/// The flow's arguments with their provided values, or else their defaults.
pub(crate) fn fill_args(provided: &BTreeMap<String, Value>, flow: &Flow) -> BTreeMap<String, Value> {
    flow.args.iter().map(|(name, default)| (name.clone(), provided.get(name).unwrap_or(default).clone())).collect()
}

/// The names of required arguments that were not provided.
pub(crate) fn missing_args(provided: &BTreeMap<String, Value>, flow: &Flow) -> Vec<String> {
    fill_args(provided, flow).into_iter().filter(|(_, value)| value.is_null()).map(|(name, _)| name).collect()
}

/// Checks that all required arguments are provided, and that the flow declares all provided ones.
pub(crate) fn check_args(spec: &InstanceSpec, flow: &Flow) -> Result<(), Failure> {
    let unknown: Vec<&str> =
        spec.args.keys().filter(|name| !flow.args.contains_key(*name)).map(String::as_str).collect();
    if !unknown.is_empty() {
        let declared: Vec<&str> = flow.args.keys().map(String::as_str).collect();
        let hint =
            if declared.is_empty() { "it takes none".to_owned() } else { format!("it takes {}", declared.join(", ")) };
        let message = format!("the flow '{}' has no argument {}; {hint}", spec.flow, unknown.join(", "));
        return Err(Failure::new(Code::Invalid, message));
    }
    let missing = missing_args(&spec.args, flow);
    if !missing.is_empty() {
        let message = format!("the flow '{}' needs the argument {}; pass it with --arg", spec.flow, missing.join(", "));
        return Err(Failure::new(Code::Invalid, message));
    }
    Ok(())
}
