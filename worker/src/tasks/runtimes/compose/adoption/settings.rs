//! Compares the settings of an old container with those of the service that replaces it, and finds the edits that would
//! keep them. Does no IO.

use super::keys::{self, LOCAL_LOG_DRIVERS, Shape};
use super::spelling::{NETWORK_KEYS, as_list, describe, is_on_podman, is_set, text};
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use longshore_archive::compose::{entries, items};
use longshore_wire::adoption::Edit;
use serde_json::{Map, Value, json};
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
        let old = describe(&self.old.container);
        let mut defaults = [&self.old.image, self.image, &self.old.defaults].map(describe);
        // The engine uses an image's command only with that image's entrypoint.
        let has_own_entrypoint = is_set(&old["entrypoint"]) && old["entrypoint"] != defaults[0]["entrypoint"];
        if (has_own_entrypoint && !self.old.image.is_null()) || is_set(&self.service["entrypoint"]) {
            defaults.iter_mut().for_each(|it| it["command"] = Value::Null);
        }
        let mut changes = Vec::new();
        for (key, value) in &old {
            for entry in self.changed_entries(key, value, defaults.each_ref().map(|it| &it[key])) {
                let difference = match keys::shape(key) {
                    Shape::Set | Shape::Command | Shape::Map(Kind::Setting) => {
                        Difference::new(Kind::Setting, keys::name(key), self.name)
                    }
                    Shape::Map(kind) | Shape::List(kind, _) => Difference::new(kind, &entry, self.name),
                };
                changes.push(Change { difference, edits: self.keep(&old, key, &entry) });
            }
        }
        changes
    }

    /// `defaults` are the key's values in the old image, the new image and the engine.
    fn changed_entries(&self, key: &str, old: &Value, defaults: [&Value; 3]) -> Vec<String> {
        let [old, new] = [old, keys::find(self.service, key)].map(|value| self.split(key, value));
        let [old_image, new_image, engine] = defaults.map(|value| self.split(key, value));
        let has_changed = |entry: &&String| {
            let old_default = old_image.get(*entry).or(engine.get(*entry));
            // An image that the engine has forgotten has probably set what the new one sets.
            let is_of_image = self.old.image.is_null() && new_image.contains_key(*entry);
            let is_chosen = old.get(*entry).is_some_and(|value| Some(value) != old_default);
            let before = old.get(*entry).or(old_default);
            let after = new.get(*entry).or(new_image.get(*entry)).or(engine.get(*entry));
            if !new.contains_key(*entry) && (!is_chosen || is_of_image) {
                false
            } else if keys::may_add(key, is_on_podman(&self.old.container)) {
                is_chosen && !before.zip(after).is_some_and(|(before, after)| before.is_subset(after))
            } else {
                before != after
            }
        };
        BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter().filter(has_changed).cloned().collect()
    }

    /// Divides a key's value into its settings.
    fn split(&self, key: &str, value: &Value) -> Values {
        let named: Vec<(&str, &Value)> = match keys::shape(key) {
            _ if !is_set(value) => Vec::new(),
            Shape::Command => vec![("", value)],
            Shape::Set => as_list(value).iter().filter(|item| is_set(item)).map(|item| ("", item)).collect(),
            Shape::Map(_) => entries(value).map(|(entry, item)| (entry.as_str(), item)).collect(),
            Shape::List(_, name) => items(value).iter().filter_map(|it| Some((name(it.as_str()?)?, it))).collect(),
        };
        let mut values = Values::new();
        for (entry, item) in named {
            if let Some(item) = self.normalize(key, item) {
                values.entry(entry.to_owned()).or_default().insert(item);
            }
        }
        values
    }

    fn normalize(&self, key: &str, item: &Value) -> Option<String> {
        if item.is_null() { None } else { keys::normalize(key, item, is_on_podman(&self.old.container)) }
    }

    /// Returns the edits that keep one setting of the `old` container, if there are any.
    fn keep(&self, old: &Map<String, Value>, key: &str, entry: &str) -> Vec<Edit> {
        match key {
            _ if key == "network_mode" || NETWORK_KEYS.contains(&key) => self.network_edits.to_vec(),
            // The options are those of one driver.
            "logging/options" if LOCAL_LOG_DRIVERS.iter().any(|driver| old["logging/driver"] == *driver) => {
                let logging = json!({"driver": old["logging/driver"], "options": old[key]});
                vec![Edit::replace(&["services", self.name, "logging"], logging)]
            }
            // Those of a remote driver may hold a token.
            "logging/driver" | "logging/options" => Vec::new(),
            // The engine does not describe these as a Compose file would have to.
            "links" | "volumes/options" => Vec::new(),
            "security_opt" if items(&old[key]).iter().any(keys::is_seccomp_profile) => Vec::new(),
            "ipc" | "pid" if text(&old[key]).starts_with("container:") => Vec::new(),
            _ => {
                let places = keys::places(self.service, key).into_iter();
                places.map(|place| self.keep_value(key, (place, entry), old[key].clone())).collect()
            }
        }
    }

    fn keep_value(&self, key: &str, (place, entry): (&str, &str), mut old: Value) -> Edit {
        if let Some(items) = old.as_array_mut() {
            items.retain(|item| self.normalize(key, item).is_some());
        }
        let new = keys::find(self.service, key);
        let path = Vec::from_iter(["services", self.name].into_iter().chain(place.split('/')));
        let of_entry = [&path[..], &[entry]].concat();
        match keys::shape(key) {
            Shape::Map(Kind::Setting) if !new[entry].is_null() => Edit::replace(&of_entry, old[entry].clone()),
            // A variable without a value is unset, whereas a reset one could still come from an `env_file`.
            Shape::Map(_) => Edit::merge(&of_entry, old[entry].clone()),
            // Append to the app's list where possible, so that the site still gets later additions.
            Shape::List(..) if items(new).iter().all(|item| items(&old).contains(item)) => {
                Edit::merge(&path, items(&old).iter().filter(|item| !items(new).contains(item)).cloned().collect())
            }
            Shape::List(..) => Edit::replace(&path, old),
            _ if !is_set(&old) => Edit::replace(&path, Value::Null),
            Shape::Set if (old.is_array() || old.is_object()) && !new.is_null() => Edit::replace(&path, old),
            Shape::Set | Shape::Command => Edit::merge(&path, old),
        }
    }
}

#[cfg(test)]
mod tests;
