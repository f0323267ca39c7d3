//! Tests of the comparison, with descriptions in the form that Docker 28 and Compose give them.

use super::super::{declared, defaults, spelling};
use super::*;

fn compare(container: &Value, service: Value) -> Vec<Change> {
    let image = json!({"Config": {"Env": ["PATH=/bin", "PG=15"], "Cmd": ["sh"]}});
    let bare = json!({
        "CgroupnsMode": "private", "IpcMode": "private", "Runtime": "runc", "ShmSize": 64 << 20,
        "LogConfig": {"Type": "json-file", "Config": {"max-file": "3"}}, "Memory": 1000, "MemorySwap": 2000,
        "Ulimits": [{"Name": "nofile", "Hard": 1024, "Soft": 1024}],
    });
    let defaults = if is_on_podman(container) { defaults::of_podman(container) } else { defaults::of_docker(&bare) };
    let settings = Settings {
        name: "web",
        old: &Inspected { container: container.clone(), image, defaults },
        service: &spelling::service(&serde_json::from_value(service).unwrap()),
        image: &json!({"Config": {"Env": ["PG=16"]}}),
        network_edits: &[],
    };
    settings.compare()
}

fn names(container: &Value, service: Value) -> Vec<String> {
    let differences = BTreeSet::from_iter(compare(container, service).into_iter().map(|change| change.difference));
    differences.into_iter().map(|difference| difference.name).collect()
}

#[test]
fn only_what_the_project_has_set_is_compared_whatever_its_spelling() {
    let container = json!({
        "Config": {"Env": ["PATH=/bin", "PG=15", "KEY=a$b"], "Cmd": ["sh"], "Labels": {"com.docker.compose.x": "1", "route": "a"}},
        "HostConfig": {
            "PortBindings": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8081"}, {"HostIp": "", "HostPort": ""}]},
            "Devices": [{"PathOnHost": "/dev/lp0", "PathInContainer": "/dev/lp0"}],
            "CapAdd": ["CAP_NET_ADMIN"], "ExtraHosts": ["nas:10.0.0.2"], "Privileged": false, "Memory": 0,
        },
    });
    let equal = json!({
        "environment": {"KEY": "a$$b", "UNSET": null}, "labels": {"route": "a", "added": "1"},
        "ports": [{"published": "8081", "target": 80}], "devices": ["/dev/lp0"],
        "cap_add": ["NET_ADMIN"], "extra_hosts": ["nas=10.0.0.2"],
    });
    assert_eq!(names(&container, equal), [""; 0]);
    let other = json!({"environment": {"KEY": "x", "DEBUG": "1"}, "ports": [{"published": "8081", "target": 81}]});
    assert_eq!(names(&container, other), ["DEBUG", "KEY", "8081", "/dev/lp0", "route", "cap_add", "extra_hosts"]);
}

#[test]
fn a_limit_that_the_shop_has_removed_is_a_difference_and_a_default_is_none() {
    let host = json!({"ShmSize": 64 << 20, "SecurityOpt": ["label=disable"], "IpcMode": "private", "LogConfig": {"Type": "json-file"}});
    let container = json!({"HostConfig": host});
    assert_eq!(names(&container, json!({"shm_size": "67108864", "logging": {"driver": "local"}})), [""; 0]);
    let limited = json!({"read_only": true, "mem_limit": "1000", "security_opt": ["no-new-privileges"]});
    assert_eq!(names(&container, limited), ["mem_limit", "read_only", "security_opt"]);
}

#[test]
fn podmans_defaults_are_not_the_projects_settings() {
    let variables = ["container=podman", "HOME=/root", "HOSTNAME=f55b0cfcf847", "TERM=vt100"];
    let config = json!({"Env": variables, "Hostname": "f55b0cfcf847", "WorkingDir": "/"});
    let [on_podman, on_docker] = ["oci", "runc"].map(|it| json!({"Config": config, "HostConfig": {"Runtime": it}}));
    assert_eq!(names(&on_podman, json!({})), ["TERM"]);
    assert_eq!(names(&on_podman, json!({"environment": {"HOME": "/srv", "TERM": "vt100"}})), ["HOME"]);
    assert_eq!(names(&on_docker, json!({})), ["HOME", "HOSTNAME", "TERM", "container", "working_dir"]);
}

