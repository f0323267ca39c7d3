//! Compares the settings of an old container with those of the service that replaces it, and finds the edits that would
//! keep them. Does no IO.

use super::keys::{Additions, Import, KEYS, Key, Shape, is_remote_log};
use super::spelling::{as_list, is_on_podman, is_set, text};
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use longshore_archive::compose::{entries, items};
use longshore_wire::adoption::Edit;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The engine's whole description of an old container. It holds secrets, and so lacks `Debug`.
pub(super) struct Inspected {
    pub(super) container: Value,
    /// Null if the engine has forgotten the image, as the containerd store does when its tag moves.
    pub(super) image: Value,
    /// What the engine gives a container that sets nothing.
    pub(super) defaults: Value,
}

/// The two sides of a service. What a side does not set comes from its image, or else from the engine.
pub(super) struct Settings<'a> {
    pub(super) name: &'a str,
    pub(super) old: &'a Inspected,
    /// As [`super::spelling::service`] returns it. Null if the app lacks the service.
    pub(super) service: &'a Value,
    /// The engine's description of the service's image.
    pub(super) image: &'a Value,
    /// What gives the service all of the old container's networks.
    pub(super) network_edits: &'a [Edit],
}

/// A setting that the service lacks, changes or adds.
pub(super) struct Change {
    pub(super) difference: Difference,
    /// Empty if no site directory can keep the old value.
    pub(super) edits: Vec<Edit>,
}

/// The normalized items of each setting of a key, by the name of its entry. That is empty if the key is one setting.
type Values = BTreeMap<String, BTreeSet<String>>;

impl Settings<'_> {
    pub(super) fn compare(&self) -> Vec<Change> {
        let keys = KEYS.iter().filter(|key| !(key.is_docker_only && is_on_podman(&self.old.container)));
        let mut changes = Vec::new();
        for key in keys {
            for entry in self.changed_entries(key) {
                let difference = match key.shape {
                    Shape::Set | Shape::Command | Shape::Map(Kind::Setting) => {
                        Difference::new(Kind::Setting, key.name(), self.name)
                    }
                    Shape::Map(kind) | Shape::List(kind, _) => Difference::new(kind, &entry, self.name),
                };
                let edits = match key.import {
                    Import::Unless(is_lost) if is_lost(&self.old.container) => Vec::new(),
                    Import::Value | Import::Unless(_) => vec![self.keep(key, &entry)],
                    Import::Networks => self.network_edits.to_vec(),
                    Import::Log => Vec::from_iter(self.keep_log()),
                };
                changes.push(Change { difference, edits });
            }
        }
        changes
    }

    fn changed_entries(&self, key: &Key) -> Vec<String> {
        let [old, old_image, new_image, engine] =
            [&self.old.container, &self.old.image, self.image, &self.old.defaults].map(|it| split(key, &key.read(it)));
        let new = split(key, &key.find(self.service));
        let may_add = match key.additions {
            Additions::Refused => false,
            Additions::RefusedOnDocker => is_on_podman(&self.old.container),
            Additions::Allowed => true,
        };
        let has_changed = |entry: &&String| {
            let old_default = old_image.get(*entry).or(engine.get(*entry));
            // An image that the engine has forgotten has probably set what the new one sets.
            let is_of_image = self.old.image.is_null() && new_image.contains_key(*entry);
            let is_chosen = old.get(*entry).is_some_and(|value| Some(value) != old_default);
            let before = old.get(*entry).or(old_default);
            let after = new.get(*entry).or(new_image.get(*entry)).or(engine.get(*entry));
            if !new.contains_key(*entry) && (!is_chosen || is_of_image) {
                false
            } else if may_add {
                is_chosen && !before.zip(after).is_some_and(|(before, after)| before.is_subset(after))
            } else {
                before != after
            }
        };
        BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter().filter(has_changed).cloned().collect()
    }

    /// Returns the edit that gives the service the old container's value of one setting.
    fn keep(&self, key: &Key, entry: &str) -> Edit {
        let (old, new) = (selected(key, &key.read(&self.old.container)), key.find(self.service));
        let mut path = vec!["services", self.name];
        path.extend(key.path_in(self.service).split('/'));
        match key.shape {
            Shape::Map(Kind::Setting) if !new[entry].is_null() => {
                Edit::replace(&[&path[..], &[entry]].concat(), old[entry].clone())
            }
            // A variable without a value is unset, whereas a reset one could still come from an `env_file`.
            Shape::Map(_) => Edit::merge(&[&path[..], &[entry]].concat(), old[entry].clone()),
            // If it is enough to add to the app's list, the site also gets what later versions add.
            Shape::List(..) if items(&new).iter().all(|item| items(&old).contains(item)) => {
                Edit::merge(&path, items(&old).iter().filter(|item| !items(&new).contains(item)).cloned().collect())
            }
            Shape::List(..) => Edit::replace(&path, json!(items(&old))),
            _ if old.is_null() => Edit::replace(&path, Value::Null),
            Shape::Set if (old.is_array() || old.is_object()) && !new.is_null() => Edit::replace(&path, old),
            Shape::Set | Shape::Command => Edit::merge(&path, old),
        }
    }

    fn keep_log(&self) -> Option<Edit> {
        let log = &self.old.container["HostConfig"]["LogConfig"];
        let logging = json!({"driver": log["Type"], "options": log["Config"]});
        (!is_remote_log(&text(&log["Type"]))).then(|| Edit::replace(&["services", self.name, "logging"], logging))
    }
}

/// Returns the part of a key's value that is compared, or null.
fn selected(key: &Key, value: &Value) -> Value {
    let is_selected = |item: &&Value| (key.select)(&text(item));
    let value = match value {
        Value::Array(items) => items.iter().filter(is_selected).cloned().collect(),
        _ if is_selected(&value) => value.clone(),
        _ => Value::Null,
    };
    if is_set(&value) { value } else { Value::Null }
}

/// Divides a key's value into its settings.
fn split(key: &Key, value: &Value) -> Values {
    let value = selected(key, value);
    let mut values = Values::new();
    let mut add = |entry: &str, item| values.entry(entry.to_owned()).or_default().insert((key.normalize)(item));
    match key.shape {
        _ if value.is_null() => {}
        Shape::Command => drop(add("", &value)),
        Shape::Set => {
            for item in as_list(&value).iter().filter(|item| is_set(item)) {
                add("", item);
            }
        }
        Shape::Map(_) => {
            for (entry, item) in entries(&value).filter(|(_, item)| !item.is_null()) {
                add(entry, item);
            }
        }
        Shape::List(_, name_of) => {
            for (entry, item) in items(&value).iter().filter_map(|item| Some((name_of(item.as_str()?)?, item))) {
                add(entry, item);
            }
        }
    }
    values
}

#[cfg(test)]
mod tests;
