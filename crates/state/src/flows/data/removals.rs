//! Records app removals. Workers set the data of a removed app aside, and delete it only after a purge.
//!
//! Each removal has a revision, and applies only to data from before it. This holds even on a worker that learns of the
//! removal after the app was redeployed.

use crate::flows::Flows;
use crate::flows::tables::Apps;
use crate::nodes::Nodes;
use crate::nodes::cluster::{AppRemoval, Deletion};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::data::{Removal, RemovalAction};
use longshore_wire::level::SAFE_DEFAULTS;
use std::sync::Arc;

/// Maximum number of recorded removals. After one is evicted, workers that have not yet deleted its data retain it.
const MAX_REMOVALS: usize = 1024;
/// See [`Deletion::At`].
const LEGACY_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// Answers which apps were removed, and what workers may do with their data.
#[derive(Clone, Copy)]
pub struct Removals<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
}

impl Removals<'_> {
    /// The recorded `app remove` operations for an app, oldest first, each with what workers must do with its data.
    pub fn of_app(self, app: &str) -> Vec<Removal> {
        let redeployed = self.apps.get(app).is_some();
        let removal = |revision, action| Removal { app: app.to_owned(), revision, action, redeployed };
        let recorded = self.nodes.removals_of(app).map(|entry| match entry.deletion {
            Deletion::Purge => removal(entry.revision, RemovalAction::Purge),
            Deletion::At(_) | Deletion::Never => removal(entry.revision, RemovalAction::SetAside),
        });
        let mut removals: Vec<_> = recorded.collect();
        if removals.is_empty() && self.was_removed(app) {
            removals.push(removal(0, RemovalAction::SetAside));
        }
        removals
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

    /// Removes an app, and has its data set aside.
    pub(crate) fn remove_app_keeping_data(&mut self, ctx: ApplyContext, app: &str) -> Outcome {
        self.remove_app(app)?;
        if self.level() >= SAFE_DEFAULTS {
            self.record_removal(ctx, app, Deletion::Never);
        } else if self.nodes().tracks_data() {
            self.record_removal(ctx, app, Deletion::At(ctx.now_ms.saturating_add(LEGACY_RETENTION_MS)));
        }
        Ok(Reply::Done)
    }

    /// Removes an app and its secrets, and marks its data for immediate deletion. Also accepts an app that was already
    /// removed.
    pub(crate) fn purge_app(&mut self, ctx: ApplyContext, app: &str) -> Outcome {
        if self.apps.get(app).is_some() || self.removals().of_app(app).is_empty() {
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
