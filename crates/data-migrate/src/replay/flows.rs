//! The rules of build 650837d for apps, instances and tasks.
//!
//! Rejections that can be long retain their original text, because its length affects the deduplication cache.

use super::{DONE, Replay, record, refuse};
use crate::command::{Assign, Report, Start};
use crate::{records, selector};
use longshore_state::snapshot::Edit;
use longshore_state::{App, Instance, Node, On, Outcome, Task, Wanted};
use longshore_wire::app::check_name;
use longshore_wire::{Digest, NodeId};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// How many versions of an app the old build retained.
const MAX_VERSIONS: usize = 100;

/// Joins the names with commas, or returns `None` if there are none.
fn joined<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: Vec<&str> = names.map(String::as_str).collect();
    if names.is_empty() { None } else { Some(names.join(", ")) }
}

fn no_app(name: &str) -> io::Result<Outcome> {
    refuse(format!("no app '{name}'; see `longshore app list`"))
}

impl Replay {
    /// The manifest needs no validation: it was checked together with its archive before the command was proposed.
    pub(super) fn install_app(&mut self, manifest: &Value, digest: Digest, size: u64) -> io::Result<Outcome> {
        let name = manifest["name"].as_str().unwrap_or_default();
        let version = match self.state.app(name).and_then(App::newest) {
            Some(newest) if newest.digest == digest => return DONE,
            newest => newest.map_or(1, |newest| newest.version + 1),
        };
        let fields = json!({"version": version, "manifest": manifest, "digest": digest, "size": size, "installed_ms": self.now_ms});
        self.edit(record("app_version", &fields))?;
        let mut unused: Vec<u32> = self.state.app(name).iter().flat_map(|app| app.versions.keys().copied()).collect();
        let surplus = unused.len().saturating_sub(MAX_VERSIONS);
        unused.retain(|version| {
            !self.state.instances().any(|instance| instance.app == name && instance.version == *version)
        });
        for version in unused.into_iter().take(surplus) {
            self.edit(Edit::RemoveVersion(name.to_owned(), version))?;
        }
        DONE
    }

    fn is_live(&self, instance: &Instance) -> bool {
        instance.wanted != Wanted::Stopped || self.state.tasks_of_instance(&instance.name).next().is_some()
    }

    pub(super) fn remove_app(&mut self, app: String) -> io::Result<Outcome> {
        if self.state.app(&app).is_none() {
            return no_app(&app);
        }
        let live = self.state.instances().filter(|instance| instance.app == app && self.is_live(instance));
        if let Some(names) = joined(live.map(|instance| &instance.name)) {
            return refuse(format!("the app '{app}' still has instances: {names}; stop them first"));
        }
        self.edit(Edit::RemoveApp(app))?;
        DONE
    }

    pub(super) fn start_instance(&mut self, start: Start) -> io::Result<Outcome> {
        let Start { instance, app, flow, args: given, on, selector } = start;
        if check_name("instance", &instance).is_err() {
            let rule = "names are 1 to 64 of a-z 0-9 - _ . and start with a letter or digit";
            return refuse(format!("instance '{instance:.80}': {rule}"));
        }
        if selector::translate(&selector).is_none()
            || self.state.instance(&instance).is_some_and(|old| self.is_live(old))
        {
            return refuse("invalid selector, or the name is taken");
        }
        let Some(newest) = self.state.app(&app).and_then(App::newest) else { return no_app(&app) };
        let Some(mut args) = newest.manifest.flows.get(&flow).map(|flow| flow.args.clone()) else {
            let known = joined(newest.manifest.flows.keys()).unwrap_or_default();
            return refuse(format!("the app '{app}' has no flow '{flow}'; its flows are {known}"));
        };
        if let Some(unknown) = joined(given.keys().filter(|name| !args.contains_key(*name))) {
            let known = joined(args.keys()).unwrap_or_else(|| "none".to_owned());
            return refuse(format!("the flow '{flow}' has no argument {unknown}; it takes {known}"));
        }
        args.extend(given);
        if let Some(missing) = joined(args.keys().filter(|name| args[*name].is_null())) {
            return refuse(format!("the flow '{flow}' needs the argument {missing}; give it with --arg"));
        }
        let fields = json!({
            "name": instance, "app": app, "version": newest.version, "flow": flow, "args": args, "on": on,
            "selector": selector, "wanted": "running", "started_ms": self.now_ms, "revision": self.next_stamp()?,
        });
        self.edit(record("instance", &records::instance(fields)))?;
        DONE
    }

    pub(super) fn stop_instance(&mut self, name: &str) -> io::Result<Outcome> {
        if self.state.instance(name).is_none() {
            return refuse(format!("no instance '{name}'; see `longshore flow list`"));
        }
        self.must_run(&json!({"set_instance": {"instance": name, "wanted": "stopped"}}))?;
        // In the old build a stop did not consume a revision.
        self.edit(Edit::Stamp(self.stamp))?;
        DONE
    }

    pub(super) fn assign(&mut self, assign: Assign) -> io::Result<Outcome> {
        let Assign { instance, revision, add, drop } = assign;
        let unchanged = self
            .state
            .instance(&instance)
            .filter(|current| current.revision == revision && current.wanted != Wanted::Stopped);
        let limit = match unchanged.map(|current| current.on) {
            None => return refuse("the instance has changed"),
            Some(On::One) => 1,
            Some(On::Count(count)) => count.get() as usize,
            Some(_) => usize::MAX,
        };
        let assigned: BTreeMap<_, _> =
            self.state.tasks_of_instance(&instance).map(|task| (task.node, task.assigned)).collect();
        let add: BTreeSet<NodeId> = add.into_iter().filter(|node| assigned.get(node) != Some(&true)).collect();
        let (ending, new): (Vec<NodeId>, Vec<NodeId>) = add.iter().partition(|node| assigned.contains_key(node));
        let are_workers = add.iter().all(|node| self.state.node(*node).is_some_and(Node::is_worker));
        if !are_workers || (!add.is_empty() && assigned.len() + new.len() > limit) {
            return refuse("unknown worker, or too many tasks");
        }
        // The old build immediately replaced a task that was still stopping.
        for node in ending {
            self.edit(Edit::RemoveTask(instance.clone(), node))?;
        }
        let moves: Vec<_> = add.iter().map(|node| (node, "add")).collect();
        self.must_run(&json!({"assign": {"instance": instance, "revision": revision, "moves": moves}}))?;
        self.next_stamp()?;
        self.edit(Edit::Unassign(instance, drop))?;
        DONE
    }

    pub(super) fn report_tasks(&mut self, report: &Report) -> io::Result<Outcome> {
        if self.state.owner_of(report.node).is_none_or(|(_, epoch)| epoch != report.epoch) {
            return refuse("stale epoch");
        }
        let reported: BTreeMap<_, _> = report.tasks.iter().map(|status| (&status.task, status)).collect();
        let change = |task: &Task| match reported.get(&task.id).map(|status| records::status((*status).clone())) {
            None if !task.assigned => {
                let has_ended = report.ended.contains(&(task.id.clone(), task.revision));
                has_ended.then(|| Edit::RemoveTask(task.instance.clone(), task.node))
            }
            Some(status) if status.revision != task.revision => None,
            status if status.as_ref() == task.current() => None,
            status => Some(Edit::Status(task.instance.clone(), task.node, status)),
        };
        let edits: Vec<Edit> = self.state.tasks_on(report.node).filter_map(change).collect();
        for edit in edits {
            self.edit(edit)?;
        }
        DONE
    }
}
