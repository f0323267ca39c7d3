//! Determines the app and the Unix user that an instance's data belongs to.
//!
//! Data is usually saved and loaded while its instance is stopped, and the cluster has no record of a stopped instance.

use crate::api::Context;
use crate::api::routes::requests::missing_response;
use crate::api::views::data::fan_out_request;
use crate::workers::FanOutRequest;
use futures_util::StreamExt as _;
use longshore_http::Problem;
use longshore_state::{Instance, Node, Selector, State};
use longshore_wire::Runtime;
use longshore_wire::app::check_name;
use longshore_wire::data::{DataCopy, DataPolicy, DataRequest};
use longshore_wire::{Code, Failure, decode};
use std::collections::BTreeSet;
use std::time::Duration;

/// The settings of the tasks that use a data directory.
#[derive(Default)]
pub(super) struct Workload {
    pub(super) app: String,
    /// The Unix user that the flow runs as, if not the app's own.
    pub(super) user: Option<String>,
    /// Whether the flow is a Compose project, whose files belong to many users.
    pub(super) keep_owners: bool,
    pub(super) policy: DataPolicy,
    /// Whether the app is deployed, and the caller may know that.
    is_deployed: bool,
}

pub(super) struct WorkloadLookup<'a> {
    pub(super) api: &'a Context,
    pub(super) state: &'a State,
    /// The part of the state that the caller's token covers.
    pub(super) view: &'a State,
    pub(super) worker: &'a Node,
    pub(super) caller: &'a str,
    pub(super) timeout: Duration,
}

impl WorkloadLookup<'_> {
    /// Like [`Self::resolve`], but fails unless a task could use the data.
    pub(super) async fn resolve_for_load(&self, name: &str, requested: Option<&str>) -> Result<Workload, Problem> {
        let workload = self.resolve(name, requested).await?;
        let app = &workload.app;
        if let Some(instance) = self.instance(name).filter(|instance| instance.app != *app) {
            let message = format!("the instance '{name}' belongs to the app '{}', not to '{app}'", instance.app);
            return Err(Failure::new(Code::Conflict, message).into());
        }
        if !workload.is_deployed {
            let message = match requested {
                None if app == name => format!(
                    "there is no instance '{name}'; to load its data before it is started, name its app with --app"
                ),
                _ => format!("there is no app '{app}'; deploy it before you load its data"),
            };
            return Err(Failure::new(Code::NotFound, message).into());
        }
        Ok(workload)
    }

    /// Resolves the instance `name`, given the caller's `APP` or `APP/FLOW`. The app may have been removed.
    pub(super) async fn resolve(&self, name: &str, requested: Option<&str>) -> Result<Workload, Problem> {
        if let Some(app) = name.strip_suffix("/requests") {
            check_name("app", app).map_err(Problem::invalid)?;
            let is_deployed = self.view.flows().apps().get(app).is_some();
            return Ok(Workload { app: app.to_owned(), is_deployed, ..Workload::default() });
        }
        check_name("instance", name).map_err(Problem::invalid)?;
        let (app, flow) = match requested.and_then(|text| text.split_once('/')) {
            Some((app, flow)) => (Some(app), Some(flow)),
            None => (requested, None),
        };
        if let Some(instance) = self.instance(name).filter(|instance| app.is_none_or(|app| app == instance.app)) {
            return describe(self.state, &instance.app, Some(instance.version), Some(&instance.flow));
        }
        let known_apps = self.apps_with_data(name).await?;
        let app = match (app, known_apps.first()) {
            (Some(app), _) => app,
            // An instance is named after its app by default.
            (None, None) => name,
            (None, Some(app)) if known_apps.len() == 1 => app,
            (None, Some(_)) => {
                let apps = Vec::from_iter(known_apps).join(", ");
                let message = format!("several apps have data for '{name}' ({apps}); choose one with --app");
                return Err(Failure::new(Code::Conflict, message).into());
            }
        };
        check_name("app", app).map_err(Problem::invalid)?;
        describe(if known_apps.contains(app) { self.state } else { self.view }, app, None, flow)
    }

    /// Finds a started instance. A site's view lacks one that has no task there yet, as on a machine's replacement.
    fn instance(&self, name: &str) -> Option<&Instance> {
        let instance = self.state.flows().instances().get(name)?;
        let selects_worker = Selector::parse_trusted(&instance.selector)
            .is_ok_and(|selector| self.state.nodes().select(&selector).iter().any(|node| node.id == self.worker.id));
        (selects_worker || self.view.flows().instances().get(name).is_some()).then_some(instance)
    }

    /// Returns the apps that have data of the instance on this worker, or else on record for any visible worker.
    async fn apps_with_data(&self, instance: &str) -> Result<BTreeSet<String>, Failure> {
        let request = fan_out_request(&DataRequest::List, self.caller.to_owned(), self.timeout);
        let responses =
            self.api.fan_out.collect_responses(FanOutRequest { workers: vec![self.worker.id], ..request })?;
        let (_, reply) = std::pin::pin!(responses).next().await.ok_or_else(missing_response)?;
        // The outcome of this lookup is not that of the transfer.
        let reply = reply.map_err(|failure| Failure::new(failure.code, failure.message))?;
        let copies: Vec<DataCopy> = decode(&reply)
            .map_err(|error| Failure::new(Code::Internal, format!("cannot decode the worker's response: {error}")))?;
        let mut apps: BTreeSet<_> =
            copies.into_iter().filter(|copy| copy.instance == instance).map(|copy| copy.app).collect();
        if apps.is_empty() {
            let recorded = self
                .view
                .nodes()
                .workers()
                .flat_map(|worker| self.state.flows().data().apps_with_data(instance, worker.id));
            apps.extend(recorded.map(str::to_owned));
        }
        Ok(apps)
    }
}

/// Reads the settings of a flow, by default in the newest version. Without `flow`, all flows must have the same user.
fn describe(state: &State, app: &str, version: Option<u32>, flow: Option<&str>) -> Result<Workload, Problem> {
    let mut workload = Workload { app: app.to_owned(), ..Workload::default() };
    let deployed = state
        .flows()
        .apps()
        .get(app)
        .and_then(|app| version.and_then(|number| app.versions.get(&number)).or(app.newest()));
    let Some(deployed) = deployed else { return Ok(workload) };
    let mut flows = deployed.manifest.flows.iter().filter(|(name, _)| flow.is_none_or(|flow| flow == *name));
    let Some((_, first)) = flows.next() else {
        let message = format!("the app '{app}' has no such flow; see `longshore app show {app}`");
        return Err(Failure::new(Code::NotFound, message).into());
    };
    workload.is_deployed = true;
    workload.user = first.settings.user.clone();
    let is_project = |flow| deployed.manifest.runtime_of(flow) == &Runtime::Compose;
    workload.keep_owners = is_project(first);
    workload.policy = first.data;
    for (_, other) in flows {
        if other.settings.user != workload.user || is_project(other) != workload.keep_owners {
            let message = format!("the flows of '{app}' run as different users; choose one with --app {app}/FLOW");
            return Err(Failure::new(Code::Conflict, message).into());
        }
        if other.data != workload.policy {
            workload.policy = DataPolicy::Keep;
        }
    }
    Ok(workload)
}
