//! An index of services, built in one pass over the tasks and shared by all connections and proxies of a control node.
//!
//! It may lag behind the state. It only suggests providers: rights, reach and readiness are checked against the state.

use super::directory::{Member, SiteIdentity};
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::NodeId;
use longshore_wire::service::{Upstream, full_name};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The providers of each service, and what each worker serves and uses. Empty in a cluster without services.
#[derive(Debug, Default)]
pub struct ServiceIndex {
    /// The log index of the state that this was built from.
    pub(super) applied: u64,
    pools: BTreeMap<PoolKey, Pool>,
    /// The workers with a task that serves or uses a service.
    pub(super) members: BTreeMap<NodeId, Member>,
    /// The ids of each site's members, in order.
    pub(super) sites: BTreeMap<Arc<str>, Vec<NodeId>>,
    /// The apps that may connect to each service that is served or used; `None` if it is not declared.
    pub(super) rights: BTreeMap<Arc<str>, Option<BTreeSet<String>>>,
}

/// A service, with the instance and the site to which the providers are restricted, if any.
type PoolKey = (Arc<str>, Option<Arc<str>>, Option<Arc<str>>);

/// Identifies a task by its worker and instance.
pub(super) type TaskKey = (NodeId, Arc<str>);

/// The assigned tasks that can serve one kind of request, in the order of their workers' ids.
#[derive(Debug, Default)]
pub(super) struct Pool {
    pub(super) all: Vec<TaskKey>,
    /// Those that were ready. A rotation over `all` would favor the providers that follow one that is not.
    pub(super) ready: Vec<TaskKey>,
}

impl ServiceIndex {
    /// Builds the index. The time is linear in the number of tasks.
    pub fn new(state: &State) -> Self {
        let mut index = Self { applied: state.applied(), ..Self::default() };
        if state.has_services() {
            for node in state.nodes().workers() {
                index.add_worker(state, node);
            }
        }
        index
    }

    /// The providers of an upstream, in one site or anywhere.
    pub(super) fn pool(&self, upstream: &Upstream, site: Option<&str>) -> Option<&Pool> {
        let instance = upstream.instance.as_deref().map(Arc::from);
        self.pools.get(&(upstream.service.as_str().into(), instance, site.map(Arc::from)))
    }

    fn add_worker(&mut self, state: &State, node: &Node) {
        let mut member = Member::default();
        let site: Option<Arc<str>> = state.site_of(node).map(Arc::from);
        for task in state.flows.tasks.on(node.id) {
            // A task counts until it has exited, and with a version that it may switch to while it is offline.
            for settings in state.possible_settings(task) {
                for name in settings.serves.keys() {
                    let service = self.add_service(state, &full_name(&task.app, name));
                    member.serves.insert((service, task.instance.clone()));
                }
                for upstream in settings.uses.values() {
                    self.add_service(state, &upstream.service);
                    member.uses.insert((upstream.clone(), task.app.clone()));
                }
            }
            let running = state.running_settings(task).filter(|_| task.assigned);
            for name in running.into_iter().flat_map(|settings| settings.serves.keys()) {
                let service = self.add_service(state, &full_name(&task.app, name));
                let key = (node.id, task.instance.as_str().into());
                self.add_provider(&service, site.as_ref(), &key, state.not_ready(task, node).is_none());
            }
        }
        if member.serves.is_empty() && member.uses.is_empty() {
            return;
        }
        if let Some(site) = site {
            self.sites.entry(Arc::clone(&site)).or_default().push(node.id);
            member.identity = Some(SiteIdentity::new(state, node, site));
        }
        self.members.insert(node.id, member);
    }

    /// Records a service's rights, and returns the shared copy of its name.
    fn add_service(&mut self, state: &State, service: &str) -> Arc<str> {
        if let Some((name, _)) = self.rights.get_key_value(service) {
            return Arc::clone(name);
        }
        let name: Arc<str> = service.into();
        self.rights.insert(Arc::clone(&name), state.service_rights(service));
        name
    }

    /// Adds a provider to each pool that it belongs to.
    fn add_provider(&mut self, service: &Arc<str>, site: Option<&Arc<str>>, task: &TaskKey, is_ready: bool) {
        for instance in [None, Some(&task.1)] {
            for site in std::iter::once(None).chain(site.map(Some)) {
                let pool = self.pools.entry((Arc::clone(service), instance.cloned(), site.cloned())).or_default();
                pool.all.push(task.clone());
                if is_ready {
                    pool.ready.push(task.clone());
                }
            }
        }
    }
}