#[test]
fn the_command_takes_every_key_that_a_worker_imports() {
    for key in describe(&json!({}))
        .keys()
        .filter(|key| !["links", "volumes/options"].contains(&key.as_str()) && !NETWORK_KEYS.contains(&key.as_str()))
    {
        assert!(longshore_wire::adoption::is_importable_key(keys::name(key)), "{key}");
    }
}

/// The name of a setting, the part of a container's description that has it, and the part of a service that sets it.
type Example = (&'static str, Value, Value);

fn spelled_alike() -> impl Iterator<Item = Example> {
    let examples = [
        ("init", "Init", json!(true)),
        ("annotations", "Annotations", json!({"a": "b"})),
        ("cgroup", "CgroupnsMode", json!("host")),
        ("cgroup_parent", "CgroupParent", json!("a")),
        ("cpu_period", "CpuPeriod", json!(50_000)),
        ("cpu_quota", "CpuQuota", json!(25_000)),
        ("cpu_rt_period", "CpuRealtimePeriod", json!(1000)),
        ("cpu_rt_runtime", "CpuRealtimeRuntime", json!(900)),
        ("cpu_shares", "CpuShares", json!(512)),
        ("cpuset", "CpusetCpus", json!("0")),
        ("dns_opt", "DnsOptions", json!(["ndots:2"])),
        ("ipc", "IpcMode", json!("service:db")),
        ("mem_swappiness", "MemorySwappiness", json!(10)),
        ("memswap_limit", "MemorySwap", json!(-1)),
        ("network_mode", "NetworkMode", json!("service:vpn")),
        ("oom_kill_disable", "OomKillDisable", json!(true)),
        ("oom_score_adj", "OomScoreAdj", json!(-500)),
        ("pid", "PidMode", json!("service:db")),
        ("runtime", "Runtime", json!("nvidia")),
        ("storage_opt", "StorageOpt", json!({"size": "1G"})),
        ("userns_mode", "UsernsMode", json!("host")),
        ("uts", "UTSMode", json!("host")),
    ];
    examples.into_iter().map(|(name, field, value)| (name, json!({"HostConfig": {field: value}}), json!({name: value})))
}

fn spelled_differently() -> Vec<Example> {
    let host = |name: &'static str, field: &str, described: Value, value: Value| {
        (name, json!({"HostConfig": {field: described}}), json!({name: value}))
    };
    let config =
        |name: &'static str, field: &str, value: Value| (name, json!({"Config": {field: value}}), json!({name: value}));
    let network = |name, endpoint: Value, attachment: Value| {
        (name, json!({"NetworkSettings": {"Networks": {"a": endpoint}}}), json!({"networks": {"default": attachment}}))
    };
    let rate = json!({"device_read_bps": [{"path": "/dev/sda", "rate": "9"}]});
    let restart = json!({"HostConfig": {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}}});
    vec![
        host("ulimits", "Ulimits", json!([{"Name": "nproc", "Hard": 9, "Soft": 9}]), json!({"nproc": 9})),
        host(
            "ulimits",
            "Ulimits",
            json!([{"Name": "core", "Hard": 1, "Soft": 0}]),
            json!({"core": {"soft": 0, "hard": 1}}),
        ),
        host("blkio_config", "BlkioWeight", json!(300), json!({"weight": 300})),
        host("blkio_config", "BlkioDeviceReadBps", json!([{"Path": "/dev/sda", "Rate": 9}]), rate),
        (
            "domainname",
            json!({"Config": {"Domainname": "a"}, "NetworkSettings": {"Networks": {"a": {}}}}),
            json!({"domainname": "a"}),
        ),
        (
            "healthcheck",
            json!({"Config": {"Healthcheck": {"Interval": 1_500_000_000}}}),
            json!({"healthcheck": {"interval": "1.5s"}}),
        ),
        ("healthcheck", json!({"Config": {"Healthcheck": {"Retries": 9}}}), json!({"healthcheck": {"retries": 9}})),
        network("ipv6_address", json!({"IPAMConfig": {"IPv6Address": "fd00::9"}}), json!({"ipv6_address": "FD00::9"})),
        network(
            "link_local_ips",
            json!({"IPAMConfig": {"LinkLocalIPs": ["169.254.1.1"]}}),
            json!({"link_local_ips": ["169.254.1.1"]}),
        ),
        (
            "links",
            json!({"NetworkSettings": {"Networks": {"a": {"Links": ["p-db-1:pg", "p-db-1:db-1", "p-db-1:p-db-1"]}}}}),
            json!({"links": ["db:pg"]}),
        ),
        host(
            "logging",
            "LogConfig",
            json!({"Type": "local", "Config": {"max-size": "1g"}}),
            json!({"options": {"max-size": "1g"}}),
        ),
        config("mac_address", "MacAddress", json!("02:42:ac:11:65:43")),
        host("mem_reservation", "MemoryReservation", json!(1000), json!("1000")),
        (
            "pids_limit",
            json!({"HostConfig": {"PidsLimit": 9}}),
            json!({"deploy": {"resources": {"limits": {"pids": 9}}}}),
        ),
        ("restart", restart, json!({"deploy": {"restart_policy": {"condition": "on-failure", "max_attempts": 3}}})),
        host("security_opt", "SecurityOpt", json!(["seccomp={}"]), json!(["seccomp={ }"])),
        config("stdin_open", "OpenStdin", json!(true)),
    ]
}

