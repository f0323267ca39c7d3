//! The guide to Compose, and the services of a project. Both need the worker and the engine on one machine.

use crate::harness::engine::Engine;
use crate::harness::guides::{Machine, add_engine, code_blocks};
use longshore_testkit::has_executables;
use std::fs;

/// Starts a machine whose default Docker socket leads to an engine in its network namespace.
fn start() -> Option<(Engine, Machine)> {
    let machine = Machine::new()?;
    Some((add_engine(&machine)?, machine))
}

#[test]
fn the_guide_from_docker_compose_works_as_written() {
    if !has_executables(&["redis-server", "redis-cli", "git"]) {
        return;
    }
    let Some((engine, mut machine)) = start() else { return };
    engine.import("redis:7.4", &["redis-server", "redis-cli"]);
    engine.shell("docker tag box:1 busybox:1.37");
    machine.retry("git config --global user.name test");
    machine.retry("git config --global user.email test@example.com");
    machine.follow_blocks(&code_blocks("guides/from-docker-compose.md"));
    assert_eq!(machine.retry("curl -fs http://127.0.0.1:8080/"), "Servus, visitor 5. VAT is 5%.");
    assert_eq!(machine.retry("curl -fs http://127.0.0.1:8081/"), "Moin, visitor 1. VAT is 19%.");
    machine.retry("curl -fs http://127.0.0.1:9000/");
    machine.retry("longshore flow stop shop --wait");
}

#[test]
fn the_guide_to_running_shops_works_as_written() {
    if !has_executables(&["psql", "openssl"]) {
        return;
    }
    let Some(mut machine) = Machine::with_cluster() else { return };
    let Some(engine) = add_engine(&machine) else { return };
    engine.import_postgres();
    let blocks = code_blocks("guides/running-shops.md#routine-work");
    let (closing, earlier) = blocks.split_last().unwrap();
    machine.follow_blocks(earlier);
    let query = |shop: &str, sql: &str| {
        machine.retry(&format!("longshore task exec shop@{shop} --service till -- psql -Atc '{sql}'"))
    };
    assert_eq!(["ulm-1", "gera-1"].map(|shop| query(shop, "table rates")), ["7", "5"]);
    assert_eq!(query("ulm-1", "select count(*) from migrations"), "2");
    let with_old_password =
        "longshore task exec shop@ulm-1 --service till -- env PGPASSWORD=$(cat ulm.password) psql -c ''";
    assert!(crate::harness::process::stderr(&machine.run(with_old_password)).contains("authentication failed"));

    let (stop, after_stop) = closing.1.split_at(2);
    machine.follow_blocks(&[(closing.0.clone(), stop.to_vec())]);
    machine.kill(machine.started.len() - 1);
    machine.follow_blocks(&[(closing.0.clone(), after_stop.to_vec())]);
    machine.retry("tar -tf gera.tar | grep PG_VERSION");
    machine.retry("longshore status -o json | grep -cE 'task_missing|data_lost|gera' | grep -x 0");
    machine.retry("longshore flow stop shop --wait");
}

#[test]
fn no_request_fails_during_an_update_behind_the_proxy_of_the_guide() {
    if !has_executables(&["caddy"]) {
        return;
    }
    let Some((engine, mut machine)) = start() else { return };
    engine.import("caddy:2", &["caddy"]);
    engine.shell("docker tag box:1 busybox:1.37");
    machine.follow_blocks(&code_blocks("guides/changing-a-fleet.md#updates-without-failed-requests"));
    machine.retry("grep -q 'version 2' answers");
    assert_eq!(machine.retry("uniq answers"), "version 1\nversion 2");
    machine.retry("longshore flow stop site --wait");
}

const SERVICES_APP: &str = r#"runtime = "compose"
[flows.main]
serves.page.port = 8081
uses.page = { service = "site/page", reach = "machine" }
"#;

