//! Counts the memory and CPU that tasks reserve against their workers' totals. Reservations only admit new work: no
//! task is stopped or moved because of them.

use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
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
    /// The versions whose tasks do not run again after a failure.
    job_versions: BTreeSet<u32>,
    /// See [`Flows::new_task_reservation`].
    minimum: Resources,
}

impl Reservations {
    /// A job that has ended reserves nothing. A paused, stopped or scheduled task keeps its room.
    pub(crate) fn of_task(&self, task: &Task) -> Resources {
        let has_ended = match task.state() {
            state if !task.assigned => state.is_final(),
            TaskState::Complete => task.has_completed(),
            TaskState::Failed => self.job_versions.contains(&task.version),
            _ => false,
        };
        if has_ended {
            return Resources::default();
        }
        let of_version = |version| self.by_version.get(&version).copied().unwrap_or_default();
        self.minimum.max(of_version(task.version)).max(of_version(task.running_version()))
    }
}

/// Tests workers for room for one reservation.
pub(crate) struct RoomCheck<'a> {
    flows: &'a Flows,
    needed: Resources,
    /// The reservations of the other instances, by name.
    others: BTreeMap<&'a str, Reservations>,
}

impl RoomCheck<'_> {
    pub(crate) fn fits(&self, node: &Node) -> bool {
        self.needed.is_zero() || self.needed.fits_in(self.unreserved(node))
    }

    /// What the tasks of other instances leave of a worker's totals.
    pub(crate) fn unreserved(&self, node: &Node) -> Resources {
        let tasks = self.flows.tasks_on(node.id);
        let reserved = tasks.filter_map(|task| Some(self.others.get(task.instance.as_str())?.of_task(task)));
        reserved.fold(node.capacity, Resources::saturating_sub)
    }

    /// Says what is missing on a worker where the reservation does not fit.
    pub(crate) fn describe_shortfall(&self, node: &Node) -> String {
        let free = self.unreserved(node);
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

impl Flows {
    /// What the instance's flow reserves in one version of its app.
    pub fn declared_reservation(&self, instance: &Instance, version: u32) -> Resources {
        self.flow_of(instance, version).map(|(_, flow)| flow.reserve).unwrap_or_default()
    }

    /// What a new task reserves. During a rollout that covers both versions, so that no other instance takes the room
    /// that a later wave or the rollback needs.
    pub(crate) fn new_task_reservation(&self, instance: &Instance) -> Resources {
        let target = instance.running_rollout().map_or(instance.version, |rollout| rollout.to);
        self.declared_reservation(instance, instance.version).max(self.declared_reservation(instance, target))
    }

    /// `None` if no version of the instance's flow reserves anything.
    pub(crate) fn reservations(&self, instance: &Instance) -> Option<Reservations> {
        let mut reservations = Reservations { minimum: self.new_task_reservation(instance), ..Reservations::default() };
        for (version, app) in &self.app(&instance.app)?.versions {
            if let Some(flow) = app.manifest.flows.get(&instance.flow).filter(|flow| !flow.reserve.is_zero()) {
                reservations.by_version.insert(*version, flow.reserve);
                if flow.settings.restart == RestartPolicy::Never && flow.settings.schedule.is_none() {
                    reservations.job_versions.insert(*version);
                }
            }
        }
        (!reservations.by_version.is_empty()).then_some(reservations)
    }

    /// Prepares to test workers for room for a task of `instance` that reserves `needed`.
    pub(crate) fn room_check(&self, instance: &Instance, needed: Resources) -> RoomCheck<'_> {
        let mut others = BTreeMap::new();
        if !needed.is_zero() {
            let instances = self.instances().filter(|other| other.name != instance.name);
            others.extend(instances.filter_map(|other| Some((other.name.as_str(), self.reservations(other)?))));
        }
        RoomCheck { flows: self, needed, others }
    }

    /// Describes the first of these tasks whose worker has no room for it to grow to the reservation of `version`.
    pub(super) fn growth_shortfall<'a>(
        &self,
        instance: &Instance,
        version: u32,
        tasks: impl IntoIterator<Item = (&'a Task, &'a Node)>,
    ) -> Option<String> {
        let held = self.reservations(instance)?;
        let room = self.room_check(instance, self.declared_reservation(instance, version));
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
    pub(super) fn check_room_to_restart(&self, instance: &Instance, task: &Task) -> Result<(), Failure> {
        let placed = self.nodes().node(task.node).map(|node| (task, node));
        let Some(shortfall) = self.growth_shortfall(instance, task.version, placed) else { return Ok(()) };
        Err(Failure::new(Code::Conflict, format!("cannot restart the task '{}': {shortfall}", task.id)))
    }
}
