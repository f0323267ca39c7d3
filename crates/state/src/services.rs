//! Queries about services: which tasks serve and use them, which apps may connect, and the sites of workers.
//!
//! Services have no records of their own. Everything here is derived from apps, tasks and nodes. The queries in this
//! file scan the tasks, so code that runs for each connection or each worker uses a [`ServiceIndex`] instead.

mod directory;
mod index;
mod outlook;
mod route;

pub use directory::MAX_SITE_WORKERS;
pub use index::ServiceIndex;
pub use outlook::Outlook;
pub use route::ServiceRequest;

use crate::auth::credentials::Holder;
use crate::flows::record::{AppVersion, DesiredInstanceState};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;

use longshore_wire::service::{Reach, SITE_LABEL, ServedPort, Upstream, full_name, split_name};
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{DesiredNodeState, NodeState, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A task whose running version serves a service.
#[derive(Debug, Clone, Copy)]
pub struct ServiceProvider<'a> {
    pub task: &'a Task,
    /// The task's worker.
    pub node: &'a Node,
    /// The worker's site.
    pub site: Option<&'a str>,
    /// The declaration in the running version.
    pub port: &'a ServedPort,
    /// Why the task gets no new connections; `None` if it does.
    pub not_ready: Option<NotReady>,
}

/// A task whose running version uses a service.
#[derive(Debug, Clone, Copy)]
pub struct ServiceUser<'a> {
    pub task: &'a Task,
    /// The task's worker.
    pub node: &'a Node,
    /// The worker's site.
    pub site: Option<&'a str>,
    /// The `NAME` of `uses.NAME`.
    pub name: &'a str,
    pub upstream: &'a Upstream,
}

/// Why a provider gets no new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotReady {
    /// Its worker is not connected. The task may still serve its own machine and site.
    Disconnected,
    /// Its worker is being drained.
    Draining,
    /// It fails its health check.
    Unhealthy,
    /// It is in this state instead of running.
    State(TaskState),
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disconnected => f.write_str("its worker is not connected"),
            Self::Draining => f.write_str("its worker is draining"),
            Self::Unhealthy => f.write_str("it is unhealthy"),
            Self::State(state) => write!(f, "its state is {state}"),
        }
    }
}

impl ServiceProvider<'_> {
    /// Tells an operator why the task is not ready, with the cause that its worker reports. Other apps' tasks must get
    /// only [`NotReady`], because the cause may quote the output of a health check.
    pub fn not_ready_reason(&self) -> Option<String> {
        let not_ready = self.not_ready?;
        let cause = self.task.status.as_ref().and_then(|status| match not_ready {
            NotReady::Unhealthy => status.health.as_ref()?.reason.as_ref(),
            NotReady::State(state) if state == status.state => status.message.as_ref(),
            _ => None,
        });
        Some(cause.map_or_else(|| not_ready.to_string(), |cause| format!("{not_ready}: {cause}")))
    }
}

impl State {
    /// Whether any stored version of any app serves or uses a service.
    pub fn has_services(&self) -> bool {
        let versions = self.flows.apps.iter().flat_map(|app| app.versions.values());
        let mut flows = versions.flat_map(|version| version.manifest.flows.values());
        flows.any(|flow| !flow.settings.serves.is_empty() || !flow.settings.uses.is_empty())
    }

