//! [`Discovery`], the crate's entry point: resolves URIs and caches the last good resolution of each.

use crate::dns::NameServers;
use crate::walk::walk;
use crate::{Resolution, Resolve, ResolverOptions, Step};
use futures_util::future::BoxFuture;
use longshore_spawn::JoinSet;
use longshore_wire::ClusterUri;
use rand::seq::SliceRandom as _;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tracing::{debug, info, warn};

/// Maximum number of URIs with a cached resolution. A node resolves only the URIs of its configuration and its peers;
/// the limit bounds memory if a caller generates URIs.
const MAX_CACHED_URIS: usize = 1024;

/// Why resolution produced no endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// DNS responded, but there is no address.
    #[error("{uri}: no address found ({tried}); check the DNS zone, or specify an IP address")]
    NotFound {
        uri: ClusterUri,
        /// The queries and their answers, on one line.
        tried: String,
        /// The same queries, one step each.
        steps: Vec<Step>,
    },
    /// DNS is not responding, and no earlier resolution is cached.
    #[error("{uri}: DNS does not answer ({reason}), and no earlier result is cached; check the name servers")]
    Unreachable {
        uri: ClusterUri,
        /// The first query that failed, and why.
        reason: String,
        /// The queries that were made, one step each.
        steps: Vec<Step>,
    },
    /// DNS offers only plaintext transports to a node that requires encryption.
    #[error(
        "{0}: DNS offers only unencrypted transports, but this node has a setting for TLS or has reached the cluster encrypted; check the name servers, or name the transport in cluster.discovery"
    )]
    OnlyPlaintext(ClusterUri),
    /// The list of URIs is empty.
    #[error("no cluster URI is configured; set cluster.discovery")]
    NoUris,
    /// Every one of several URIs failed.
    #[error("none of the cluster's URIs resolves to an address: {0}")]
    AllFailed(String),
}

/// Resolves cluster URIs. Cheap to clone; clones share the cache of last good resolutions.
#[derive(Clone)]
pub struct Discovery {
    resolver: Arc<dyn Resolve>,
    /// Whether a name that DNS cannot resolve is left for the outbound proxy to resolve.
    proxy_resolves: bool,
    /// See [`Discovery::require_encryption`].
    requires_encryption: Arc<AtomicBool>,
    cache: Arc<Mutex<HashMap<ClusterUri, CacheEntry>>>,
}

/// The last successful resolution of a URI.
struct CacheEntry {
    resolution: Resolution,
    resolved_at: Instant,
    /// Whether the current DNS outage has already been logged.
    outage_logged: bool,
}

impl Discovery {
    /// Creates a `Discovery` that queries the name servers in `options`.
    pub fn new(options: ResolverOptions) -> Self {
        let proxy_resolves = options.proxy_resolves;
        let requires_encryption = Arc::new(options.requires_encryption.into());
        Self { proxy_resolves, requires_encryption, ..Self::with_resolver(Arc::new(NameServers(options))) }
    }

    /// Creates a `Discovery` that queries a custom resolver.
    pub fn with_resolver(resolver: Arc<dyn Resolve>) -> Self {
        Self { resolver, proxy_resolves: false, requires_encryption: Arc::default(), cache: Arc::default() }
    }

    /// From now on, resolves a URI to a plaintext transport only if the URI itself names one. This applies to all clones.
    pub fn require_encryption(&self) {
        self.requires_encryption.store(true, Ordering::Relaxed);
    }

    /// Resolves `uri` with fresh DNS queries. While DNS is not responding, returns the last good resolution, marked
    /// stale.
    ///
    /// An endpoint's host is the name that its address was resolved from, which is the SRV target if there is an SRV
    /// record. TLS verifies that name, so certificates name the nodes and not the cluster.
    ///
    /// # Errors
    /// [`DiscoveryError::NotFound`] if DNS responds without an address, or [`DiscoveryError::Unreachable`] if DNS does
    /// not respond and no earlier resolution is cached.
    pub fn resolve<'a>(&'a self, uri: &'a ClusterUri) -> BoxFuture<'a, Result<Resolution, DiscoveryError>> {
        Box::pin(async move {
            match self.resolve_via_dns(uri).await {
                Err(error) if self.proxy_resolves && uri.ip().is_none() => {
                    debug!(%uri, %error, "DNS resolution failed; deferring to the outbound proxy");
                    Ok(Resolution::deferred_to_proxy(uri, error.to_string()))
                }
                result => self.without_downgrade(uri, result?),
            }
        })
    }

