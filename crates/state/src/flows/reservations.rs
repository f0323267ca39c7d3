//! Counts the memory and CPU that tasks reserve against their workers' totals, and the ports that they serve.
//! Reservations only admit new work: no task is stopped or moved because of them.

use crate::flows::Flows;
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::resources::Resources;
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::{Code, Failure};
use std::collections::{BTreeMap, BTreeSet};

const MIB: u64 = 1 << 20;

/// What the tasks of one instance reserve.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Reservations {
    by_version: BTreeMap<u32, Resources>,
    /// Each version and a port that it serves.
    ports: Vec<(u32, u16)>,
    /// The versions whose tasks do not run again after a failure.
    job_versions: BTreeSet<u32>,
    /// See [`Capacity::new_task_reservation`].
    minimum: Resources,
}

impl Reservations {
    pub(crate) fn of_task(&self, task: &Task) -> Resources {
        if self.has_ended(task) {
            return Resources::default();
        }
        let of_version = |version| self.by_version.get(&version).copied().unwrap_or_default();
        self.minimum.max(of_version(task.version)).max(of_version(task.running_version()))
    }

    /// A task that must stop has none: its successor can wait on that worker until the port is free.
    pub(crate) fn ports_of(&self, task: &Task) -> Vec<u16> {
        if !task.assigned || self.has_ended(task) {
            return Vec::new();
        }
        let versions = [task.version, task.running_version()];
        self.ports.iter().filter(|(version, _)| versions.contains(version)).map(|(_, port)| *port).collect()
    }

    /// A job that has ended reserves nothing. A paused, stopped or scheduled task keeps its room.
    fn has_ended(&self, task: &Task) -> bool {
        match task.state() {
            state if !task.assigned => state.is_final(),
            TaskState::Complete => task.has_completed(),
            TaskState::Failed => self.job_versions.contains(&task.version),
            _ => false,
        }
    }
}

/// Tests workers for room for one reservation.
pub(crate) struct RoomCheck<'a> {
    tasks: &'a Tasks,
    needed: Resources,
    /// See [`Capacity::new_task_ports`].
    ports: Vec<u16>,
    /// The reservations of the other instances, by name.
    others: BTreeMap<&'a str, Reservations>,
}

impl RoomCheck<'_> {
    pub(crate) fn fits(&self, node: &Node) -> bool {
        (self.needed.is_zero() || self.needed.fits_in(self.unreserved(node))) && self.taken_port(node).is_none()
    }

    /// A needed port that another instance serves on a worker, and its task.
    fn taken_port(&self, node: &Node) -> Option<(u16, &Task)> {
        if self.ports.is_empty() {
            return None;
        }
        self.tasks.on(node.id).find_map(|task| {
            let served = self.others.get(task.instance.as_str())?.ports_of(task);
            Some((served.into_iter().find(|port| self.ports.contains(port))?, task))
        })
    }

    /// What the tasks of other instances leave of a worker's totals.
    pub(crate) fn unreserved(&self, node: &Node) -> Resources {
        let tasks = self.tasks.on(node.id);
        let reserved = tasks.filter_map(|task| Some(self.others.get(task.instance.as_str())?.of_task(task)));
        reserved.fold(node.capacity, Resources::saturating_sub)
    }

    /// Says what is missing on a worker where the reservation does not fit.
    pub(crate) fn describe_shortfall(&self, node: &Node) -> String {
        let free = self.unreserved(node);
        if self.needed.fits_in(free)
            && let Some((port, task)) = self.taken_port(node)
        {
            return format!("port {port} on '{}' is taken by task {}", node.name, task.id);
        }
        let total = node.capacity;
        let mut needs = Vec::new();
        let mut has = Vec::new();
        let mut is_unknown = false;
        if self.needed.memory > free.memory {
            needs.push(format!("{} MiB of memory", self.needed.memory.div_ceil(MIB)));
            has.push(format!("{} of {} MiB", free.memory / MIB, total.memory / MIB));
            is_unknown |= total.memory == 0;
        }
        if self.needed.cpu > free.cpu {
            let cpus = |amount: Resources| f64::from(amount.cpu) / 1000.0;
            needs.push(format!("{} CPU", cpus(self.needed)));
            has.push(format!("{} of {} CPU", cpus(free), cpus(total)));
            is_unknown |= total.cpu == 0;
        }
        let has = if is_unknown { "not reported its totals".to_owned() } else { has.join(" and ") + " unreserved" };
        format!("a task reserves {}, but '{}' has {has}", needs.join(" and "), node.name)
    }
}

