//! Keeps a service from running again once its `restart` policy is used up.
//!
//! `compose up` starts every container that has exited, and Longshore runs it without being asked: at a boot, and to
//! start the services that wait for a failing one. So the worker remembers these exits until the task starts anew.

use super::{Judge, Scope};
use crate::tasks::runtimes::compose::container::Policy;
use std::collections::BTreeSet;

impl Judge {
    /// Records whether all containers of a service have ended for good. Their removal changes nothing.
    pub(super) fn track_final_exit(&mut self, name: &str) {
        let runs_once = self.final_exits.contains_key(name) || self.rules.get(name).is_some_and(|it| it.runs_once);
        let replicas = self.replicas.values().filter(|replica| replica.container.service() == name);
        let codes = replicas.map(|replica| {
            replica.own_exit_code().filter(|code| runs_once || (replica.policy() == Policy::OnFailure && *code != 0))
        });
        match codes.collect::<Option<Vec<_>>>() {
            Some(codes) => self.final_exits.extend(codes.into_iter().max().map(|code| (name.to_owned(), code))),
            None => drop(self.final_exits.remove(name)),
        }
    }

    /// Returns the services that must not be started: those with a final exit, and those that wait for one that has
    /// failed.
    pub(super) fn held_services(&self) -> BTreeSet<&str> {
        let mut held = BTreeSet::from_iter(self.final_exits.keys().map(String::as_str));
        let mut unmet = Vec::from_iter(self.final_exits.iter().filter(|(_, code)| **code != 0).map(|(name, _)| name));
        while let Some(dependency) = unmet.pop() {
            // A service that has exited has at least started.
            let blocks = |needs_more: &bool| *needs_more || !self.final_exits.contains_key(dependency);
            for (name, rules) in &self.rules {
                if rules.dependencies.get(dependency).is_some_and(blocks) && held.insert(name) {
                    unmet.push(name);
                }
            }
        }
        held
    }

    /// Takes the held services out of an `up`.
    pub(super) fn restrict(&self, scope: Scope) -> Scope {
        let held = self.held_services();
        if held.is_empty() {
            return scope;
        }
        let mut wanted = match scope {
            Scope::WithDependencies(services) | Scope::Only(services) => services,
            Scope::All | Scope::Anew => self.rules.keys().cloned().collect(),
        };
        let mut services = BTreeSet::new();
        while let Some(name) = wanted.pop() {
            if let Some(rules) = self.rules.get(&name)
                && !held.contains(name.as_str())
                && services.insert(name)
            {
                wanted.extend(rules.dependencies.keys().cloned());
            }
        }
        Scope::Only(services.into_iter().collect())
    }
}
