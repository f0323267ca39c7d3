//! Chooses the directory of each named volume. That is its key at first. A volume keeps it if its `name` or its key stays.

use super::data_record::DataRecord;
use super::model::Model;
use super::neighbours::Listed;
use std::collections::BTreeMap;
use std::path::Path;

pub(super) const VOLUMES_DIR: &str = "volumes";

/// The volumes that are stored in the data directory.
#[derive(Default)]
pub(super) struct Volumes {
    /// The directory in [`VOLUMES_DIR`], by key.
    pub(super) dirs: BTreeMap<String, String>,
    /// The names that the file sets, by key.
    pub(super) names: BTreeMap<String, String>,
    /// Whether a named volume is new to data for which release 0.6.0 has recorded no names.
    pub(super) may_be_renamed: bool,
}

impl Volumes {
    /// `earlier_keys` has the key under which the running containers know each volume's mount point.
    pub(super) fn assign(
        model: &Model,
        project: &str,
        (data, record): (&Path, &DataRecord),
        earlier_keys: &BTreeMap<String, String>,
    ) -> Self {
        let mut volumes = Self::default();
        let stored = Vec::from_iter(model.volumes.iter().filter(|(_, it)| !it.external && !it.has_own_storage()));
        for (key, volume) in &stored {
            if !volume.name.0.is_empty() && volume.name.0 != format!("{project}_{key}") {
                volumes.names.insert((*key).clone(), volume.name.0.clone());
                volumes.dirs.extend(record.volumes.get(&volume.name.0).map(|dir| ((*key).clone(), dir.clone())));
            }
        }
        for (key, _) in stored {
            if volumes.dirs.contains_key(key) {
                continue;
            }
            let name = volumes.names.get(key);
            // Release 0.6.0 has recorded no names, so the mount point must tell that a key has changed.
            let may_be_renamed =
                record.volumes.is_empty() && name.is_some() && !data.join(VOLUMES_DIR).join(key).exists();
            let earlier = earlier_keys.get(key).filter(|it| may_be_renamed && !model.volumes.contains_key(*it));
            volumes.may_be_renamed |= may_be_renamed && earlier.is_none();
            let preferred = record.volumes.get(&format!("/{key}")).or(earlier).unwrap_or(key);
            let twin = volumes.dirs.iter().find(|(other, _)| name.is_some() && volumes.names.get(*other) == name);
            let is_free = |dir: &String| !volumes.dirs.values().any(|other| other == dir);
            let mut spares =
                (2..).map(|number| format!("{key}.{number}")).filter(|dir| !data.join(VOLUMES_DIR).join(dir).exists());
            let dir = match twin {
                Some((_, dir)) => dir.clone(),
                None if is_free(preferred) => preferred.clone(),
                None => spares.find(is_free).unwrap_or_default(),
            };
            volumes.dirs.insert(key.clone(), dir);
        }
        volumes
    }

    pub(super) fn note(&self, record: &mut DataRecord) {
        // Two names with one directory would share it when a later version has both.
        let is_renamed = |dir: &String| self.dirs.iter().any(|(key, it)| it == dir && self.names.contains_key(key));
        record.volumes.retain(|name, dir| name.starts_with('/') || !is_renamed(dir));
        for (key, dir) in &self.dirs {
            record.volumes.insert(format!("/{key}"), dir.clone());
            record.volumes.extend(self.names.get(key).map(|name| (name.clone(), dir.clone())));
        }
    }
}

/// Returns, for each volume of the model, the key of the one that the project's containers have in its place.
pub(super) fn earlier_keys(model: &Model, project: &str, containers: &[Listed]) -> BTreeMap<String, String> {
    let mut keys = BTreeMap::new();
    for container in containers.iter().filter(|container| container.project() == Some(project)) {
        for mount in model.services.get(container.service()).into_iter().flat_map(|service| &service.volumes) {
            let old = container.mounts.iter().find(|old| old.destination == mount.target.as_path());
            let old_key = old.and_then(|old| old.name.strip_prefix(project)?.strip_prefix('_'));
            keys.extend(mount.source.as_ref().zip(old_key).map(|(key, old_key)| (key.0.clone(), old_key.to_owned())));
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn data_follows_a_name_or_else_a_key_and_two_volumes_never_share_a_directory() {
        let mut record = DataRecord::default();
        let mut dirs = |definitions: Value, earlier: &[(&str, &str)]| {
            let model = Model::parse(json!({"volumes": definitions})).unwrap();
            let earlier = earlier.iter().map(|(key, old)| (key.to_string(), old.to_string())).collect();
            let volumes = Volumes::assign(&model, "p", ("/nonexistent".as_ref(), &record), &earlier);
            volumes.note(&mut record);
            Vec::from_iter(volumes.dirs.into_values())
        };
        assert_eq!(dirs(json!({"b": {"name": "pg"}}), &[("b", "a")]), ["a"]);
        assert_eq!(dirs(json!({"c": {"name": "pg"}}), &[]), ["a"]);
        assert_eq!(dirs(json!({"a": {"name": "p_a"}, "c": {"name": "pg"}}), &[]), ["a.2", "a"]);
        assert_eq!(dirs(json!({"a": {"name": "p_a"}}), &[]), ["a.2"]);
        assert_eq!(dirs(json!({"c": {"name": "other"}}), &[]), ["a"]);
        assert_eq!(dirs(json!({"c": {"name": "other"}, "old": {"name": "pg"}}), &[]), ["a", "old"]);
        assert_eq!(dirs(json!({"d": {"name": "new"}, "e": {"name": "new"}}), &[("d", "c")]), ["d", "d"]);
    }
}
