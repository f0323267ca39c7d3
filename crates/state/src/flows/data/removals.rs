//! Records app removals, and decides when workers may delete the apps' data.
//!
//! Each removal has a revision, and applies only to data from before it. This holds even on a worker that learns of the
//! removal after the app was redeployed.

use crate::flows::Flows;
use crate::flows::tables::Apps;
use crate::nodes::Nodes;
use crate::nodes::cluster::{AppRemoval, Deletion};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::data::{RETENTION_DAYS, Removal, RemovalAction};
use std::sync::Arc;

/// Maximum number of recorded removals. After one is evicted, workers that have not yet deleted its data retain it.
const MAX_REMOVALS: usize = 1024;
/// How long workers retain the data of a removed app.
const RETENTION_MS: u64 = RETENTION_DAYS * 24 * 3600 * 1000;

/// Answers which apps were removed, and what workers may do with their data.
#[derive(Clone, Copy)]
pub struct Removals<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
}

impl Removals<'_> {
    /// The recorded `app remove` operations for an app, oldest first, each with what workers must do with its data at
    /// `now_ms`.
    pub fn of_app(self, app: &str, now_ms: u64) -> Vec<Removal> {
        let redeployed = self.apps.get(app).is_some();
        let removal = |revision, action| Removal { app: app.to_owned(), revision, action, redeployed };
        let recorded = self.nodes.removals_of(app).map(|entry| match entry.deletion {
            Deletion::Purge => removal(entry.revision, RemovalAction::Purge),
            Deletion::At(time) if time <= now_ms => removal(entry.revision, RemovalAction::Expire),
            Deletion::At(_) | Deletion::Cancelled => removal(entry.revision, RemovalAction::SetAside),
        });
        let mut removals: Vec<_> = recorded.collect();
        if removals.is_empty() && self.was_removed(app) {
            removals.push(removal(0, RemovalAction::SetAside));
        }
        removals
    }

    /// When workers delete the data that was retained after the app's removal at `revision`, in Unix milliseconds;
    /// `None` if only a command deletes it.
    pub fn data_expiry(self, app: &str, revision: u64, now_ms: u64) -> Option<u64> {
        let due = self.nodes.removals_of(app).filter_map(|removal| match removal.deletion {
            Deletion::At(time) if removal.revision == revision => Some(time),
            Deletion::Purge if removal.revision >= revision => Some(now_ms),
            _ => None,
        });
        due.min()
    }

    /// Whether a worker of release 0.1.0 may be notified of the app's removal, upon which it deletes all the app's
    /// data.
    pub fn may_delete_data(self, app: &str, now_ms: u64) -> bool {
        let is_due = |last: &Removal| last.action != RemovalAction::SetAside;
        self.apps.get(app).is_none() && self.of_app(app, now_ms).last().is_some_and(is_due)
    }

    /// Whether an operator removed this app. An app that is merely absent may have been deployed after a restored
    /// snapshot.
    pub fn was_removed(self, app: &str) -> bool {
        self.apps.get(app).is_none()
            && self.nodes.cluster().is_some_and(|cluster| cluster.removed_apps.iter().any(|name| name == app))
    }
}

impl Flows {
    pub const fn removals(&self) -> Removals<'_> {
        Removals { nodes: self.nodes(), apps: &self.apps }
    }

    /// Removes an app, and schedules the deletion of its data after the retention period.
    pub(crate) fn remove_app_keeping_data(&mut self, ctx: ApplyContext, app: &str) -> Outcome {
        self.remove_app(app)?;
        if self.nodes().tracks_data() {
            self.record_removal(ctx, app, Deletion::At(ctx.now_ms.saturating_add(RETENTION_MS)));
        }
        Ok(Reply::Done)
    }

    /// Removes an app and its secrets, and marks its data for immediate deletion. Also accepts an app that was already
    /// removed.
    pub(crate) fn purge_app(&mut self, ctx: ApplyContext, app: &str) -> Outcome {
        if self.apps.get(app).is_some() || self.removals().of_app(app, ctx.now_ms).is_empty() {
            self.remove_app(app)?;
        }
        self.purge_secrets(app);
        self.record_removal(ctx, app, Deletion::Purge);
        Ok(Reply::Done)
    }

    /// Records an app's removal under a new revision, and removes the app's data locations.
    fn record_removal(&mut self, ctx: ApplyContext, app: &str, deletion: Deletion) {
        let revision = self.next_revision(ctx);
        self.locations.remove_where(|location| location.app == app);
        self.locations.known = self.locations.known.clone().into_iter().filter(|(key, _)| key.2 != app).collect();
        let Some(cluster) = self.nodes_mut().cluster.as_mut().map(Arc::make_mut) else { return };
        cluster.removals.retain(|earlier| earlier.app != app || deletion != Deletion::Purge);
        cluster.removals.push(AppRemoval { app: app.to_owned(), revision, deletion });
        if cluster.removals.len() > MAX_REMOVALS {
            cluster.removals.remove(0);
        }
    }
}
