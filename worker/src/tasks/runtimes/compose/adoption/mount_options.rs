//! Spells the options of mounts alike for a container and for a service, each as `TARGET OPTION=VALUE`. Does no IO.

use longshore_archive::compose::items;
use serde_json::Value;

/// Each option, with its place in a mount of the engine and in one of Compose.
const OPTIONS: [(&str, &str, &str); 5] = [
    ("propagation", "/BindOptions/Propagation", "/bind/propagation"),
    ("subpath", "/VolumeOptions/Subpath", "/volume/subpath"),
    ("subpath", "/ImageOptions/Subpath", "/image/subpath"),
    ("size", "/TmpfsOptions/SizeBytes", "/tmpfs/size"),
    ("mode", "/TmpfsOptions/Mode", "/tmpfs/mode"),
];
/// The values of `bind.recursive` that restrict a mount, each with the engine's flag.
const RECURSION: [(&str, &str); 2] = [("disabled", "NonRecursive"), ("readonly", "ReadOnlyForceRecursive")];
/// The propagations besides the default.
const PROPAGATIONS: [&str; 5] = ["private", "rshared", "rslave", "shared", "slave"];

pub(super) fn of_container(host: &Value) -> Value {
    let mut found = Vec::new();
    for mount in items(&host["Mounts"]) {
        let target = mount["Target"].as_str().unwrap_or_default();
        found.extend(OPTIONS.iter().filter_map(|(name, place, _)| spell(target, name, mount.pointer(place)?)));
        let recursion = RECURSION.iter().filter(|(_, flag)| mount["BindOptions"][flag] == true);
        found.extend(recursion.map(|(value, _)| format!("{target} recursive={value}")));
    }
    for bind in items(&host["Binds"]).iter().filter_map(Value::as_str) {
        if let [_, target, options] = Vec::from_iter(bind.split(':'))[..] {
            found.extend(options.split(',').filter_map(|option| spell(target, "propagation", &option.into())));
        }
    }
    found.into()
}

pub(super) fn of_service(mounts: &Value) -> Value {
    let mut found = Vec::new();
    for mount in items(mounts) {
        let target = mount["target"].as_str().unwrap_or_default();
        found.extend(OPTIONS.iter().filter_map(|(name, _, place)| spell(target, name, mount.pointer(place)?)));
        let recursion = RECURSION.iter().filter(|(value, _)| mount["bind"]["recursive"] == *value);
        found.extend(recursion.map(|(value, _)| format!("{target} recursive={value}")));
    }
    found.into()
}

/// Returns `None` for a default.
fn spell(target: &str, name: &str, value: &Value) -> Option<String> {
    let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let is_default = if name == "propagation" {
        !PROPAGATIONS.contains(&value.as_str())
    } else {
        ["", "0"].contains(&value.as_str())
    };
    (!is_default).then(|| format!("{} {name}={value}", target.trim_end_matches('/')))
}
