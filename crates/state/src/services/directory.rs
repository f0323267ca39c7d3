//! Computes the [`ServiceDirectory`] of each worker, with which it connects services without the control nodes.

use super::index::ServiceIndex;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::service::{PairSecret, Reach, ServiceDirectory, SitePeer, Upstream};
use longshore_wire::{ClusterUri, NodeId, encode};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of workers with services in a site that has direct connections. A larger site uses the relay,
/// because the number of pairs grows quadratically.
pub const MAX_SITE_WORKERS: usize = 1024;

/// Separates pair secrets from any other use of the cluster's secret key.
const PAIR_CONTEXT: &str = "longshore site pair 1";

/// The facts about one worker that directories depend on. Readiness is not one of them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    /// The services of its tasks, each with the instance.
    pub(super) serves: BTreeSet<(Arc<str>, String)>,
    /// The upstreams of its tasks, each with the app.
    pub(super) uses: BTreeSet<(Upstream, String)>,
    /// `None` for a worker without a site.
    pub(super) identity: Option<SiteIdentity>,
}

/// How the other workers of a site know a worker.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SiteIdentity {
    site: Arc<str>,
    name: String,
    addresses: Arc<[ClusterUri]>,
    /// The name of its credential.
    credential: Arc<str>,
    /// The credential's salt, which a rotation preserves. A later credential of the same name has another one.
    salt: Vec<u8>,
    /// Set while the worker is disconnected, if the secret key has ever been replaced. It may then hold pair secrets
    /// from an earlier key, and peers before 0.6.0 store only one.
    may_hold_old_secrets: bool,
}

impl SiteIdentity {
    pub(super) fn new(state: &State, node: &Node, site: Arc<str>) -> Self {
        let secret = state.auth().credential(&node.credential).and_then(|credential| credential.secrets.last());
        Self {
            site,
            name: node.name.clone(),
            addresses: Arc::clone(&node.site_addresses),
            credential: Arc::clone(&node.credential),
            salt: secret.map(|secret| secret.verifier.salt.clone()).unwrap_or_default(),
            may_hold_old_secrets: node.is_disconnected() && state.flows.secrets().keys().len() > 1,
        }
    }
}

impl Member {
    /// The full names of the services that its tasks serve or use.
    fn services(&self) -> impl Iterator<Item = &str> {
        let used = self.uses.iter().map(|(upstream, _)| upstream.service.as_str());
        self.serves.iter().map(|(service, _)| &**service).chain(used)
    }

    /// Iterates over the uses of this worker that `provider` can serve, as (service, instance, the caller's app).
    fn uses_of<'a>(&'a self, provider: &'a Self) -> impl Iterator<Item = (&'a str, &'a str, &'a str)> {
        self.uses.iter().filter(|(upstream, _)| upstream.reach != Reach::Machine).flat_map(|(upstream, app)| {
            let matching = provider.serves.iter().filter(|(service, instance)| {
                **service == *upstream.service && upstream.instance.as_ref().is_none_or(|only| only == instance)
            });
            matching.map(|(service, instance)| (&**service, instance.as_str(), app.as_str()))
        })
    }

    fn site(&self) -> Option<&str> {
        self.identity.as_ref().map(|identity| &*identity.site)
    }
}

impl ServiceIndex {
    /// Whether a task of this worker serves or uses a service.
    pub fn has_worker(&self, worker: NodeId) -> bool {
        self.members.contains_key(&worker)
    }

    /// Iterates over the workers with a task that serves or uses a service.
    pub fn workers(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied()
    }

    /// Whether any two workers may connect directly, and so need a pair secret.
    pub fn needs_pair_secrets(&self) -> bool {
        let identity = |worker: &NodeId| self.members.get(worker)?.identity.as_ref();
        let listens = |worker: &NodeId| identity(worker).is_some_and(|identity| !identity.addresses.is_empty());
        self.sites.values().any(|workers| workers.len() > 1 && workers.iter().any(listens))
    }

    /// The directory of a worker whose session has authenticated with `credential`. `derive` computes a pair's secret
    /// from bytes that identify the pair, and are the same for both of its workers.
    pub fn directory(
        &self,
        worker: NodeId,
        credential: &str,
        derive: impl Fn(&[u8]) -> Option<PairSecret>,
    ) -> ServiceDirectory {
        let mut directory = ServiceDirectory { index: self.applied, ..ServiceDirectory::default() };
        let Some(member) = self.members.get(&worker) else { return directory };
        let rights = |service: &str| Some((service.to_owned(), self.rights.get(service)?.clone()?));
        directory.rights = member.services().filter_map(rights).collect();
        // The worker's record may stem from another session than this one.
        let Some(own) = member.identity.as_ref().filter(|own| *own.credential == *credential) else { return directory };
        directory.site = Some(own.site.to_string());

        let site = self.sites.get(&own.site).filter(|workers| workers.len() <= MAX_SITE_WORKERS);
        for node in site.into_iter().flatten().copied().filter(|node| *node != worker) {
            let Some(other @ Member { identity: Some(peer), .. }) = self.members.get(&node) else { continue };
            let provides: BTreeSet<_> =
                member.uses_of(other).map(|(service, instance, _)| (service.to_owned(), instance.to_owned())).collect();
            let callers = other.uses_of(member).filter(|_| !own.addresses.is_empty());
            let apps: BTreeSet<_> = callers.map(|(_, _, app)| app.to_owned()).collect();
            if provides.is_empty() && apps.is_empty() {
                continue;
            }
            let mut pair = [(worker, &*own.credential, &own.salt), (node, &*peer.credential, &peer.salt)];
            pair.sort();
            let secret =
                if peer.may_hold_old_secrets { None } else { derive(&encode(&(PAIR_CONTEXT, &*own.site, pair))) };
            directory.peers.push(SitePeer {
                node,
                name: peer.name.clone(),
                addresses: peer.addresses.to_vec(),
                secret,
                previous_secrets: Vec::new(),
                provides,
                apps,
            });
        }
        directory
    }

    /// The workers whose directory may differ from the one that `earlier` computes.
    pub fn changed_workers(&self, earlier: &Self) -> BTreeSet<NodeId> {
        let mut changed = BTreeSet::new();
        let mut changed_sites = BTreeSet::new();
        for (index, other) in [(self, earlier), (earlier, self)] {
            for (worker, member) in &index.members {
                if other.members.get(worker) != Some(member) {
                    changed.insert(*worker);
                    changed_sites.extend(member.site());
                } else if member.services().any(|service| index.rights.get(service) != other.rights.get(service)) {
                    changed.insert(*worker);
                }
            }
        }
        changed.extend(changed_sites.into_iter().filter_map(|site| self.sites.get(site)).flatten());
        changed
    }
}
