//! The rules of build 650837d for apps, instances and tasks.
//!
//! Rejections that can be long retain their original text, because its length affects the deduplication cache.

use super::{Replay, SUCCESS, put_record, reject};
use crate::command::{Assign, StartInstance, TaskReport};
use crate::{records, selector};
use longshore_state::snapshot::Edit;
use longshore_state::{App, DesiredInstanceState, Distribution, Instance, Node, Outcome, Task};
use longshore_wire::app::check_name;
use longshore_wire::{Digest, NodeId};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// How many versions of an app the old build retained.
const MAX_VERSIONS: usize = 100;

/// Joins the names with commas, or returns `None` if there are none.
fn join_names<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: Vec<&str> = names.map(String::as_str).collect();
    if names.is_empty() { None } else { Some(names.join(", ")) }
}

fn reject_unknown_app(name: &str) -> io::Result<Outcome> {
    reject(format!("no app '{name}'; see `longshore app list`"))
}

impl Replay {
    /// Replays the old command that deploys an app version. The manifest needs no validation: it was checked together
    /// with its archive before the command was proposed.
    pub(super) fn install_app(&mut self, manifest: &Value, digest: Digest, size: u64) -> io::Result<Outcome> {
        let name = manifest["name"].as_str().unwrap_or_default();
        let version = match self.state.flows().apps().get(name).and_then(App::newest) {
            Some(newest) if newest.digest == digest => return SUCCESS,
            newest => newest.map_or(1, |newest| newest.version + 1),
        };
        let fields = json!({"version": version, "manifest": manifest, "digest": digest, "size": size, "installed_ms": self.now_ms});
        self.apply_edit(put_record("app_version", &fields))?;
        let mut unused: Vec<u32> =
            self.state.flows().apps().get(name).iter().flat_map(|app| app.versions.keys().copied()).collect();
        let surplus = unused.len().saturating_sub(MAX_VERSIONS);
        unused.retain(|version| {
            !self.state.flows().instances().iter().any(|instance| instance.app == name && instance.version == *version)
        });
        for version in unused.into_iter().take(surplus) {
            self.apply_edit(Edit::RemoveVersion(name.to_owned(), version))?;
        }
        SUCCESS
    }

    /// Whether the instance is not stopped, or still has tasks.
    fn is_live(&self, instance: &Instance) -> bool {
        instance.desired_state != DesiredInstanceState::Stopped
            || self.state.flows().tasks().of_instance(&instance.name).next().is_some()
    }

    pub(super) fn remove_app(&mut self, app: String) -> io::Result<Outcome> {
        if self.state.flows().apps().get(&app).is_none() {
            return reject_unknown_app(&app);
        }
        let live =
            self.state.flows().instances().iter().filter(|instance| instance.app == app && self.is_live(instance));
        if let Some(names) = join_names(live.map(|instance| &instance.name)) {
            return reject(format!("the app '{app}' still has instances: {names}; stop them first"));
        }
        self.apply_edit(Edit::RemoveApp(app))?;
        SUCCESS
    }

    pub(super) fn start_instance(&mut self, start: StartInstance) -> io::Result<Outcome> {
        let StartInstance { instance, app, flow, args: overrides, on, selector } = start;
        if check_name("instance", &instance).is_err() {
            let rule = "names are 1 to 64 of a-z 0-9 - _ . and start with a letter or digit";
            return reject(format!("instance '{instance:.80}': {rule}"));
        }
        if selector::translate(&selector).is_none()
            || self.state.flows().instances().get(&instance).is_some_and(|old| self.is_live(old))
        {
            return reject("invalid selector, or the name is taken");
        }
        let Some(newest) = self.state.flows().apps().get(&app).and_then(App::newest) else {
            return reject_unknown_app(&app);
        };
        let Some(mut args) = newest.manifest.flows.get(&flow).map(|flow| flow.args.clone()) else {
            let known = join_names(newest.manifest.flows.keys()).unwrap_or_default();
            return reject(format!("the app '{app}' has no flow '{flow}'; its flows are {known}"));
        };
        if let Some(unknown) = join_names(overrides.keys().filter(|name| !args.contains_key(*name))) {
            let known = join_names(args.keys()).unwrap_or_else(|| "none".to_owned());
            return reject(format!("the flow '{flow}' has no argument {unknown}; it takes {known}"));
        }
        args.extend(overrides);
        if let Some(missing) = join_names(args.keys().filter(|name| args[*name].is_null())) {
            return reject(format!("the flow '{flow}' needs the argument {missing}; give it with --arg"));
        }
        let fields = json!({
            "name": instance, "app": app, "version": newest.version, "flow": flow, "args": args, "on": on,
            "selector": selector, "wanted": "running", "started_ms": self.now_ms, "revision": self.next_stamp()?,
        });
        self.apply_edit(put_record("instance", &records::convert_instance(fields)))?;
        SUCCESS
    }

