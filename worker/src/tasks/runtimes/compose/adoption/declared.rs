//! Compares what the engine does not describe, and only the old project's files say. Does no IO.

use super::spelling::text;
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use crate::tasks::runtimes::compose::model::{Model, Service};
use longshore_archive::compose::attributes::find_unknown;
use longshore_archive::compose::entries;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Compose runs these itself.
pub(super) const HOOKS: [&str; 3] = ["post_start", "pre_start", "pre_stop"];

/// Returns the differences of one service. `old` is the model of the old project's files, if they could be read, and
/// `container` is the engine's description.
pub(super) fn compare(name: &str, container: &Value, old: Option<&Model>, new: &Model) -> Vec<Difference> {
    let of_old = old.and_then(|old| Some((old, old.services.get(name)?)));
    let [before, after] = [of_old.map(|(_, service)| service), new.services.get(name)].map(|it| json!(it));
    let unknown = [&before, &after].map(|service| find_unknown(&json!({"services": {name: service}})));
    let mut keys = BTreeSet::from_iter(unknown.iter().flatten().filter_map(|path| path.rsplit('/').next()));
    let mut differences = Vec::new();
    if let Some((old, service)) = of_old {
        keys.extend(HOOKS.iter().filter(|hook| before[hook] != after[hook]));
        // The engine describes a chosen address only on the container's first network.
        let kept = mac_addresses(&after).chain([text(&container["Config"]["MacAddress"]).to_lowercase()]);
        if !BTreeSet::from_iter(mac_addresses(&before)).is_subset(&kept.collect()) {
            keys.insert("mac_address");
        }
        let kept = BTreeSet::from_iter(new.services.get(name).into_iter().flat_map(|it| copied_files(new, it)));
        for (target, _) in copied_files(old, service).filter(|file| !kept.contains(file)) {
            let kind = if kept.iter().any(|(other, _)| *other == target) { Kind::Permissions } else { Kind::File };
            if kind == Kind::Permissions || new.source_at(name, target.as_ref()).is_none() {
                differences.push(Difference::new(kind, &target, name));
            }
        }
    }
    differences.extend(keys.into_iter().map(|key| Difference::new(Kind::Setting, key, name)));
    differences
}

fn mac_addresses(service: &Value) -> impl Iterator<Item = String> {
    let places = entries(&service["networks"]).map(|(_, attachment)| attachment).chain([service]);
    places.filter_map(|place| place["mac_address"].as_str()).map(str::to_lowercase)
}

/// Iterates over the files that Compose copies into a service's containers, each with its owner and its mode.
fn copied_files<'a>(model: &'a Model, service: &'a Service) -> impl Iterator<Item = (String, [String; 3])> {
    let copied = model.files_of(service).filter(|file| file.definition.file.is_none());
    copied.map(|file| (file.target.display().to_string(), ["uid", "gid", "mode"].map(|key| text(&file.item[key]))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(old: Value, new: Value) -> Vec<String> {
        let secrets = json!({"db": {"environment": "DB"}});
        let [old, new] =
            [old, new].map(|web| Model::parse(json!({"services": {"web": web}, "secrets": secrets})).unwrap());
        let container = json!({"Config": {"MacAddress": "02:00:00:00:00:0a"}});
        compare("web", &container, Some(&old), &new).into_iter().map(|difference| difference.name).collect()
    }

    #[test]
    fn hooks_further_addresses_and_copied_files_are_compared_with_the_old_files() {
        let old = json!({
            "post_start": [{"command": ["warm"]}], "secrets": [{"source": "db", "mode": "0400"}],
            "networks": {"lan": {"mac_address": "02:00:00:00:00:0A"}, "till": {"mac_address": "02:00:00:00:00:0b"}},
        });
        assert_eq!(names(old.clone(), old.clone()), [""; 0]);
        for new in [json!({}), json!({"secrets": [{"source": "db"}]})] {
            assert_eq!(names(old.clone(), new), ["/run/secrets/db", "mac_address", "post_start"]);
        }
        assert_eq!(names(json!({"colour": "red"}), json!({"size": 1})), ["colour", "size"]);
    }
}
