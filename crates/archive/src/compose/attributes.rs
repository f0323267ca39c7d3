//! Every attribute of the Compose specification, and what an adoption does about it. One that is not here is a difference.
//!
//! An attribute is written as its path, without the names that users choose. A final `/*` also covers all below it.

use super::{entries, items};
use serde_json::Value;
use std::collections::BTreeSet;

/// Compared with the engine's description of the old container, or else with the old project's files.
const COMPARED: &str = "
    services networks volumes secrets configs
    networks/attachable networks/driver networks/driver_opts networks/enable_ipv4 networks/enable_ipv6 networks/external/*
    networks/internal networks/ipam/* networks/name
    volumes/driver volumes/driver_opts volumes/external/* volumes/name
    secrets/environment secrets/file configs/content configs/environment configs/file";
/// The same for the attributes of a service.
const COMPARED_IN_SERVICE: &str = "
    annotations blkio_config/* cap_add cap_drop cgroup cgroup_parent command configs configs/gid configs/mode
    configs/source configs/target configs/uid cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset
    deploy deploy/replicas deploy/resources deploy/resources/limits deploy/resources/limits/cpus
    deploy/resources/limits/memory deploy/resources/limits/pids deploy/resources/reservations
    deploy/resources/reservations/devices/* deploy/resources/reservations/memory deploy/restart_policy
    deploy/restart_policy/condition deploy/restart_policy/max_attempts device_cgroup_rules devices devices/permissions
    devices/source devices/target dns dns_opt dns_search domainname entrypoint environment external_links extra_hosts
    gpus/* group_add healthcheck healthcheck/disable healthcheck/interval healthcheck/retries healthcheck/start_interval
    healthcheck/start_period healthcheck/test healthcheck/timeout hostname image init ipc labels links logging
    logging/driver logging/options mac_address mem_limit mem_reservation mem_swappiness memswap_limit network_mode
    networks networks/aliases networks/driver_opts networks/gw_priority networks/interface_name networks/ipv4_address
    networks/ipv6_address networks/link_local_ips networks/mac_address oom_kill_disable oom_score_adj pid pids_limit ports
    ports/host_ip ports/protocol ports/published ports/target post_start/* pre_start pre_start/command
    pre_start/environment pre_start/image pre_start/per_replica pre_start/privileged pre_start/user pre_start/working_dir
    pre_stop/* privileged read_only restart runtime scale secrets secrets/gid secrets/mode secrets/source secrets/target
    secrets/uid security_opt shm_size stdin_open stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits/*
    umask user userns_mode uts volumes volumes/bind volumes/bind/propagation volumes/bind/recursive volumes/image
    volumes/image/subpath volumes/read_only volumes/source volumes/target volumes/tmpfs volumes/tmpfs/mode
    volumes/tmpfs/size volumes/type volumes/volume volumes/volume/subpath volumes_from working_dir";

/// Not compared, each group with its reason.
const HARMLESS: [(&str, &str); 13] = [
    (
        "Compose resolves it into attributes that are compared",
        "include/* services/env_file/* services/extends/* services/label_file services/profiles",
    ),
    ("it shows in the container as variables or mounts", "models/* services/models/* services/use_api_socket"),
    (
        "it says how to get the image, whose content is compared",
        "services/build/* services/platform services/pull_policy services/pull_refresh_after",
    ),
    ("it concerns only the command that someone runs by hand", "services/attach services/develop/*"),
    ("it orders the start, and changes no container", "services/depends_on/* services/networks/priority"),
    ("the service is still reached under its old names", "name services/container_name"),
    (
        "it only describes",
        "version networks/labels volumes/labels secrets/labels secrets/name configs/labels configs/name services/expose
         services/ports/app_protocol services/ports/name services/volumes/volume/labels",
    ),
    (
        "it has an effect only in a swarm",
        "secrets/driver secrets/driver_opts secrets/external/* secrets/template_driver configs/external/*
         configs/template_driver services/deploy/endpoint_mode services/deploy/labels services/deploy/mode
         services/deploy/placement/* services/deploy/resources/reservations/cpus
         services/deploy/resources/reservations/generic_resources/* services/deploy/restart_policy/delay
         services/deploy/restart_policy/window services/deploy/rollback_config/* services/deploy/update_config/*
         services/ports/mode",
    ),
    (
        "it has no effect on Linux",
        "services/cpu_count services/cpu_percent services/credential_spec/* services/isolation
         services/volumes/consistency",
    ),
    (
        "it acts on a new or missing source, and the old one is kept",
        "services/volumes/bind/create_host_path services/volumes/volume/nocopy",
    ),
    ("a worker runs its containers without SELinux labels", "services/volumes/bind/selinux"),
    ("it has no container, and packing refuses it", "services/provider/*"),
    ("Compose 2 prints its extensions under this name", "#extensions/* services/#extensions/*"),
];

/// The attributes whose keys are names that users choose, each with attributes below it.
const NAMED: [&str; 6] = ["services", "networks", "volumes", "secrets", "configs", "services/networks"];

fn known() -> impl Iterator<Item = String> {
    let in_service = COMPARED_IN_SERVICE.split_whitespace().map(|path| format!("services/{path}"));
    let harmless = HARMLESS.iter().flat_map(|(_, paths)| paths.split_whitespace());
    COMPARED.split_whitespace().chain(harmless).map(str::to_owned).chain(in_service)
}

/// Whether an adoption compares an attribute, or lists it as harmless.
pub fn is_known(path: &str) -> bool {
    let covers = |known: &str| match known.strip_suffix("/*") {
        Some(parent) => path.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
        None => known == path,
    };
    known().any(|known| covers(&known))
}

/// Iterates over the keys of a service that are compared.
pub fn compared_keys() -> impl Iterator<Item = &'static str> {
    COMPARED_IN_SERVICE.split_whitespace().map(|path| path.trim_end_matches("/*")).filter(|path| !path.contains('/'))
}

/// Returns the paths of the attributes in a model that are not known.
pub fn find_unknown(model: &Value) -> BTreeSet<String> {
    let (known, mut unknown) = (BTreeSet::from_iter(known()), BTreeSet::new());
    let mut pending = vec![(String::new(), model)];
    while let Some((prefix, value)) = pending.pop() {
        pending.extend(items(value).iter().map(|item| (prefix.clone(), item)));
        for (key, value) in entries(value).filter(|(key, _)| !key.starts_with("x-")) {
            let (path, below) = (format!("{prefix}{key}"), format!("{prefix}{key}/"));
            if known.contains(&format!("{below}*")) {
                continue;
            }
            if !known.contains(&path) {
                unknown.insert(path);
            } else if NAMED.contains(&path.as_str()) {
                pending.extend(entries(value).map(|(_, named)| (below.clone(), named)));
            } else if known.range(below.clone()..).next().is_some_and(|next| next.starts_with(&below)) {
                pending.push((below, value));
            }
        }
    }
    unknown
}

/// Returns an attribute of a newer Compose that starts containers, whose images and mounts a worker would not adapt.
pub fn find_unadapted(model: &Value) -> Option<String> {
    find_unknown(model).into_iter().find(|path| !path.contains('/') || path.starts_with("services/pre_start/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_and_extensions_are_no_attributes() {
        let mut model = json!({"x-any": 1, "volumes": {"pg": {"driver_opts": {"o": "bind"}}}, "services": {"web": {
            "environment": {"ANY": "1"}, "networks": {"lan": {"aliases": ["a"], "speed": 1}}, "depends_on": {"db": {}},
            "volumes": [{"type": "bind", "bind": {"idmap": true}}], "colour": "red",
        }}});
        let unknown = ["services/colour", "services/networks/speed", "services/volumes/bind/idmap"];
        assert_eq!(
            (Vec::from_iter(find_unknown(&model)), find_unadapted(&model)),
            (unknown.map(String::from).into(), None)
        );
        model["services"]["web"]["pre_start"] = json!([{"command": "migrate", "volumes": []}]);
        assert_eq!(find_unadapted(&model).unwrap(), "services/pre_start/volumes");
        model["jobs"] = json!({});
        assert_eq!(find_unadapted(&model).unwrap(), "jobs");
    }
}