const SERVICES_PROJECT: &str = r#"services:
  web:
    image: box:1
    init: true
    command: sh -c 'echo served > /tmp/index.html; exec httpd -f -p 80 -h /tmp'
    ports: ["127.0.0.1:8081:80"]
  client:
    image: box:1
    init: true
    networks: [other]
    command: sh -c 'until wget -qO- http://${LONGSHORE_SERVICE_PAGE}/; do sleep 0.2; done; echo at ${LONGSHORE_SERVICE_PAGE}; exec sleep 900'
networks:
  other:
"#;

#[test]
fn only_a_projects_own_containers_reach_the_services_that_it_uses() {
    let Some((engine, mut machine)) = start() else { return };
    let dir = machine.dir.path().join("site");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("app.toml"), SERVICES_APP).unwrap();
    fs::write(dir.join("compose.yaml"), SERVICES_PROJECT).unwrap();
    machine.start("longshore dev site");
    let line = machine.retry("longshore task logs site --service client | grep -A1 served | grep ' at '");
    let url = format!("http://{}/", line.rsplit(' ').next().unwrap());
    let from_machine = machine.run(&format!("curl -sS --noproxy '*' {url}"));
    assert!(matches!(from_machine.status.code(), Some(7 | 55 | 56)), "{from_machine:?}");
    engine.try_shell(&format!("docker run --rm box:1 wget -qO- {url}")).unwrap_err();
    machine.retry("longshore task logs site | grep 'refused a connection'");

    // A change of another service leaves an open connection alone.
    let client = "$(docker ps -q --filter label=com.docker.compose.service=client)";
    let address = line.rsplit(' ').next().unwrap().replace(':', " ");
    let request = r#"printf "GET / HTTP/1.0\r\n"; until test -e /go; do sleep 0.1; done; printf "\r\n"; sleep 900"#;
    engine.shell(&format!("docker exec -d {client} sh -c '({request}) | nc {address} > /reply'"));
    let helper = "services:\n  helper: {image: 'box:1', init: true, command: sleep 900}";
    fs::write(dir.join("compose.yaml"), SERVICES_PROJECT.replace("services:", helper)).unwrap();
    machine.retry("longshore app deploy site --upgrade --min-ready 1s");
    engine.wait_output(&format!("docker exec {client} sh -c 'touch /go; tail -1 /reply'"), "served");
    machine.retry("longshore flow stop site --wait");
}

/// Its container never stops writing.
const BUSY_PROJECT: &str = r#"services:
  db:
    image: box:1
    init: true
    command: sh -c 'while true; do echo sale >> /db/rows; done'
    cpus: 0.1
    volumes: [rows:/db]
    healthcheck: {test: [CMD, "true"], interval: 300ms}
volumes:
  rows:
"#;

#[test]
fn temporary_cluster_adopts_no_project() {
    let Some((engine, mut machine)) = start() else { return };
    let dir = machine.dir.path().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("compose.yaml"), SERVICES_PROJECT.split("  client").next().unwrap()).unwrap();
    engine.compose(dir.to_str().unwrap(), "up -d");
    let original = engine.shell("docker ps -q");
    fs::write(dir.join("app.toml"), "runtime = 'compose'\n[flows.main]\nadopt = 'shop'\n").unwrap();
    machine.start("longshore dev shop --workers 1");
    machine.retry("grep -F 'longshore dev --data DIR' log");
    assert_eq!(engine.shell("docker ps -q"), original);
}

#[test]
fn containers_are_paused_for_a_copy_of_their_volumes() {
    let Some((engine, mut machine)) = start() else { return };
    let dir = machine.dir.path().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("compose.yaml"), BUSY_PROJECT).unwrap();
    machine.start("longshore dev shop --workers 1");
    machine.retry("longshore task list -o json | grep -w healthy");
    let started = || engine.shell("docker inspect -f '{{.State.StartedAt}}' $(docker ps -q)");
    let first_start = started();
    let saved = machine.run("longshore data save shop worker-1 shop.tar --pause");
    assert!(saved.status.success(), "{saved:?}");
    engine.wait_containers("running");
    machine.retry("longshore task list -o json | grep -w healthy");
    assert_eq!(started(), first_start);
    machine.retry("longshore flow stop shop --wait");
}