    /// Removes the plaintext endpoints that DNS has chosen, if encryption is required. DNS is not authenticated.
    fn without_downgrade(&self, uri: &ClusterUri, found: Resolution) -> Result<Resolution, DiscoveryError> {
        let requires_encryption = self.requires_encryption.load(Ordering::Relaxed) || uri.tls_verify.is_some();
        if uri.transport.is_some() || !requires_encryption {
            return Ok(found);
        }
        let all = found.endpoints.into_iter().zip(found.trails);
        let (endpoints, trails): (Vec<_>, _) = all.filter(|(endpoint, _)| endpoint.transport.is_encrypted()).unzip();
        if endpoints.is_empty() {
            return Err(DiscoveryError::OnlyPlaintext(uri.clone()));
        }
        Ok(Resolution { endpoints, trails, ..found })
    }

    /// Resolves `uri` through DNS or the cache, without deferring to the outbound proxy.
    async fn resolve_via_dns(&self, uri: &ClusterUri) -> Result<Resolution, DiscoveryError> {
        let has_cached = self.lock().contains_key(uri);
        let (resolution, failure) = walk(&*self.resolver, uri, has_cached).await;
        if let Some(reason) = failure {
            return self.add_last_good(uri, &reason, resolution);
        }
        if resolution.endpoints.is_empty() {
            let tried = resolution.steps.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
            return Err(DiscoveryError::NotFound { uri: uri.clone(), tried, steps: resolution.steps });
        }
        self.store_in_cache(uri, &resolution);
        Ok(resolution)
    }

    /// Resolves several URIs concurrently. The URIs are shuffled, so that a fleet that shares one list spreads its
    /// load. The endpoints of each URI stay together, and duplicates are removed.
    ///
    /// # Errors
    /// Fails only if no URI resolves.
    pub fn resolve_all<'a>(&'a self, uris: &'a [ClusterUri]) -> BoxFuture<'a, Result<Resolution, DiscoveryError>> {
        Box::pin(async move {
            let mut lookups = JoinSet::new();
            for uri in uris {
                let discovery = self.clone();
                let uri = uri.clone();
                lookups.spawn(async move { discovery.resolve(&uri).await });
            }
            let mut results = lookups.join_all().await;
            results.shuffle(&mut rand::rng());
            let mut all = Resolution::default();
            let mut errors = Vec::new();
            for result in results {
                match result {
                    Ok(resolution) => all.append(resolution),
                    Err(error) => errors.push(error),
                }
            }
            match errors.len() {
                _ if !all.endpoints.is_empty() => Ok(all),
                0 => Err(DiscoveryError::NoUris),
                1 => Err(errors.remove(0)),
                _ => Err(DiscoveryError::AllFailed(
                    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
                )),
            }
        })
    }

    /// Caches a successful resolution. Logs if the zone newly offers plaintext transports, or if a DNS outage is over.
    fn store_in_cache(&self, uri: &ClusterUri, current: &Resolution) {
        let mut entries = self.lock();
        if entries.len() >= MAX_CACHED_URIS && !entries.contains_key(uri) {
            return;
        }
        let previous = entries.insert(
            uri.clone(),
            CacheEntry { resolution: current.clone(), resolved_at: Instant::now(), outage_logged: false },
        );
        drop(entries);
        let has_plaintext =
            |result: &Resolution| result.endpoints.iter().any(|endpoint| !endpoint.transport.is_encrypted());
        let had_plaintext = previous.as_ref().is_some_and(|entry| has_plaintext(&entry.resolution));
        if uri.transport.is_none() && has_plaintext(current) && !had_plaintext {
            warn!(%uri, "the DNS zone offers plaintext transports (LS+D2T or LS+D2W); remove its records to forbid them");
        }
        if previous.is_some_and(|entry| entry.outage_logged) {
            info!(%uri, "DNS is responding again");
        }
    }

    /// Appends the cached resolution to the partial one that was obtained before DNS failed.
    fn add_last_good(
        &self,
        uri: &ClusterUri,
        reason: &str,
        mut partial: Resolution,
    ) -> Result<Resolution, DiscoveryError> {
        if let Some(entry) = self.lock().get_mut(uri) {
            let age_s = entry.resolved_at.elapsed().as_secs();
            // Warn once per outage: a disconnected worker resolves every few seconds.
            if entry.outage_logged {
                debug!(%uri, reason, age_s, "DNS is still not responding");
            } else {
                entry.outage_logged = true;
                warn!(%uri, reason, age_s, "DNS does not answer; using the last known addresses");
            }
            partial.append(Resolution { steps: Vec::new(), ..entry.resolution.clone() });
        }
        if partial.endpoints.is_empty() {
            return Err(DiscoveryError::Unreachable {
                uri: uri.clone(),
                reason: reason.to_owned(),
                steps: partial.steps,
            });
        }
        partial.stale = true;
        Ok(partial)
    }

    /// Locks the cache of last successful resolutions.
    fn lock(&self) -> MutexGuard<'_, HashMap<ClusterUri, CacheEntry>> {
        // The cache is consistent even if the lock is poisoned, because nothing panics in the middle of an update.
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
