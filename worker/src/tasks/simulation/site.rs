//! A simulated worker: its machine, its downloads and its tasks.

use super::START_UNIX_MS;
use super::app::{App, Contents, LEDGER, TILL};
use super::engine::Original;
use super::random::Random;
use super::task::{Data, Task};
use crate::clock;
use crate::tasks::machine::{Action, TaskMachine};
use crate::tasks::process::lifecycle::{Lease, STOP_GRACE_PERIOD};
use crate::tasks::runtimes::offer::{Offer, RuntimeUse, STARTUP_GRACE_PERIOD};
use longshore_archive::LocalZone;
use longshore_wire::Runtime;
use longshore_wire::data::{DataContents, DataPolicy};
use longshore_wire::deployment::Deployment;
use longshore_wire::heartbeat::LeaseGrant;
use longshore_wire::task::{DesiredNodeState, NodeState, TaskSpec, TaskStatus};
use longshore_wire::worker::Report;
use longshore_wire::{Digest, Labels, NodeId, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time that a download takes on a slow network link. It exceeds the deadline of every rollout.
const SLOW_DOWNLOAD_MS: u64 = 22_000;

/// A command from the simulated control node to a worker.
#[derive(Debug)]
pub(super) enum Message {
    Labels(Arc<Labels>),
    /// A deployment, and the versions of the secret values that accompany it.
    Deploy(Box<Deployment>, Vec<u64>),
    SetState(DesiredNodeState),
    Stop(TaskId),
    /// Downloads the archive with this digest, unless the worker has it.
    Fetch(Digest),
    DropArchives(Vec<Digest>),
}

/// The machine of a site, as its tasks see it.
pub(super) struct Host {
    /// The index of this simulated worker.
    pub(super) site: usize,
    pub(super) node: NodeId,
    /// The feature level of the worker's release.
    pub(super) level: u32,
    /// How many more times a process can take the machine down. After that it only crashes, so that the run ends.
    pub(super) crashes_left: u32,
    /// The boot clock in milliseconds, which restarts at each reboot.
    pub(super) now: u64,
    pub(super) unix_ms: u64,
    /// When the worker's process started, by the boot clock.
    started_at: u64,
    /// Whether the machine has the runtime of the app. It can go missing only at a boot.
    pub(super) has_runtime: bool,
    pub(super) time_zone: LocalZone,
    /// Since when the worker has had no session, by the boot clock.
    pub(super) offline_since: Option<u64>,
    /// The labels that the worker has received.
    pub(super) labels: Arc<Labels>,
    pub(super) archives: BTreeSet<Digest>,
    /// The bytes received of each archive that is being downloaded. One byte arrives per millisecond online.
    pub(super) downloads: BTreeMap<Digest, u64>,
    /// The size of every archive for this worker, in bytes. It is also the duration of a download in milliseconds.
    pub(super) archive_size: u64,
    /// How long it takes to check that a specification can start.
    pub(super) prepare_ms: u64,
    /// The time that a process takes to exit after SIGTERM.
    pub(super) stop_ms: u64,
}

/// A worker with its tasks.
pub(super) struct Site {
    pub(super) host: Host,
    pub(super) tasks: BTreeMap<TaskId, Task>,
    /// The data directories, by instance.
    pub(super) data: BTreeMap<String, Data>,
    /// False while the machine is down for `node reboot`.
    pub(super) is_powered: bool,
    desired_state: DesiredNodeState,
}

impl Host {
    fn status_of(&self, task: &Task) -> TaskStatus {
        let mut status = task.machine.status(self.now);
        if task.process.as_ref().is_some_and(|process| process.spec.instance == LEDGER)
            && task.machine.spec().data.policy != DataPolicy::Scratch
            && let Some(deployment) = &mut status.deployment
        {
            deployment.data = Some(DataContents { has_files: true, empty_start_ms: 0, empty_start_revision: 0 });
        }
        status
    }

    /// Renders the template of a version with the worker's current labels, if it has one.
    pub(super) fn render(&self, contents: &Contents) -> Result<Option<String>, String> {
        contents.render(&self.labels)
    }

    /// The same with the labels of a specification.
    pub(super) fn render_spec(&self, spec: &TaskSpec, app: &App) -> Result<Option<String>, String> {
        app.contents(spec.version).render(spec.labels.as_ref().unwrap_or(&self.labels))
    }
}

impl Site {
    /// Returns a connected site without tasks. Its line and its machine may be slow.
    pub(super) fn new(site: usize, level: u32, random: &mut Random) -> Self {
        let host = Host {
            site,
            node: NodeId::from_u128(random.below(u64::MAX).into()),
            level,
            crashes_left: 5,
            now: 0,
            unix_ms: START_UNIX_MS,
            started_at: 0,
            has_runtime: true,
            // Kathmandu is an odd number of minutes ahead, so its local window is open while that of UTC is closed.
            time_zone: LocalZone::named(random.pick(&["Europe/Berlin", "Asia/Kathmandu", "Nowhere"])),
            offline_since: None,
            labels: Arc::default(),
            archives: BTreeSet::new(),
            downloads: BTreeMap::new(),
            archive_size: random.pick(&[50, 50, 1000, SLOW_DOWNLOAD_MS]),
            prepare_ms: random.pick(&[1, 1, 3000]),
            stop_ms: random.pick(&[1, 1, 2000, 60_000]),
        };
        Self {
            host,
            tasks: BTreeMap::new(),
            data: BTreeMap::new(),
            is_powered: true,
            desired_state: DesiredNodeState::Ready,
        }
    }

    pub(super) const fn is_online(&self) -> bool {
        self.host.offline_since.is_none()
    }

    /// Advances the site's clocks and downloads to this time of the simulation.
    pub(super) fn set_time(&mut self, now: u64) {
        let elapsed = START_UNIX_MS + now - self.host.unix_ms;
        self.host.unix_ms += elapsed;
        self.host.now += elapsed;
        for bytes in self.host.downloads.values_mut() {
            *bytes += elapsed;
        }
    }

    pub(super) fn receive(&mut self, message: Message) {
        let now = self.host.now;
        match message {
            Message::Labels(labels) => self.host.labels = labels,
            Message::Deploy(deployment, values) => {
                let id = deployment.spec.task.clone();
                let task = self.tasks.entry(id).or_insert_with(|| Task::new(TaskMachine::new((*deployment).clone())));
                task.stored_values.extend(values);
                task.deploy((*deployment).clone(), now);
                let lineage = self.data.get(&deployment.spec.instance).and_then(|data| data.lineage.as_ref());
                if task.machine.specs.may_inherit(&deployment)
                    && let Some(lineage) = lineage
                {
                    task.machine.specs.inherit_last_good(lineage, &deployment);
                }
            }
            Message::SetState(desired) => self.desired_state = desired,
            Message::Stop(id) => {
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.machine.process.stop(clock::millis(STOP_GRACE_PERIOD), now);
                }
            }
            Message::Fetch(digest) if self.host.archives.contains(&digest) => {}
            Message::Fetch(digest) => {
                self.host.downloads.entry(digest).or_default();
            }
            Message::DropArchives(digests) => {
                let specs = || self.tasks.values().flat_map(|task| task.machine.specs.startable());
                self.host
                    .archives
                    .retain(|digest| !digests.contains(digest) || specs().any(|spec| spec.digest == *digest));
            }
        }
    }

    pub(super) fn grant_leases(&mut self, grants: Vec<LeaseGrant>) {
        for (id, revision, length) in grants {
            if let Some(task) = self.tasks.get_mut(&id) {
                task.machine.grant_lease(revision, Lease { requested_at: self.host.now, length });
            }
        }
    }

    pub(super) fn needs_leases(&self) -> bool {
        self.tasks.values().any(|task| task.machine.needs_lease())
    }

    /// Advances the downloads and the tasks. Returns the delay until this must be called again.
    pub(super) fn supervise(&mut self, app: &App) -> Option<u64> {
        let host = &mut self.host;
        for (digest, _) in host.downloads.extract_if(.., |_, bytes| *bytes >= host.archive_size) {
            host.archives.insert(digest);
        }
        self.tasks.retain(|_, task| {
            let data = self.data.entry(task.machine.spec().instance.clone()).or_default();
            task.advance(host, app, data) != Some(Action::Remove)
        });
        let download_ends = host.downloads.values().map(|bytes| host.archive_size - bytes);
        let deadlines = self.tasks.values().filter_map(|task| task.deadline(host.now));
        let grace_ends = Some(host.started_at + clock::millis(STARTUP_GRACE_PERIOD));
        let deadlines = deadlines.chain(grace_ends.filter(|end| !host.has_runtime && *end > host.now));
        deadlines.map(|deadline| deadline.saturating_sub(host.now).max(1)).chain(download_ends).min()
    }

    pub(super) fn offer(&self) -> Offer {
        let in_use = RuntimeUse::new(self.tasks.values().map(|task| task.machine.specs.own()));
        let uptime = Duration::from_millis(self.host.now - self.host.started_at);
        Offer::new([Runtime::Exec, Runtime::Compose].iter().map(|name| (name, self.host.has_runtime)), &in_use, uptime)
    }

    pub(super) fn report(&self) -> Report {
        Report {
            state: match self.desired_state {
                DesiredNodeState::Ready => NodeState::Ready,
                DesiredNodeState::Standby => NodeState::Standby,
                DesiredNodeState::Drained if self.tasks.is_empty() => NodeState::Stopped,
                DesiredNodeState::Drained => NodeState::Stopping,
            },
            tasks: self.tasks.values().map(|task| self.host.status_of(task)).collect(),
            archives: self.host.archives.iter().copied().collect(),
        }
    }

    /// Ends the session. Downloads start again from the beginning.
    pub(super) fn disconnect(&mut self) {
        self.host.offline_since.get_or_insert(self.host.now);
        self.host.downloads.clear();
    }

    pub(super) fn lose_archive(&mut self, digest: Digest) {
        self.host.archives.remove(&digest);
    }

    /// Restarts the worker process, whose tasks keep running.
    pub(super) fn restart_worker(&mut self) {
        self.host.offline_since = Some(self.host.now);
        self.host.started_at = self.host.now;
        for task in self.tasks.values_mut() {
            task.reload(self.host.now);
        }
    }

    /// Whether a process takes the machine down now.
    pub(super) fn is_crashing(&self) -> bool {
        self.tasks.values().filter_map(|task| task.process.as_ref()).any(|it| it.crashes_machine(self.host.now))
    }

    /// Cuts the power, and boots again.
    pub(super) fn reboot(&mut self) {
        self.host.now = 0;
        for task in self.tasks.values_mut() {
            task.process = None;
        }
        self.restart_worker();
    }

    /// Boots into a system that lacks the runtime, as if Docker did not start.
    pub(super) fn reboot_without_runtime(&mut self) {
        self.host.has_runtime = false;
        self.reboot();
    }

    /// Whether a hand-run project serves in place of the till.
    pub(super) fn is_hand_run(&self) -> bool {
        self.is_powered && self.data.get(TILL).is_some_and(|data| data.engine.original == Original::Running)
    }

    /// The site's task of an instance.
    pub(super) fn task(&self, instance: &str) -> Option<&Task> {
        self.tasks.values().find(|task| task.machine.spec().instance == instance)
    }
}