/// Answers what tasks reserve, and where there is room for that.
#[derive(Clone, Copy)]
pub(crate) struct Capacity<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    instances: &'a Instances,
    tasks: &'a Tasks,
}

impl<'a> Capacity<'a> {
    /// What a new task reserves. During a rollout that covers both versions, so that no other instance takes the room
    /// that a later wave or the rollback needs.
    pub(crate) fn new_task_reservation(self, instance: &Instance) -> Resources {
        let target = instance.running_rollout().map_or(instance.version, |rollout| rollout.to);
        self.apps.declared_reservation(instance, instance.version).max(self.apps.declared_reservation(instance, target))
    }

    /// The ports that must be free on a new task's worker. Under `--on all` there is no other worker to choose, so the
    /// task is assigned, and reports the conflict itself.
    pub(crate) fn new_task_ports(self, instance: &Instance) -> Vec<u16> {
        let instance = instance.for_placement();
        if instance.on == Distribution::All {
            return Vec::new();
        }
        let target = instance.running_rollout().map_or(instance.version, |rollout| rollout.to);
        [self.fixed_ports(&instance, instance.version), self.fixed_ports(&instance, target)].concat()
    }

    /// `None` if no version of the instance's flow reserves anything.
    pub(crate) fn reservations(self, instance: &Instance) -> Option<Reservations> {
        let mut reservations = Reservations { minimum: self.new_task_reservation(instance), ..Reservations::default() };
        for (version, app) in &self.apps.get(&instance.app)?.versions {
            let ports = self.fixed_ports(instance, *version);
            if let Some(flow) = app.manifest.flows.get(&instance.flow)
                && (!flow.reserve.is_zero() || !ports.is_empty())
            {
                reservations.by_version.insert(*version, flow.reserve);
                reservations.ports.extend(ports.into_iter().map(|port| (*version, port)));
                if flow.settings.restart == RestartPolicy::Never && flow.settings.schedule.is_none() {
                    reservations.job_versions.insert(*version);
                }
            }
        }
        (!reservations.by_version.is_empty()).then_some(reservations)
    }

    /// Prepares to test workers for room for a task of `instance` that reserves `needed`.
    pub(crate) fn room_check(self, instance: &Instance, needed: Resources) -> RoomCheck<'a> {
        let mut others = BTreeMap::new();
        let ports = self.new_task_ports(instance);
        if !needed.is_zero() || !ports.is_empty() {
            let instances = self.instances.iter().filter(|other| other.name != instance.name);
            others.extend(instances.filter_map(|other| Some((other.name.as_str(), self.reservations(other)?))));
        }
        RoomCheck { tasks: self.tasks, needed, ports, others }
    }

    /// Describes the first of these tasks whose worker has no room for it to grow to the reservation of `version`.
    pub(crate) fn growth_shortfall<'b>(
        self,
        instance: &Instance,
        version: u32,
        tasks: impl IntoIterator<Item = (&'b Task, &'b Node)>,
    ) -> Option<String> {
        let held = self.reservations(instance)?;
        let room = self.room_check(instance, self.apps.declared_reservation(instance, version));
        // A worker that has been offline since before totals were recorded must not block the change.
        let mut lacking = tasks.into_iter().filter(|(task, node)| {
            !node.capacity.is_zero() && !room.needed.fits_in(room.unreserved(node).max(held.of_task(task)))
        });
        let first = room.describe_shortfall(lacking.next()?.1);
        Some(match lacking.count() {
            0 => first,
            more => format!("{first} ({} workers lack room)", more + 1),
        })
    }

    /// Rejects running an ended job again if other tasks have taken its room.
    pub(crate) fn check_room_to_restart(self, instance: &Instance, task: &Task) -> Result<(), Failure> {
        let placed = self.nodes.node(task.node).map(|node| (task, node));
        let Some(shortfall) = self.growth_shortfall(instance, task.version, placed) else { return Ok(()) };
        Err(Failure::new(Code::Conflict, format!("cannot restart the task '{}': {shortfall}", task.id)))
    }

    /// The ports that a version serves, except templates, which only a worker can render. Apply checks ports from
    /// feature level 10.
    fn fixed_ports(self, instance: &Instance, version: u32) -> Vec<u16> {
        match self.apps.flow_of(instance, version) {
            Some((_, flow)) if !self.nodes.replays_old_rollouts() => {
                flow.settings.serves.values().filter_map(|served| served.port.parse().ok()).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Flows {
    pub(crate) const fn capacity(&self) -> Capacity<'_> {
        Capacity { nodes: self.nodes(), apps: &self.apps, instances: &self.instances, tasks: &self.tasks }
    }
}