#[test]
fn a_setting_is_a_difference_exactly_if_the_app_lacks_it() {
    let is_compared = |(name, container, service): &Example| {
        names(container, json!({})) == [*name] && names(container, service.clone()).is_empty()
    };
    let examples = spelled_alike().chain(spelled_differently());
    let missed = Vec::from_iter(examples.filter(|it| !is_compared(it)).map(|(name, ..)| name));
    assert_eq!(missed, [""; 0]);
}

#[test]
fn a_devices_permissions_and_the_number_of_restarts_are_compared() {
    let container = json!({"HostConfig": {
        "Devices": [{"PathOnHost": "/dev/a", "PathInContainer": "/dev/a", "CgroupPermissions": "r"}],
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3},
    }});
    assert_eq!(names(&container, json!({"devices": ["/dev/a"], "restart": "on-failure"})), ["/dev/a", "restart"]);
    for device in [json!("/dev/a:r"), json!({"source": "/dev/a", "target": "/dev/a", "permissions": "r"})] {
        assert_eq!(names(&container, json!({"devices": [device], "restart": "on-failure:3"})), [""; 0]);
    }
}

#[test]
fn the_engines_defaults_are_not_the_projects_settings() {
    let container = json!({"HostConfig": {
        "Ulimits": [{"Name": "nofile", "Hard": 1024, "Soft": 1024}, {"Name": "nproc", "Hard": 9, "Soft": 9}],
        "LogConfig": {"Type": "json-file", "Config": {"max-file": "3"}}, "Memory": 1000, "MemorySwap": 2000,
    }});
    assert_eq!(names(&container, json!({"ulimits": {"nproc": 9}, "mem_limit": "1000"})), [""; 0]);
    assert_eq!(names(&container, json!({"ulimits": {"nproc": 9, "nofile": 9}, "mem_limit": "1000"})), ["ulimits"]);
    let edits = compare(&container, json!({"mem_limit": "1000"})).into_iter().flat_map(|change| change.edits);
    assert_eq!(Vec::from_iter(edits.map(|edit| edit.path.join("/"))), ["services/web/ulimits/nproc"]);
}

#[test]
fn a_token_a_profile_and_a_neighbours_id_are_not_imported() {
    for host in [
        json!({"LogConfig": {"Type": "splunk", "Config": {"splunk-token": "a"}}}),
        json!({"SecurityOpt": ["seccomp={}", "no-new-privileges"]}),
        json!({"PidMode": "container:f55b0cfcf847"}),
    ] {
        let changes = compare(&json!({"HostConfig": host}), json!({}));
        assert!(!changes.is_empty() && changes.iter().all(|change| change.edits.is_empty()), "{host}");
    }
}

#[test]
fn podman_is_compared_only_in_what_it_describes() {
    let container = json!({
        "Config": {"Healthcheck": {"Test": ["CMD-SHELL", "a b"], "Interval": 30_000_000_000_u64, "Retries": 3}},
        "HostConfig": {
            "Runtime": "oci", "PidsLimit": 2048, "Ulimits": [{"Name": "RLIMIT_NPROC", "Hard": 9, "Soft": 9}],
            "Devices": [{"PathOnHost": "/dev/a", "PathInContainer": "/dev/a", "CgroupPermissions": ""}],
        },
    });
    let service =
        json!({"healthcheck": {"test": ["CMD-SHELL", "a b"]}, "devices": ["/dev/a:r"], "sysctls": {"a": "1"}});
    assert_eq!(names(&container, service), [""; 0]);
}