    /// The full names of the services that an app's newest version declares, or that an assigned task serves or uses.
    pub fn service_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        if !self.has_services() {
            return names;
        }
        for app in self.flows.apps.iter() {
            let flows = app.newest().into_iter().flat_map(|version| version.manifest.flows.values());
            names.extend(flows.flat_map(|flow| flow.settings.serves.keys()).map(|name| full_name(&app.name, name)));
        }
        let mut seen = BTreeSet::new();
        for task in self.flows.tasks.iter().filter(|task| task.assigned) {
            if seen.insert((&task.instance, task.running_version()))
                && let Some(settings) = self.running_settings(task)
            {
                names.extend(settings.serves.keys().map(|name| full_name(&task.app, name)));
                names.extend(settings.uses.values().map(|upstream| upstream.service.clone()));
            }
        }
        names
    }

    /// The apps that the newest deployed version allows to connect to a service; `None` if it does not declare it.
    pub fn service_rights(&self, service: &str) -> Option<BTreeSet<String>> {
        let mut ports = self.declared_ports(service).peekable();
        ports.peek()?;
        Some(ports.flat_map(|port| &port.allow).cloned().collect())
    }

    /// The assigned tasks that serve a service, ready or not, in instance order.
    pub fn service_providers(&self, service: &str) -> Vec<ServiceProvider<'_>> {
        let Some((app, name)) = split_name(service) else { return Vec::new() };
        let instances = self.flows.instances.iter().filter(|instance| instance.app == app);
        let tasks = instances.flat_map(|instance| self.flows.tasks.of_instance(&instance.name));
        tasks.filter(|task| task.assigned).filter_map(|task| self.provider(task, name)).collect()
    }

    /// The assigned tasks that use a service, in instance order. A task appears once for each of its `uses` entries.
    pub fn service_users(&self, service: &str) -> Vec<ServiceUser<'_>> {
        let is_user = |app: &str| {
            let versions = self.flows.apps.get(app).into_iter().flat_map(|app| app.versions.values());
            let flows = versions.flat_map(|version| version.manifest.flows.values());
            flows.flat_map(|flow| flow.settings.uses.values()).any(|upstream| upstream.service == service)
        };
        let instances = self.flows.instances.iter().filter(|instance| is_user(&instance.app));
        let mut users = Vec::new();
        for task in
            instances.flat_map(|instance| self.flows.tasks.of_instance(&instance.name)).filter(|task| task.assigned)
        {
            let (Some(node), Some(settings)) = (self.nodes().node(task.node), self.running_settings(task)) else {
                continue;
            };
            let site = self.site_of(node);
            let uses = settings.uses.iter().filter(|(_, upstream)| upstream.service == service);
            users.extend(uses.map(|(name, upstream)| ServiceUser { task, node, site, name, upstream }));
        }
        users
    }

    /// A worker's site: the value of its label `site`, if the cluster has set it and the worker has its own credential.
    /// A worker chooses its configured labels, and with a shared credential it can claim any node id.
    pub fn site_of<'a>(&self, node: &'a Node) -> Option<&'a str> {
        let site = node.set_labels.get(SITE_LABEL)??;
        self.has_own_credential(node).then_some(site)
    }

    /// Whether no other machine can use the credential with which a worker has registered.
    pub fn has_own_credential(&self, node: &Node) -> bool {
        let credential = self.auth().credential(&node.credential);
        credential.is_some_and(|it| it.holder == Some(Holder::Node(node.id)) && it.revoked_ms.is_none())
    }

    /// The users with `reach = "site"` that share a site with some providers, but with none of those in `after`.
    pub(crate) fn separated_users(&self, after: &Self) -> Vec<ServiceUser<'_>> {
        let new_site = |node: &Node| after.site_of(after.nodes().node(node.id)?);
        let mut separated = Vec::new();
        for service in self.service_names() {
            // Where the providers of each site and instance end up. `None` stands for any instance.
            let mut destinations = BTreeMap::<_, BTreeSet<_>>::new();
            for provider in self.service_providers(&service).iter().filter(|provider| provider.site.is_some()) {
                for instance in [None, Some(provider.task.instance.as_str())] {
                    destinations.entry((provider.site, instance)).or_default().extend(new_site(provider.node));
                }
            }
            for user in self.service_users(&service) {
                if user.upstream.reach == Reach::Site
                    && let Some(sites) = destinations.get(&(user.site, user.upstream.instance.as_deref()))
                    && !new_site(user.node).is_some_and(|site| sites.contains(site))
                {
                    separated.push(user);
                }
            }
        }
        separated
    }

    /// The declarations of a service in its app's newest version. While a frozen task serves one that has been removed
    /// since, its last declarations count. Several flows may serve the same name.
    fn declared_ports<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a ServedPort> {
        let (app, name) = split_name(service).unwrap_or_default();
        let ports = move |version: &'a AppVersion| {
            version.manifest.flows.values().filter_map(move |flow| flow.settings.serves.get(name))
        };
        let mut versions = self.flows.apps.get(app).into_iter().flat_map(|app| app.versions.values().rev().enumerate());
        let last = versions.find(|(_, version)| ports(version).next().is_some());
        let current = last.filter(|(newer, _)| *newer == 0 || self.has_frozen_provider(app, name));
        current.into_iter().flat_map(move |(_, version)| ports(version))
    }

    fn has_frozen_provider(&self, app: &str, name: &str) -> bool {
        self.flows.instances.iter().filter(|instance| instance.app == app && instance.may_have_frozen_tasks()).any(
            |instance| {
                let serves = |task: &&Task| self.running_settings(task).is_some_and(|it| it.serves.contains_key(name));
                self.flows
                    .tasks
                    .assigned(instance)
                    .filter(serves)
                    .any(|task| self.flows.rights().frozen_version(instance, task).is_some())
            },
        )
    }

    /// The task as a provider of its app's service `name`, if its running version serves that.
    fn provider<'a>(&'a self, task: &'a Task, name: &str) -> Option<ServiceProvider<'a>> {
        let port = self.running_settings(task)?.serves.get(name)?;
        let node = self.nodes().node(task.node)?;
        Some(ServiceProvider { task, node, site: self.site_of(node), port, not_ready: self.not_ready(task, node) })
    }

    /// Why a task on this worker must not get new connections, if there is a reason.
    fn not_ready(&self, task: &Task, node: &Node) -> Option<NotReady> {
        // The last status counts even if it belongs to an earlier revision, whose process serves until the switch.
        let status = task.status.as_ref();
        let state = status.map_or_else(|| task.state(), |status| status.state);
        let desired_state = self.flows.instances.get(&task.instance).map(|instance| instance.desired_state);
        if node.is_disconnected() {
            Some(NotReady::Disconnected)
        } else if node.desired_state == DesiredNodeState::Drained
            || matches!(node.state, NodeState::Stopping | NodeState::Stopped)
        {
            Some(NotReady::Draining)
        } else if status.and_then(|status| status.health.as_ref()).is_some_and(|health| health.reason.is_some()) {
            Some(NotReady::Unhealthy)
        } else if state != TaskState::Running {
            Some(NotReady::State(state))
        } else if !task.should_run() {
            Some(NotReady::State(TaskState::Stopping))
        } else {
            (desired_state == Some(DesiredInstanceState::Paused)).then_some(NotReady::State(TaskState::Paused))
        }
    }

    /// The settings of a task's flow in the version that it runs.
    fn running_settings(&self, task: &Task) -> Option<&TaskSettings> {
        self.settings_in(task, task.running_version())
    }

    /// The settings of a task's flow in each version that its worker runs or may start.
    fn possible_settings(&self, task: &Task) -> impl Iterator<Item = &TaskSettings> {
        let running = task.running_version();
        let versions = task.versions().filter(move |version| *version != running).chain([running]);
        versions.filter_map(|version| self.settings_in(task, version))
    }

    fn settings_in(&self, task: &Task, version: u32) -> Option<&TaskSettings> {
        // A stopping task can outlive its instance, whose name another app may have taken.
        let instance = self.flows.instances.get(&task.instance).filter(|instance| instance.app == task.app)?;
        Some(&self.flows.apps.flow_of(instance, version)?.1.settings)
    }
}
