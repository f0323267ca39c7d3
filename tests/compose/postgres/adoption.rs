//! Hand-run shops with real PostgreSQL move over while they sell, also through power cuts.

use super::{Machine, wait_node};
use crate::harness::compose::{Fleet, assert_applied, start_worker};
use crate::harness::engine::Engine;
use crate::harness::process::{TaskReaper, stderr, wait_feature_level, wait_for};
use crate::harness::secrets::{put, wait_task};
use crate::harness::single::SingleNode;
use longshore_testkit::has_executables;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The till stores a row and an upload for each sale, and then acknowledges it in a file outside the project.
const SHOP: &str = r#"services:
  db:
    image: postgres:16
    restart: always
    volumes: [pg:/var/lib/postgresql/data]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 60}
  till:
    image: postgres:16
    init: true
    restart: always
    depends_on: {db: {condition: service_healthy}}
    environment: {PGHOST: db, SALE: "create table if not exists sales (id uuid); insert into sales values (gen_random_uuid()) returning id"}
    command: sh -c 'while ${SELLS:-true}; do id=$$(psql -qAtc "$$SALE") && touch /uploads/$$id && echo $$id >> /acks/${SITE:-ulm}; sleep 0.2; done; exit 3'
    volumes: [./uploads:/uploads, "ACKS/${SITE:-ulm}:/acks"]
volumes:
  pg:
"#;

fn shop(engine: &Engine) -> String {
    SHOP.replace("ACKS", engine.dir.path().join("acks").to_str().unwrap())
}

fn acknowledged(engine: &Engine, site: &str) -> BTreeSet<String> {
    let acks = fs::read_to_string(engine.dir.path().join("acks").join(site).join(site)).unwrap_or_default();
    acks.lines().map(str::to_owned).collect()
}

fn wait_sale(engine: &Engine, site: &str) {
    let before = acknowledged(engine, site).len();
    wait_for("a sale", || if acknowledged(engine, site).len() > before { Ok(()) } else { Err(site.to_owned()) });
}

/// Asserts that the only till of a site finds the row and the upload of each of these sales.
fn assert_stored(engine: &Engine, site: &str, sales: &BTreeSet<String>) {
    let tills = "docker ps -q --filter label=com.docker.compose.service=till";
    let till = engine.shell(&format!(
        "for id in $({tills}); do docker inspect $id | grep -q '/acks/{site};' && echo $id || :; done"
    ));
    for command in ["psql -Atc 'select id from sales'", "ls /uploads"] {
        let stored: BTreeSet<String> =
            engine.shell(&format!("docker exec {till} {command}")).lines().map(str::to_owned).collect();
        assert!(sales.is_subset(&stored), "{site}, {command}: lost {:?}", sales.difference(&stored));
    }
    println!("{site}: all {} acknowledged sales are stored", sales.len());
}

fn count_databases(engine: &Engine) -> usize {
    engine.shell("docker ps -q --filter label=com.docker.compose.service=db").lines().count()
}

