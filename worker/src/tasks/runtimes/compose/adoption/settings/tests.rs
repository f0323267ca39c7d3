//! Tests of the comparison, with descriptions in the form that Docker 28 and Compose give them.

use super::*;

fn compare(container: &Value, service: Value) -> Vec<Change> {
    let image = json!({"Config": {"Env": ["PATH=/bin", "PG=15"], "Cmd": ["sh"]}});
    let settings = Settings {
        name: "web",
        old: &Inspected { container: container.clone(), image },
        service: &spelling::service(&serde_json::from_value(service).unwrap()),
        image: &json!({"Config": {"Env": ["PG=16"]}}),
        engine: &engine_defaults(container),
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
    for key in KEYS.iter().filter(|key| matches!(key.import, Import::Value)) {
        assert!(longshore_wire::adoption::is_importable_key(key.name()), "{}", key.path);
    }
}