    pub(super) fn stop_instance(&mut self, name: &str) -> io::Result<Outcome> {
        if self.state.flows().instances().get(name).is_none() {
            return reject(format!("no instance '{name}'; see `longshore flow list`"));
        }
        self.must_run(&json!({"set_instance": {"instance": name, "wanted": "stopped"}}))?;
        // In the old build a stop did not consume a revision.
        self.apply_edit(Edit::LastRevision(self.stamp))?;
        SUCCESS
    }

    /// Replays a placement decision, which adds and drops tasks of one instance.
    pub(super) fn assign(&mut self, assign: Assign) -> io::Result<Outcome> {
        let Assign { instance, revision, add, drop } = assign;
        let unchanged =
            self.state.flows().instances().get(&instance).filter(|current| {
                current.revision == revision && current.desired_state != DesiredInstanceState::Stopped
            });
        let limit = match unchanged.map(|current| current.on) {
            None => return reject("the instance has changed"),
            Some(Distribution::One) => 1,
            Some(Distribution::Count(count)) => count.get() as usize,
            Some(_) => usize::MAX,
        };
        let assigned: BTreeMap<_, _> =
            self.state.flows().tasks().of_instance(&instance).map(|task| (task.node, task.assigned)).collect();
        let add: BTreeSet<NodeId> = add.into_iter().filter(|node| assigned.get(node) != Some(&true)).collect();
        let (stopping, new): (Vec<NodeId>, Vec<NodeId>) = add.iter().partition(|node| assigned.contains_key(node));
        let are_workers = add.iter().all(|node| self.state.nodes().node(*node).is_some_and(Node::is_worker));
        if !are_workers || (!add.is_empty() && assigned.len() + new.len() > limit) {
            return reject("unknown worker, or too many tasks");
        }
        // The old build immediately replaced a task that was still stopping.
        for node in stopping {
            self.apply_edit(Edit::RemoveTask(instance.clone(), node))?;
        }
        let moves: Vec<_> = add.iter().map(|node| (node, "add")).collect();
        self.must_run(&json!({"assign": {"instance": instance, "revision": revision, "moves": moves}}))?;
        self.next_stamp()?;
        self.apply_edit(Edit::Unassign(instance, drop))?;
        SUCCESS
    }

    /// Replays a worker's report of its task statuses.
    pub(super) fn report_tasks(&mut self, report: &TaskReport) -> io::Result<Outcome> {
        if self.state.nodes().owner_of(report.node).is_none_or(|(_, epoch)| epoch != report.epoch) {
            return reject("stale epoch");
        }
        let reported: BTreeMap<_, _> = report.tasks.iter().map(|status| (&status.task, status)).collect();
        let edit_for =
            |task: &Task| match reported.get(&task.id).map(|status| records::convert_status((*status).clone())) {
                None if !task.assigned => {
                    let has_exited = report.ended.contains(&(task.id.clone(), task.revision));
                    has_exited.then(|| Edit::RemoveTask(task.instance.clone(), task.node))
                }
                Some(status) if status.revision != task.revision => None,
                status if status.as_ref() == task.current_status() => None,
                status => Some(Edit::Status(task.instance.clone(), task.node, status.map(Box::new))),
            };
        let edits: Vec<Edit> = self.state.flows().tasks().on(report.node).filter_map(edit_for).collect();
        for edit in edits {
            self.apply_edit(edit)?;
        }
        SUCCESS
    }
}
