//! Which secrets a worker in the wrong hands has, or could get.

use crate::flows::record::Instance;
use crate::flows::secrets::resolver::SecretResolver;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use crate::secrets::{SecretName, SecretVersion};
use longshore_wire::secret::split_declared;
use std::collections::{BTreeMap, BTreeSet};

/// An entry of a secret whose value may be on a worker's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExposedSecret<'a> {
    pub secret: &'a SecretName,
    /// Whether one of the worker's tasks uses the value. Otherwise only an earlier task may have.
    pub is_in_use: bool,
}

impl<'a> SecretResolver<'a> {
    /// The secrets that a worker may have. No record exists of what it was sent, and a stolen machine has missed the
    /// move or stop of its tasks. So this covers all versions of every instance that selects the worker.
    pub fn exposed_secrets(self, worker: &Node) -> Vec<ExposedSecret<'a>> {
        let mut found: Vec<(&SecretVersion, bool)> = Vec::new();
        for instance in self.instances.iter() {
            let task = self.tasks.at(&instance.name, worker.id);
            let selector = Selector::parse_for_flow(&instance.selector);
            if task.is_none() && !selector.is_ok_and(|selector| selector.matches(worker, worker.state)) {
                continue;
            }
            let sent = task.map(|task| self.secret_versions(task)).unwrap_or_default();
            for version in self.apps.get(&instance.app).into_iter().flat_map(|app| app.versions.keys()) {
                for declared in self.apps.declared_secrets(instance, *version) {
                    let (app, name) = split_declared(&instance.app, declared);
                    let newest = self.secrets.resolve_newest(app, name, worker, &BTreeSet::new());
                    let previous = task.and_then(|task| self.previous_secret(task, declared));
                    let is_in_use = sent.contains_key(declared);
                    found.extend(newest.into_iter().chain(previous).map(|stored| (stored, is_in_use)));
                }
            }
        }
        // A worker that was offline when its labels changed still has the values of its former site.
        let statuses = self.tasks.on(worker.id).filter_map(|task| task.deployment_status());
        let reported: BTreeSet<_> =
            statuses.flat_map(|status| status.secrets.values().chain(status.unlisted_secrets.values())).collect();
        found.extend(self.secrets.iter().filter(|stored| reported.contains(&stored.version)).map(|it| (it, true)));

        let mut exposed = BTreeMap::new();
        for (SecretVersion { secret, .. }, is_in_use) in found {
            let key = (&secret.app, &secret.name, &secret.selector);
            exposed.entry(key).or_insert(ExposedSecret { secret, is_in_use }).is_in_use |= is_in_use;
        }
        exposed.into_values().collect()
    }

    /// The secrets, as `APP/NAME`, whose app-wide value any worker could get by changing its description of itself
    /// until it matches the instance's selector.
    pub fn claimable_secrets(self, instance: &Instance) -> Vec<String> {
        let mut claimable = Vec::new();
        for declared in self.apps.declared_secrets(instance, instance.version) {
            let (app, name) = split_declared(&instance.app, declared);
            let app_wide = SecretName { app: app.to_owned(), name: name.to_owned(), selector: String::new() };
            // A secret that has no value yet may get an app-wide one.
            if self.secrets.newest(&app_wide).is_some() || !self.secrets.has_value(app, name) {
                claimable.push(format!("{app}/{name}"));
            }
        }
        if !Selector::parse_for_flow(&instance.selector).is_ok_and(|selector| self.nodes.is_claimable(&selector)) {
            claimable.clear();
        }
        claimable
    }
}
