//! Removed apps, and when workers may delete their data.
//!
//! A removal has a revision, so it applies to exactly the data from before it: also on a worker that hears of it only after the
//! app was deployed again.

use crate::flows::Flows;
use crate::nodes::cluster::{AppRemoval, Deletion};
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::data::{RETENTION_DAYS, Removal, RemovalAction};
use std::sync::Arc;

/// Removals that are remembered. The data of a forgotten one stays on workers that have not deleted it yet.
const MAX_REMOVALS: usize = 1024;
const RETENTION_MS: u64 = RETENTION_DAYS * 24 * 3600 * 1000;

impl Flows {
    /// The removals of an app as workers must treat them at `now_ms`, oldest first.
    pub fn removals(&self, app: &str, now_ms: u64) -> Vec<Removal> {
        let redeployed = self.app(app).is_some();
        let removal = |revision, action| Removal { app: app.to_owned(), revision, action, redeployed };
        let recorded = self.removals_of(app).map(|each| match each.deletion {
            Deletion::Purge => removal(each.revision, RemovalAction::Purge),
            Deletion::At(time) if time <= now_ms => removal(each.revision, RemovalAction::Expire),
            Deletion::At(_) | Deletion::Cancelled => removal(each.revision, RemovalAction::SetAside),
        });
        let mut removals: Vec<_> = recorded.collect();
        if removals.is_empty() && self.was_removed(app) {
            removals.push(removal(0, RemovalAction::SetAside));
        }
        removals
    }

    /// When the data that the removal at `revision` has set aside is due for deletion; `None` if only a command deletes it.
    pub fn data_expiry(&self, app: &str, revision: u64, now_ms: u64) -> Option<u64> {
        let due = self.removals_of(app).filter_map(|removal| match removal.deletion {
            Deletion::At(time) if removal.revision == revision => Some(time),
            Deletion::Purge if removal.revision >= revision => Some(now_ms),
            _ => None,
        });
        due.min()
    }

    /// Whether a worker of release 0.1.0 may hear that an app was removed. It then deletes all of the app's data.
    pub fn may_delete_data(&self, app: &str, now_ms: u64) -> bool {
        let is_due = |last: &Removal| last.action != RemovalAction::SetAside;
        self.app(app).is_none() && self.removals(app, now_ms).last().is_some_and(is_due)
    }

    /// The revision of an app's last removal, or 0.
    pub fn last_removal(&self, app: &str) -> u64 {
        self.removals_of(app).next_back().map_or(0, |removal| removal.revision)
    }

    /// A revision that no removal so far exceeds, and every later one does.
    pub fn newest_revision(&self) -> u64 {
        self.stamp
    }

    pub(crate) fn remove_app_keeping_data(&mut self, at: At, app: &str) -> Outcome {
        self.remove_app(app)?;
        if self.tracks_data() {
            self.record_removal(at, app, Deletion::At(at.now_ms.saturating_add(RETENTION_MS)));
        }
        Ok(Reply::Done)
    }

    /// Also for an app that was removed before.
    pub(crate) fn purge_app(&mut self, at: At, app: &str) -> Outcome {
        if self.app(app).is_some() || self.removals(app, at.now_ms).is_empty() {
            self.remove_app(app)?;
        }
        self.secrets.purge(app);
        self.record_removal(at, app, Deletion::Purge);
        Ok(Reply::Done)
    }

    /// A restored cluster is behind its workers: a removed app may have been deployed again, or its data restored.
    pub(crate) fn cancel_deletions(&mut self) {
        if let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut) {
            cluster.removed_apps.clear();
            cluster.removals.iter_mut().for_each(|removal| removal.deletion = Deletion::Cancelled);
        }
    }

    fn record_removal(&mut self, at: At, app: &str, deletion: Deletion) {
        let revision = self.next_stamp(at);
        self.locations.remove_where(|location| location.app == app);
        let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut) else { return };
        cluster.removals.retain(|earlier| earlier.app != app || deletion != Deletion::Purge);
        cluster.removals.push(AppRemoval { app: app.to_owned(), revision, deletion });
        if cluster.removals.len() > MAX_REMOVALS {
            cluster.removals.remove(0);
        }
    }

    fn removals_of(&self, app: &str) -> impl DoubleEndedIterator<Item = &AppRemoval> {
        self.cluster().into_iter().flat_map(|cluster| &cluster.removals).filter(move |removal| removal.app == app)
    }
}