#[test]
#[ignore = "takes a minute; run `just nightly compose`"]
fn three_shops_move_over_by_one_apply_and_the_offline_one_follows() {
    if !has_executables(&["psql", "pg_isready"]) {
        return;
    }
    let Some(engine) = Engine::for_compose("unshare --net") else { return };
    engine.import_postgres();
    let single = SingleNode::start();
    let (cli, sites) = (single.cli(), ["ulm", "bonn", "kiel"]);
    wait_feature_level(&cli);
    let machines = sites.map(|site| {
        engine.shell(&format!("mkdir shop-{site}; echo SITE={site} > shop-{site}/.env"));
        fs::write(engine.dir.path().join(format!("shop-{site}/compose.yaml")), shop(&engine)).unwrap();
        engine.compose(&format!("shop-{site}"), "up -d");
        let machine = Machine::join((&single, &engine), site, site, &["--label", &format!("site={site}")]);
        wait_node(&cli, site, "ready");
        wait_sale(&engine, site);
        machine
    });
    machines[2].is_cut.store(true, Relaxed);
    wait_node(&cli, "kiel", "not_connected");

    let dir = single.dir.path();
    let app = "runtime = 'compose'\n[flows.main]\nadopt = 'shop-{{ labels.site }}'\nenv.SITE = '{{ labels.site }}'\n";
    fs::create_dir(dir.join("stack")).unwrap();
    for (path, text) in [
        ("stack/app.toml", app),
        ("stack/compose.yaml", &shop(&engine)),
        ("apply.toml", "[flows.stack]\napp = './stack'"),
    ] {
        fs::write(dir.join(path), text).unwrap();
    }
    let apply = ["apply", "-f", dir.to_str().unwrap(), "--deadline", "3m"];
    let plan = cli.text(&[&apply[..], &["--dry-run"]].concat());
    assert!(
        plan.contains("adopt the project 'shop-bonn' on 1 worker: bonn")
            && plan.contains("not connected) on 1 worker: kiel"),
        "{plan}"
    );
    let applied = cli.run(&apply);
    assert!(stderr(&applied).contains("has adopted project 'shop-ulm'") && applied.status.success(), "{applied:?}");
    wait_sale(&engine, "kiel");
    machines[2].is_cut.store(false, Relaxed);
    for site in sites {
        wait_task(&cli, "stack", site, |task| task["state"] == "running");
        wait_sale(&engine, site);
        assert_stored(&engine, site, &acknowledged(&engine, site));
    }
    assert_eq!(
        (count_databases(&engine), engine.shell("docker ps -a --format '{{.Names}}' | grep -c ^stack-")),
        (3, "6".to_owned())
    );
    cli.text(&["flow", "stop", "stack", "--wait"]);
    engine.wait_containers("");
}

#[test]
#[ignore = "takes two minutes; run `just nightly compose`"]
fn a_shop_moves_in_and_out_and_in_again_with_every_row_file_and_owner() {
    if !has_executables(&["psql", "pg_isready"]) {
        return;
    }
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.engine.import_postgres();
    let project = shop(&fleet.engine).replace("image: postgres:16\n    init", "build: ./till\n    init");
    let project = project.replace("{PGHOST: db,", "{PGHOST: db, KEY: '${KEY}',");
    let dockerfile = ("till/Dockerfile", "FROM postgres:16\nCOPY Dockerfile /built\n");
    fleet.write("by-hand/stack", &[dockerfile, (".env", "KEY=till-key")]);
    fleet.start_by_hand(&project);
    wait_sale(&fleet.engine, "ulm");
    fleet.exec("till", "touch /uploads/logo; chown 33:34 /uploads/logo");
    let facts = |fleet: &Fleet| {
        fleet.exec("till", "echo $KEY; cat /built; stat -c %u:%g:%a /uploads/logo")
            + &fleet.exec("db", "cd /var/lib/postgresql/data; stat -c %u:%g:%a . PG_VERSION base")
    };
    let by_hand = facts(&fleet);
    let check = |fleet: &Fleet| {
        wait_sale(&fleet.engine, "ulm");
        assert_stored(&fleet.engine, "ulm", &acknowledged(&fleet.engine, "ulm"));
        assert_eq!((count_databases(&fleet.engine), &facts(fleet)), (1, &by_hand));
    };
    let app = "runtime = 'compose'\n[flows.main]\nadopt = 'stack'\nadopt_accept = ['till:image']\nsecrets = ['key']\nenv.KEY = '{{ secrets.key }}'\n";
    let adopt = |fleet: &Fleet| {
        put(&fleet.cli, &["stack/key"], "till-key");
        fleet.apply(&[("app.toml", app), ("compose.yaml", &project), dockerfile], &[])
    };
    assert_applied(adopt(&fleet), true, &["has adopted"]);
    check(&fleet);

    fleet.single.control.kill();
    fleet.worker.kill();
    let plain = fleet.engine.dir.path().join("plain");
    let exported = fleet.worker.command(&["local", "export", "stack", plain.to_str().unwrap()]);
    assert!(exported.status.success(), "{exported:?}");
    fs::remove_dir_all(fleet.single.dir.path().join("worker-1")).unwrap();
    fleet.engine.compose("plain", "up -d");
    check(&fleet);

    fleet.single = SingleNode::start();
    (fleet.worker, fleet.cli) = (start_worker("worker-1", &fleet.single, &fleet.engine), fleet.single.cli());
    wait_feature_level(&fleet.cli);
    wait_node(&fleet.cli, "worker-1", "ready");
    fleet.engine.compose("plain", "down");
    assert_applied(adopt(&fleet), false, &["its data was exported to"]);
    fleet.engine.compose("plain", "up -d");
    assert_applied(adopt(&fleet), true, &[]);
    check(&fleet);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
    fleet.engine.wait_containers("");
}

