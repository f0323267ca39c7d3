//! The archives of app versions, as workers ask for them.

use crate::flows::Flows;
use crate::flows::record::AppVersion;
use crate::flows::tables::{Apps, Tasks};
use longshore_wire::level::FIRST;
use longshore_wire::{Digest, NodeId};

/// Answers which archives a worker may have.
#[derive(Clone, Copy)]
pub struct Archives<'a> {
    apps: &'a Apps,
    tasks: &'a Tasks,
}

impl<'a> Archives<'a> {
    /// The app version with an archive that a worker has or wants. The apps of the worker's tasks are searched first, so
    /// that the cost of a rollout does not grow with the number of other apps.
    pub fn version(self, worker: NodeId, digest: Digest) -> Option<&'a AppVersion> {
        let own_apps = self.tasks.on(worker).filter_map(|task| self.apps.get(&task.app));
        own_apps.chain(self.apps.iter()).flat_map(|app| app.versions.values()).find(|version| version.digest == digest)
    }

    /// The feature level that a worker needs for the app in this archive.
    pub fn level_of(self, worker: NodeId, digest: Digest) -> u32 {
        self.version(worker, digest).map_or(FIRST, |version| version.manifest.level())
    }

    /// Whether a worker may download an archive: it has a task of the app, or the archive has a request with an
    /// `entry`, which runs on any worker.
    pub fn may_download(self, worker: NodeId, digest: Digest) -> bool {
        self.apps.iter().any(|app| {
            app.versions.values().filter(|version| version.digest == digest).any(|version| {
                version.manifest.requests.values().any(|request| !request.entry.is_empty())
                    || self.tasks.on(worker).any(|task| task.app == app.name)
            })
        })
    }
}

impl Flows {
    pub const fn archives(&self) -> Archives<'_> {
        Archives { apps: &self.apps, tasks: &self.tasks }
    }
}
