//! The records of apps and instances.

use crate::flows::numbered_specs::Specification;
use crate::flows::options::{On, WhenLost};
use crate::flows::rollout::{Rollout, VersionWarning};
use crate::flows::schedules::Claims;
use longshore_wire::Digest;
use longshore_wire::app::Manifest;
use longshore_wire::lease::LeaseLength;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An app with all its versions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct App {
    /// Its name.
    pub name: String,
    /// The versions by number. Never empty.
    pub versions: BTreeMap<u32, AppVersion>,
}

impl App {
    /// The newest version.
    pub fn newest(&self) -> Option<&AppVersion> {
        self.versions.values().next_back()
    }
}

/// One version of an app.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppVersion {
    /// Its number, from 1.
    pub version: u32,
    /// What the archive says of itself.
    pub manifest: Arc<Manifest>,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Bytes of the archive.
    pub size: u64,
    /// When it was installed, in Unix milliseconds.
    pub installed_ms: u64,
    /// Set when it has failed in an upgrade or was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<VersionWarning>,
}

/// What an operator wants of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wanted {
    /// Its tasks run.
    Running,
    /// Its tasks are held.
    Paused,
    /// It has no tasks.
    Stopped,
}

impl Wanted {
    /// The name that scripts see.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}

/// A flow started with arguments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Instance {
    /// Its name.
    pub name: String,
    /// Log index at which it was started; another start under the same name gets a higher one.
    pub revision: u64,
    /// The app.
    pub app: String,
    /// The app's version, which new tasks get. It changes when an upgrade has succeeded.
    pub version: u32,
    /// The version of the specification before that.
    pub previous: Option<u32>,
    /// The last rollout.
    pub rollout: Option<Rollout>,
    /// The flow.
    pub flow: String,
    /// The arguments that were given.
    pub args: BTreeMap<String, Value>,
    /// What happens to a task whose worker is lost.
    pub when_lost: WhenLost,
    /// The length of its tasks' leases, if they have any.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub lease: LeaseLength,
    /// Tasks that were complete when their workers were removed. They do not run again.
    pub completed: usize,
    /// Partitions whose work is complete, and that no task holds any more.
    pub completed_partitions: BTreeSet<u32>,
    /// On how many workers.
    pub on: On,
    /// The topic whose partitions its tasks share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Which workers, as written.
    pub selector: String,
    /// What the operator wants.
    pub wanted: Wanted,
    /// When it was started, in Unix milliseconds.
    pub started_ms: u64,
    /// The newest tick of its schedule that a leased task has claimed.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub(crate) claims: Claims,
    /// Set after a restore while its tasks may run on workers that have not reported: the last revision that the snapshot knew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt_after: Option<u64>,
    /// Its specifications by number; empty until it is started or changed at feature level 6.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) specs: BTreeMap<u32, Specification>,
    /// See [`Instance::spec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<u32>,
    /// See [`Instance::previous_spec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) previous_spec: Option<u32>,
    /// The `name` of the file that has applied it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}