/// Cuts the power as soon as `is_due` holds for the task's directory, and boots again.
fn cut_power_when(fleet: &mut Fleet, step: &str, is_due: &dyn Fn(&Path) -> bool) {
    let task = fleet.wait_task(|_| true)["task"].as_str().unwrap().to_owned();
    let (dir, start) = (fleet.single.dir.path().join("worker-1/tasks").join(task), Instant::now());
    while !is_due(&dir) {
        assert!(start.elapsed() < Duration::from_secs(150), "{step}: {}", fleet.cli.text(&["task", "logs", "stack"]));
        std::thread::sleep(Duration::from_millis(1));
    }
    fleet.worker.kill();
    drop(TaskReaper(fleet.single.dir.path().to_owned()));
    println!(
        "{step}: cut the power at {}",
        fs::read_to_string(dir.join("adoption.json")).unwrap_or_default().split(",\"data").next().unwrap()
    );
    fleet.engine.cut_power();
    assert!(count_databases(&fleet.engine) <= 1, "{step}");
    fleet.worker.start(&[]);
}

fn is_at(task_dir: &Path, stage: &str) -> bool {
    fs::read_to_string(task_dir.join("adoption.json"))
        .is_ok_and(|record| record.contains(&format!(r#""stage":"{stage}""#)))
}

#[test]
#[ignore = "takes several minutes; run `just nightly compose`"]
fn after_a_power_cut_at_each_step_one_database_runs_with_every_row() {
    if !has_executables(&["psql", "pg_isready"]) {
        return;
    }
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.engine.import_postgres();
    let project = shop(&fleet.engine);
    fleet.start_by_hand(&project);
    wait_sale(&fleet.engine, "ulm");
    let app = ("app.toml", "runtime = 'compose'\n[flows.main]\nadopt = 'stack'\nadopt_accept = ['till:command']\n");
    let check = |fleet: &Fleet| {
        wait_sale(&fleet.engine, "ulm");
        assert_eq!(count_databases(&fleet.engine), 1);
        assert_stored(&fleet.engine, "ulm", &acknowledged(&fleet.engine, "ulm"));
    };

    // The new till never sells, so the adoption is undone.
    assert_applied(fleet.apply(&[app, ("compose.yaml", &project), (".env", "SELLS=false")], &["--detach"]), true, &[]);
    cut_power_when(&mut fleet, "going back", &|dir| is_at(dir, "undoing"));
    fleet.wait_task(|task| task["reason"].to_string().contains("project 'stack' runs again"));
    check(&fleet);

    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
    assert!(fleet.deploy(&[(".env", "")], &[]).status.success());
    fleet.cli.text(&["flow", "start", "stack", "--min-ready", "5s"]);
    cut_power_when(&mut fleet, "stopping", &|dir| is_at(dir, "copying"));
    cut_power_when(&mut fleet, "copying", &|dir| dir.join("data/stack/volumes/pg/base").exists());
    cut_power_when(&mut fleet, "starting", &|dir| is_at(dir, "trial"));
    let acks = fleet.engine.dir.path().join("acks/ulm/ulm");
    let before = acks.metadata().unwrap().len();
    cut_power_when(&mut fleet, "selling", &|_| acks.metadata().unwrap().len() > before + 100);
    cut_power_when(&mut fleet, "removing", &|dir| !is_at(dir, "trial"));
    fleet.wait_task(|task| task["state"] == "running");
    check(&fleet);
    fleet.engine.wait_containers("running\nrunning");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
