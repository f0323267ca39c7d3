//! Asks the gate for a whole machine. A machine belongs to its own `site`, and to the sites of its tasks.

use super::{Gate, Operation, Site, Wait, WaitReason, is_in_run};
use crate::flows::record::DesiredInstanceState;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::queue::{Action, Clearance};
use longshore_wire::service::SITE_LABEL;
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{NodeId, ShortId};
use std::collections::{BTreeMap, BTreeSet};

/// A run that is due this soon would begin during the shutdown. One that was due this recently may be unreported.
const RUN_MARGIN_MS: u64 = 15_000;

/// A label and its value.
type SiteName<'a> = (&'a str, &'a str);

/// Says which machines may be rebooted now.
pub struct RebootGate<'a> {
    gate: Gate<'a>,
    now_ms: u64,
    sites: BTreeMap<SiteName<'a>, Machines<'a>>,
}

/// The machines of one site.
#[derive(Default)]
struct Machines<'a> {
    all: Vec<ShortId>,
    rebooting: Vec<NodeId>,
    tasks: BTreeMap<&'a str, Site>,
}

impl<'a> RebootGate<'a> {
    /// Reads every worker and task.
    pub fn new(state: &'a State, now_ms: u64) -> Self {
        Self::among(Gate::new(state), &mut state.nodes().workers(), now_ms)
    }

    /// Reads only the machines of an earlier clearance, to ask again for that reboot.
    pub fn around(state: &'a State, earlier: &Clearance, now_ms: u64) -> Self {
        let nodes = state.nodes();
        let reboots = earlier.workers(nodes).filter_map(|id| Some((id, state.queue().reboot_of(nodes, id)?)));
        let gate = Gate::with_reboots(state, reboots.collect());
        Self::among(gate, &mut earlier.workers(nodes).filter_map(|id| nodes.node(id)), now_ms)
    }

    fn among(gate: Gate<'a>, workers: &mut dyn Iterator<Item = &'a Node>, now_ms: u64) -> Self {
        let flows = &gate.state.flows;
        let mut sites = BTreeMap::<_, Machines>::new();
        for node in workers {
            for name in gate.sites_of(node.id) {
                let site = sites.entry(name).or_default();
                site.all.push(node.short_id);
                site.rebooting.extend(gate.reboots.contains_key(&node.id).then_some(node.id));
            }
            for task in flows.tasks.on(node.id) {
                if let Some(instance) = flows.instances.get(&task.instance)
                    && let Some(name) = site_name(node, instance.site_label())
                {
                    let tasks = sites.entry(name).or_default().tasks.entry(&task.instance).or_default();
                    tasks.insert(node.id, gate.availability(instance, task, node));
                }
            }
        }
        Self { gate, now_ms, sites }
    }

    /// What the reboot of this worker's machine waits for. Even a forced one waits for the site's other reboots.
    pub fn wait(&self, worker: NodeId, reboot: &Action) -> Option<Wait> {
        if let Some(other) = self.machines(worker).flat_map(|site| &site.rebooting).find(|other| **other != worker) {
            return Some(self.gate.wait_for_reboot(*other));
        }
        if matches!(reboot, Action::Reboot { force: true, .. }) {
            return None;
        }
        self.gate.state.flows.tasks.on(worker).find_map(|task| self.wait_of_task(task))
    }

    /// Permits a reboot, and counts its machine as down.
    ///
    /// # Errors
    /// What the reboot waits for.
    pub fn clear(&mut self, worker: NodeId, reboot: &Action) -> Result<Clearance, Wait> {
        if let Some(wait) = self.wait(worker, reboot) {
            return Err(wait);
        }
        for name in self.gate.sites_of(worker) {
            self.sites.entry(name).or_default().rebooting.push(worker);
        }
        let nodes = self.gate.state.nodes();
        let own = nodes.node(worker).map(|node| node.short_id);
        let machines = self.machines(worker).flat_map(|site| &site.all).copied().chain(own).collect();
        Ok(Clearance::new(nodes, machines))
    }

    fn machines(&self, worker: NodeId) -> impl Iterator<Item = &Machines<'a>> {
        self.gate.sites_of(worker).into_iter().filter_map(|name| self.sites.get(&name))
    }

    fn wait_of_task(&self, task: &'a Task) -> Option<Wait> {
        let state = self.gate.state;
        let (instance, node) = state.flows.instances.get(&task.instance).zip(state.nodes().node(task.node))?;
        let may_resume_run = instance.desired_state == DesiredInstanceState::Running
            && task.state() == TaskState::Paused
            && task.schedule_status().is_some();
        let next_run_ms = task.schedule_status().and_then(|schedule| schedule.next_ms);
        if is_in_run(task)
            || may_resume_run
            || next_run_ms.is_some_and(|next_ms| next_ms.abs_diff(self.now_ms) < RUN_MARGIN_MS)
        {
            return Some(Wait::for_task(WaitReason::ScheduledRun, task));
        }
        if state.flows.restart_obstacle(task).is_some() {
            return Some(Wait::for_task(WaitReason::CannotRestart, task));
        }
        let site =
            site_name(node, instance.site_label()).and_then(|name| self.sites.get(&name)?.tasks.get(&*task.instance));
        let obstacle = Operation::Reboot.obstacle(node.id, self.gate.availability(instance, task, node), site)?;
        self.gate.wait(&instance.name, obstacle)
    }
}

impl<'a> Gate<'a> {
    /// A rebooting machine stays in the sites of the tasks whose leases expire meanwhile.
    fn sites_of(&self, worker: NodeId) -> BTreeSet<SiteName<'a>> {
        let flows = &self.state.flows;
        let before = self.reboots.get(&worker).and_then(|target| target.machine.as_ref()?.health.as_ref());
        let instances =
            flows.tasks.on(worker).map(|task| &task.instance).chain(before.into_iter().flat_map(|it| &it.working));
        let labels = instances.filter_map(|name| Some(flows.instances.get(name)?.site_label())).chain([SITE_LABEL]);
        labels.filter_map(|label| site_name(flows.nodes().node(worker)?, label)).collect()
    }
}

/// Whether a reboot must wait for a task in its worker's own report. After a restore, the state may not know that task.
pub fn awaits_exit(reboot: &Action, reported: &[TaskStatus]) -> bool {
    matches!(reboot, Action::Reboot { force: false, .. }) && reported.iter().any(|it| it.state == TaskState::Stopping)
}

fn site_name<'a>(node: &'a Node, label: &'a str) -> Option<SiteName<'a>> {
    Some((label, node.label(label)??))
}
