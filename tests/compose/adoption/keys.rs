//! The engine's whole description of a container is the same after an import and an adoption.

use super::ADOPT;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::process::wait_for;
use serde_json::Value;

/// Keys that any kernel and any supported Docker accept.
const KEYS: &str = r#"
    cap_add: [net_admin]
    cap_drop: [mknod]
    cpu_period: 50000
    cpu_quota: 40000
    cpu_shares: 512
    cpuset: "0"
    devices: ["/dev/zero:/dev/scale:r"]
    dns: 192.0.2.1
    dns_opt: ["ndots:2"]
    dns_search: shop.example
    domainname: shop.example
    extra_hosts: {nas: 192.0.2.2}
    group_add: ["7"]
    healthcheck: {test: "true", interval: 1500ms, timeout: 1m30s, retries: 40}
    hostname: till
    init: true
    ipc: shareable
    logging: {driver: json-file, options: {max-size: 9m}}
    mem_limit: 100m
    mem_reservation: 50m
    memswap_limit: -1
    oom_score_adj: 100
    pids_limit: 100
    read_only: true
    restart: on-failure:3
    security_opt: [no-new-privileges]
    shm_size: 96m
    stdin_open: true
    stop_grace_period: 2s
    stop_signal: SIGINT
    sysctls: {net.core.somaxconn: 1024}
    tmpfs: ["/cache:size=1m"]
    ulimits: {nproc: 500, core: {soft: 0, hard: 1}}
    user: "0"
"#;
/// The app's own values of some of them.
const OTHER_VALUES: &str = r#"
    healthcheck: {test: "true", interval: 2s}
    deploy: {resources: {limits: {pids: 50}}}
    ulimits: {nproc: 400, nofile: 900, memlock: 0}
    uts: host
"#;

fn service(name: &str, keys: &str) -> String {
    format!("  {name}:\n    image: box:1\n    command: sleep 900{keys}")
}

/// Describes a container without what an adoption changes on purpose, and with its lists sorted.
fn describe(fleet: &Fleet, service: &str) -> [Value; 2] {
    let line = format!("docker inspect -f '{{{{json .}}}}' {}", fleet.container(service));
    let mut container: Value = serde_json::from_str(&fleet.engine.shell(&line)).unwrap();
    // The adopted network is external, and Compose 2.26 names such a network by its id.
    let network = &container["NetworkSettings"]["Networks"]["stack_default"];
    if container["HostConfig"]["NetworkMode"] == network["NetworkID"] {
        container["HostConfig"]["NetworkMode"] = "stack_default".into();
    }
    ["Config", "HostConfig"].map(|part| {
        let fields = container[part].as_object_mut().unwrap();
        fields.retain(|name, _| !["Image", "Labels", "Mounts"].contains(&name.as_str()));
        fields.values_mut().filter_map(Value::as_array_mut).for_each(|list| list.sort_by_key(Value::to_string));
        container[part].take()
    })
}

#[test]
fn every_key_of_a_container_is_refused_by_name_and_then_imported() {
    // Podman describes fewer keys.
    if crate::is_podman() {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let sidecar = "\n    init: true\n    network_mode: service:same\n    pid: service:same\n";
    let scratch = format!("{sidecar}    volumes: [{{type: tmpfs, target: /scratch}}]\n");
    let by_hand = ["same", "plain", "other", "own"].map(|name| service(name, KEYS)).concat();
    fleet.start_by_hand(&format!("services:\n{by_hand}{}", service("sidecar", &scratch)));
    let observe = || ["same", "plain", "other", "own"].map(|name| describe(&fleet, name));
    let before = observe();

    let app = [("same", KEYS), ("plain", "\n"), ("other", OTHER_VALUES), ("sidecar", "\n    init: true\n")];
    let app = format!("services:\n{}", app.map(|(name, keys)| service(name, keys)).concat());
    let refused = assert_applied(fleet.apply(&[ADOPT, ("compose.yaml", &app)], &[]), false, &["is refused"]);
    for name in ["plain:init", "plain:ulimits", "other:ulimits", "other:uts", "sidecar:network_mode", "sidecar:pid"] {
        assert!(refused.contains(name), "{name}: {refused}");
    }
    assert!(!refused.contains("same:") && !refused.contains("sidecar:domainname"), "{refused}");
    assert_applied(fleet.import(&[]), true, &["left for adopt_accept: /scratch\n"]);
    fleet.engine.shell("echo \"adopt_accept = ['/scratch']\" >> stack/app.toml");
    assert_applied(fleet.apply(&[], &[]), true, &["has adopted project 'stack'"]);
    assert_eq!(observe(), before);
    let namespaces = |service| fleet.exec(service, "readlink /proc/self/ns/net; readlink /proc/self/ns/pid");
    assert_eq!(namespaces("sidecar"), namespaces("same"));
    wait_for("the old containers to be removed", || {
        let count = fleet.engine.shell("docker ps -aq | wc -l");
        if count == "5" { Ok(()) } else { Err(count) }
    });
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