#[test]
fn podmans_number_of_a_stop_signal_equals_its_name() {
    let container = |signal: &str| json!({"Config": {"StopSignal": signal}, "HostConfig": {"Runtime": "oci"}});
    assert_eq!(names(&container("2"), json!({})), ["stop_signal"]);
    assert_eq!(names(&container("2"), json!({"stop_signal": "SIGINT"})), [""; 0]);
    assert_eq!(names(&container("15"), json!({})), [""; 0]);
    assert_eq!(names(&container("37"), json!({"stop_signal": "SIGRTMIN+3"})), [""; 0]);
}

#[test]
fn a_limit_is_imported_wherever_compose_requires_it() {
    let paths = |service: Value| {
        let edits = compare(&json!({"HostConfig": {"Memory": 9}}), service).into_iter().flat_map(|it| it.edits);
        Vec::from_iter(edits.filter(|edit| edit.value == "9").map(|edit| edit.path[2..].join("/")))
    };
    let deploy = |limits: Value| json!({"resources": {"limits": limits}});
    assert_eq!(paths(json!({})), ["mem_limit"]);
    assert_eq!(paths(json!({"deploy": deploy(json!({"pids": 1}))})), ["deploy/resources/limits/memory"]);
    let both = json!({"mem_limit": "8", "deploy": deploy(json!({"memory": "8"}))});
    assert_eq!(paths(both), ["deploy/resources/limits/memory", "mem_limit"]);
}

#[test]
fn every_key_that_is_listed_as_compared_is_described_or_compared_elsewhere() {
    let described = BTreeSet::from_iter(describe(&json!({})).keys().map(|key| keys::name(key).to_owned()));
    let elsewhere = ["configs", "deploy", "external_links", "image", "networks", "scale", "secrets", "volumes_from"];
    for key in longshore_archive::compose::attributes::compared_keys() {
        assert!(described.contains(key) || elsewhere.contains(&key) || declared::HOOKS.contains(&key), "{key}");
    }
}

#[test]
fn the_command_behind_an_entrypoint_is_kept_although_the_image_has_it() {
    let container = json!({"Config": {"Entrypoint": ["/wait-for-db"], "Cmd": ["sh"]}});
    assert_eq!(names(&container, json!({})), ["command", "entrypoint"]);
    assert_eq!(names(&container, json!({"entrypoint": ["/wait-for-db"]})), ["command"]);
    assert_eq!(names(&container, json!({"entrypoint": ["/wait-for-db"], "command": ["sh"]})), [""; 0]);
}

#[test]
fn the_details_of_mounts_gpus_and_namespaces_are_compared() {
    let container = json!({"HostConfig": {
        "Binds": ["/mnt:/mnt:ro,rslave", "/a:/a:rw"], "Umask": 0, "MaskedPaths": [], "PidMode": "service:db",
        "Mounts": [{"Target": "/tmp", "TmpfsOptions": {"SizeBytes": 1000}}],
        "SecurityOpt": ["seccomp={\"defaultAction\":\"a\"}"],
        "DeviceRequests": [{"Count": 0, "DeviceIDs": ["1"], "Capabilities": [["gpu"]]}],
    }});
    let equal = json!({
        "volumes": [{"target": "/mnt", "bind": {"propagation": "rslave"}}, {"target": "/tmp", "tmpfs": {"size": "1000"}}],
        "umask": 0, "pid": "service:db", "gpus": [{"device_ids": ["1"]}],
        "security_opt": ["systempaths=unconfined", "seccomp={\n  \"defaultAction\": \"a\"\n}"],
    });
    assert_eq!(names(&container, equal.clone()), [""; 0]);
    for (key, other) in [
        ("volumes", json!([{"target": "/mnt", "bind": {"propagation": "rslave"}}])),
        ("umask", json!("022")),
        ("pid", json!("service:cache")),
        ("gpus", json!([{"count": -1}])),
        ("security_opt", json!(["systempaths=unconfined", "seccomp={}"])),
        ("security_opt", json!(["seccomp={\"defaultAction\":\"a\"}"])),
    ] {
        let mut service = equal.clone();
        service[key] = other;
        assert_eq!(names(&container, service), [key]);
    }
}
