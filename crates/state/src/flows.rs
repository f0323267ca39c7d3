//! Apps, instances, tasks, rollouts and data locations.

pub(crate) mod apps;
mod archives;
pub(crate) mod assign;
mod catalog;
pub(crate) mod change_failure;
mod condition;
pub(crate) mod data;
pub(crate) mod data_from;
pub(crate) mod delivery;
pub(crate) mod deployments;
pub(crate) mod exclusive;
mod failed_jobs;
pub(crate) mod failed_runs;
pub(crate) mod groups;
pub(crate) mod hand_run;
pub(crate) mod image_pins;
pub(crate) mod instances;
mod min_ready;
pub(crate) mod numbered_specs;
pub(crate) mod options;
pub(crate) mod overdue;
pub(crate) mod record;
pub(crate) mod replay;
pub(crate) mod reports;
pub(crate) mod reservations;
pub(crate) mod restore;
mod retention;
pub(crate) mod rights;
pub(crate) mod rollout;
mod schedules;
pub(crate) mod secrets;
pub(crate) mod sites;
mod stability;
pub(crate) mod stops;
pub(crate) mod tables;
pub(crate) mod tasks;
mod topics;
pub(crate) mod vacancies;
mod verdict;
pub(crate) mod view;

use crate::auth::Auth;
use crate::flows::data::Locations;
use crate::flows::failed_runs::FailedRuns;
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::flows::tasks::Task;
use crate::flows::vacancies::Vacancies;
use crate::nodes::Nodes;
use crate::nodes::cluster::Cluster;
use crate::outcome::ApplyContext;
use crate::secrets::Secrets;
use longshore_wire::TaskId;
use std::fmt;

/// The layer of the replicated state that adds apps, instances and tasks to [`Auth`].
#[derive(Clone, Default)]
pub struct Flows {
    pub(crate) auth: Auth,
    pub(crate) apps: Apps,
    pub(crate) instances: Instances,
    pub(crate) tasks: Tasks,
    /// The workers on which instances have left data.
    pub(crate) locations: Locations,
    pub(crate) secrets: Secrets,
    pub(crate) vacancies: Vacancies,
    pub(crate) failed_runs: FailedRuns,
}

impl fmt::Debug for Flows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flows").finish_non_exhaustive()
    }
}

impl Flows {
    pub const fn auth(&self) -> &Auth {
        &self.auth
    }

    pub const fn nodes(&self) -> &Nodes {
        &self.auth.nodes
    }

    pub(crate) const fn nodes_mut(&mut self) -> &mut Nodes {
        &mut self.auth.nodes
    }

    /// The cluster's current feature level.
    pub fn level(&self) -> u32 {
        self.nodes().level()
    }

    /// The cluster record; `None` before the cluster is bootstrapped.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.nodes().cluster()
    }

    pub(crate) fn next_revision(&mut self, ctx: ApplyContext) -> u64 {
        self.nodes_mut().next_revision(ctx)
    }

    pub const fn apps(&self) -> &Apps {
        &self.apps
    }

    pub const fn instances(&self) -> &Instances {
        &self.instances
    }

    pub const fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    pub const fn locations(&self) -> &Locations {
        &self.locations
    }

    pub fn task(&self, id: &TaskId) -> Option<&Task> {
        self.tasks.get(self.nodes(), id)
    }
}
