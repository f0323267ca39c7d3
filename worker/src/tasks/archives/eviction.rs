//! Decides which archives the disk budget may evict: those that no task or request needs, or is about to.

use super::base::app_name;
use super::{Archives, CacheState};
use crate::budget::Evictable;
use longshore_wire::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// How long a new archive waits for the task that it was downloaded for.
const ARRIVAL_GRACE: Duration = Duration::from_secs(60);

/// The reasons to keep archives.
#[derive(Default)]
pub(super) struct Claims {
    /// The running, staged and last good versions of all tasks. `None` until the supervisor has recovered its tasks.
    tasks: Option<BTreeSet<Digest>>,
    /// Each request handler holds a clone.
    requests: BTreeMap<Digest, Arc<()>>,
    /// When each archive arrived that no task has needed yet.
    pub(super) arrivals: BTreeMap<Digest, Instant>,
}

impl Claims {
    fn contains(&self, digest: Digest) -> bool {
        self.tasks.as_ref().is_none_or(|tasks| tasks.contains(&digest))
            || self.requests.get(&digest).is_some_and(|pin| Arc::strong_count(pin) > 1)
            || self.arrivals.get(&digest).is_some_and(|arrived_at| arrived_at.elapsed() < ARRIVAL_GRACE)
    }
}

impl Archives {
    /// Sets the archives that tasks run, or may start.
    pub(crate) fn set_needed(&self, digests: BTreeSet<Digest>) {
        let CacheState { claims, last_used, .. } = &mut *self.state();
        // An archive starts to age when its last task releases it.
        last_used.extend(claims.tasks.iter().flatten().map(|digest| (*digest, Instant::now())));
        claims.arrivals.retain(|digest, arrived_at| !digests.contains(digest) && arrived_at.elapsed() < ARRIVAL_GRACE);
        claims.tasks = Some(digests);
    }

    /// Protects an archive from eviction until the result is dropped.
    pub(crate) fn pin(&self, digest: Digest) -> Arc<()> {
        let requests = &mut self.state().claims.requests;
        requests.retain(|_, pin| Arc::strong_count(pin) > 1);
        Arc::clone(requests.entry(digest).or_default())
    }

    /// An app's last used archive is on standby: after a drain or a stop, a full disk could not take it back.
    pub(super) fn unused(self: &Arc<Self>) -> Vec<Evictable> {
        let (claimed, mut unused): (Vec<_>, Vec<_>) =
            self.idle_times().into_iter().partition(|(_, digest)| self.state().claims.contains(*digest));
        if unused.is_empty() {
            return Vec::new();
        }
        unused.sort();
        let mut apps = BTreeSet::from_iter(claimed.iter().map(|(_, digest)| app_name(&self.path(*digest))));
        let now = SystemTime::now();
        let describe = |(idle_time, digest)| {
            let path = self.path(digest);
            let is_standby = apps.insert(app_name(&path));
            let archives = Arc::clone(self);
            Evictable { path, last_used: now - idle_time, is_standby, evict: Box::new(move || archives.evict(digest)) }
        };
        unused.into_iter().map(describe).collect()
    }

    fn evict(&self, digest: Digest) -> io::Result<()> {
        // A new download of this archive must not unpack into the directory that is being removed.
        let Some(_download) = self.downloader.spool.try_claim(digest) else { return Ok(()) };
        let state = self.state();
        if state.claims.contains(digest) {
            return Ok(());
        }
        // Under the lock, so that a later claim finds the archive missing, and has it downloaded again.
        self.cached.send_if_modified(|cached| cached.remove(&digest));
        drop(state);
        self.remove(digest)
    }
}
