//! Every attribute that the installed Compose knows is compared, or is listed as harmless.

use super::ADOPT;
use crate::harness::compose::{Fleet, assert_applied};
use longshore_archive::compose::attributes::is_known;
use longshore_archive::compose::{entries, items};
use longshore_testkit::has_executables;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Extracts the schema with which a Compose program checks its files.
fn read_schema(program: PathBuf) -> Value {
    let bytes = std::fs::read(program).unwrap();
    let title = br#""title": "Compose Specification""#;
    let title = bytes.windows(title.len()).position(|window| window == title).unwrap();
    let start = bytes[..title].iter().rposition(|byte| *byte == b'{').unwrap();
    serde_json::Deserializer::from_slice(&bytes[start..]).into_iter().next().unwrap().unwrap()
}

fn collect(schema: &Value, node: &Value, prefix: &str, paths: &mut BTreeSet<String>) {
    let node = node["$ref"].as_str().map_or(node, |target| schema.pointer(&target[1..]).unwrap());
    let alternatives = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(|key| items(&node[key]));
    let named = entries(&node["patternProperties"]).map(|(_, it)| it);
    for inner in alternatives.chain(named).chain(node.get("items")) {
        collect(schema, inner, prefix, paths);
    }
    for (name, inner) in entries(&node["properties"]) {
        paths.insert(format!("{prefix}{name}"));
        collect(schema, inner, &format!("{prefix}{name}/"), paths);
    }
}

#[test]
fn every_attribute_of_the_schema_is_compared_or_harmless() {
    if !has_executables(&["docker-compose"]) {
        return;
    }
    let path = std::env::var_os("PATH").unwrap();
    let dirs = std::env::split_paths(&path).chain(["/usr/local/lib/longshore-test-docker/bin".into()]);
    let programs = dirs.map(|dir| dir.join("docker-compose"));
    let mut paths = BTreeSet::new();
    // Compose 1 is a script.
    for program in programs.filter(|it| it.metadata().is_ok_and(|it| it.len() > 1 << 20)) {
        let schema = read_schema(program);
        collect(&schema, &schema, "", &mut paths);
    }
    assert!(paths.contains("services/volumes/bind/propagation"), "{paths:?}");
    // Packing refuses what a worker would not adapt.
    let is_refused = |path: &str| !is_known(path.split('/').next().unwrap()) || path.starts_with("services/pre_start/");
    paths.retain(|path| !is_known(path) && !is_refused(path));
    assert!(paths.is_empty(), "add these to crates/archive/src/compose/attributes.rs: {paths:?}");
}

#[test]
fn what_the_engine_shows_only_in_part_is_not_lost() {
    if crate::is_podman() {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    fleet.engine.shell("docker commit -c 'CMD [\"sleep\", \"900\"]' $(docker create box:1 sh) till:1");
    let project = |web: &str, printer: &str| {
        format!(
            "services:\n  web: {{image: 'till:1', init: true, configs: [menu], {web}}}\n{printer}\
            configs:\n  menu: {{content: tea}}\n"
        )
    };
    let own = "entrypoint: [env, WAITED=1], command: [sleep, '900'], mac_address: '02:42:ac:11:65:43', \
        post_start: [{command: 'true'}], volumes: [{type: tmpfs, target: /cache, tmpfs: {size: 1m}}]";
    fleet.start_by_hand(&project(own, "").replace("tea", "coffee"));
    let app = project(
        "depends_on: [printer], volumes: [{type: tmpfs, target: /cache}]",
        "  printer: {image: 'till:1', restart: always}\n",
    );
    assert_applied(fleet.apply(&[ADOPT, ("compose.yaml", &app)], &[]), false, &["file /menu of 'web'", "`command`"]);
    assert_applied(fleet.import(&[]), true, &["left for adopt_accept: web:post_start, web:volumes\n"]);
    fleet.engine.shell("echo \"adopt_accept = ['web:post_start', 'web:volumes']\" >> stack/app.toml");
    assert_applied(fleet.apply(&[], &[]), true, &["has adopted project 'stack'"]);
    assert_eq!(fleet.exec("web", "cat /menu /sys/class/net/eth0/address"), "coffee02:42:ac:11:65:43");
    assert_eq!(fleet.container("printer"), "");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
