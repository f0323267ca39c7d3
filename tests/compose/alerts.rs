//! When a shop is down, `status`, the webhook, the events and the dashboard all say so.

use crate::harness::browser::{Browser, Page};
use crate::harness::changes::{self, assert_mentions};
use crate::harness::compose::Fleet;
use crate::harness::engine::Engine;
use crate::harness::process::{Cli, TaskReaper, wait_feature_level, wait_for};
use crate::harness::receiver::Receiver;
use crate::harness::scale::{seconds, within};
use crate::harness::small_disk::SmallDisk;
use crate::harness::workers;
use longshore_testkit::or_skip;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// Each shop is a worker with an instance of the same name, and is named after the way in which it breaks.
const SHOPS: [(&str, &str); 8] = [
    ("crash", "task_crashing"),
    ("hang", "task_unhealthy"),
    ("disk", "disk_full"),
    ("engine", "task_unknown"),
    ("line", "worker_offline"),
    ("backup", "task_failed"),
    ("exit", "task_stopped"),
    ("update", "change_failed"),
];

/// A project whose service `web` crashes at every start while `flags` has the file `broken`.
fn project(flags: &Path) -> String {
    format!(
        r#"services:
  db: {{image: "box:1", init: true, restart: always, command: "sh -c 'echo db is up; exec sleep 900'"}}
  web:
    image: box:1
    init: true
    restart: always
    command: sh -c 'while test ! -e /flags/broken; do sleep 0.3; done; echo web fails; exit 2'
    volumes: ["{}:/flags"]
"#,
        flags.display()
    )
}

fn is_on(event: &Value, worker: &str) -> bool {
    event["node_name"] == worker || event["nodes"].as_array().is_some_and(|names| names.contains(&json!(worker)))
}

/// Waits until the receiver has an event of this kind about a shop's problem, and returns the text of its message.
fn wait_alert(receiver: &Receiver, kind: &str, (shop, problem): (&str, &str), limit_s: u64) -> String {
    within(seconds(limit_s), format!("{kind} for {shop}"), || {
        let messages = receiver.messages("ops", "200");
        let is_match = |event: &Value| event["kind"] == kind && event["problem"] == problem && is_on(event, shop);
        let found = messages.iter().find(|message| message["events"].as_array().unwrap().iter().any(is_match));
        found.map(|message| message["text"].as_str().unwrap().to_owned()).ok_or_else(|| format!("{messages:#?}"))
    })
}

fn critical_problems(cli: &Cli, worker: &str) -> Result<Vec<Value>, String> {
    let status = cli.get(&format!("/v1/problems?where=name%3D{worker}"))?;
    Ok(status["problems"].as_array().unwrap().iter().filter(|it| it["severity"] == "critical").cloned().collect())
}

/// Asserts that each page which shows this shop alone marks it as broken, and has nothing in green about it.
fn assert_no_page_is_fine(page: &Page<'_>, shop: &str) {
    let only = format!("where=name%3D{shop}");
    let lists = ["", "nodes", "tasks", "instances"].map(|view| format!("#/{view}?{only}"));
    for fragment in lists.into_iter().chain([format!("#/nodes/{shop}"), format!("#/instances/{shop}")]) {
        page.navigate(&fragment);
        page.wait_script(
            "const shown = (tone) => [...document.querySelectorAll(`main .${tone}`)]
               .filter((each) => !each.closest('#containers, .total:last-child'));
             return !document.querySelector('.loading') && shown('bad').length > 0 && shown('ok').length === 0",
        );
    }
}

/// Starts the shops and their instances. `engines` are those of `crash` and `engine`.
fn open_shops(fleet: &mut changes::Fleet, engines: &[Engine; 2], small_disk: &Path) {
    for (shop, _) in SHOPS {
        let runtime = if matches!(shop, "crash" | "engine") { "compose" } else { "exec" };
        let config = &format!("[worker]\nruntimes = ['{runtime}']\nusers = 'root'\n");
        let worker = workers::worker(&fleet.single, shop, &fleet.single.wss_uri(), config);
        let mut worker = match shop {
            "crash" => engines[0].attach(worker),
            "engine" => engines[1].attach(worker),
            "disk" => worker.with_env("LONGSHORE_NODE__DATA_DIR", small_disk.to_str().unwrap()),
            _ => worker,
        };
        worker.start(&[]);
        fleet.workers.push(worker);
    }
    wait_feature_level(&fleet.cli);
    for (shop, engine) in ["crash", "engine"].into_iter().zip(engines) {
        let dir = engine.dir.path().join(format!("{shop}-app"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("compose.yaml"), project(&dir)).unwrap();
        fleet.run(&format!("app deploy {}", dir.display()), 0);
    }
    let check = "health = { command = ['sh', '-c', 'test ! -e FLAG'], interval = '1s', failures = 1 }\n";
    let flag = fleet.touch("hung");
    fs::remove_file(&flag).unwrap();
    let ends = "#!/bin/sh\nwhile test ! -e $DIR/ended; do sleep 1; done\n";
    for (shop, script, manifest) in [
        ("hang", changes::SERVICE_SCRIPT, &*check.replace("FLAG", flag.to_str().unwrap())),
        ("disk", changes::SERVICE_SCRIPT, ""),
        ("line", changes::SERVICE_SCRIPT, ""),
        ("backup", "#!/bin/sh\ntest ! -e $DIR/no-tape\n", "schedule.cron = '0 0 29 2 *'\n"),
        ("exit", ends, "serves.http = { port = 18080 }\n"),
        ("update", changes::SERVICE_SCRIPT, ""),
    ] {
        // The directory with the shop's own name has its worker's data.
        let dir = fleet.write_app(&format!("{shop}-app"), script, manifest);
        fleet.run(&format!("app deploy {}", dir.display()), 0);
    }
    for (shop, _) in SHOPS {
        workers::wait_responsive(&fleet.single, shop);
        fleet.run(&format!("flow start {shop}-app --name {shop} --where name={shop} --min-ready 1s"), 0);
    }
    for (shop, _) in SHOPS {
        fleet.wait_instance(shop, |instance| instance["convergence"]["settled"] == true);
    }
}

fn task_of(fleet: &changes::Fleet, shop: &str) -> String {
    fleet.instance(shop)["tasks"][0]["task"].as_str().unwrap().to_owned()
}

#[test]
fn eight_ways_to_break_a_shop_are_announced_shown_and_resolved() {
    let (Some(first), Some(browser)) = (Engine::for_compose("unshare --net"), Browser::start()) else { return };
    let mut engines = [first, Engine::for_compose("unshare --net").unwrap()];
    let disk_dir = tempfile::tempdir().unwrap();
    let Some(disk) = or_skip(SmallDisk::mount(disk_dir.path(), "600m")) else { return };
    let _reaper = TaskReaper(disk_dir.path().to_owned());
    let mut fleet = changes::Fleet::start(0, "");
    open_shops(&mut fleet, &engines, disk_dir.path());
    let receiver = Receiver::start(None);
    receiver.add(&fleet.cli, "ops", "problem", "200");

    let mut flags = vec![engines[0].dir.path().join("crash-app/broken")];
    fs::write(&flags[0], "").unwrap();
    flags.extend(["hung", "no-tape", "ended"].map(|name| fleet.touch(name)));
    disk.fill_leaving(0);
    engines[1].signal(Signal::TERM);
    fleet.disconnect(4);
    fleet.cli.run(&["flow", "run", "backup"]);
    fleet.deploy("update-app", "env.PRINTER = '{{ labels.printer }}'");
    fleet.run("flow upgrade update", 1);
    for (shop, kind) in SHOPS {
        wait_for(&format!("{kind} in the status"), || {
            let problems = critical_problems(&fleet.cli, shop)?;
            if problems.iter().any(|problem| problem["kind"] == kind) { Ok(()) } else { Err(format!("{problems:?}")) }
        });
    }
    let page = browser.open(fleet.cli.text(&["dashboard"]).trim());
    for shop in SHOPS {
        assert_mentions(&wait_alert(&receiver, "problem.opened", shop, 90), &[shop.0, "longshore "]);
        assert_no_page_is_fine(&page, shop.0);
    }
    drop(page);

    flags.iter().for_each(|flag| fs::remove_file(flag).unwrap());
    disk.remove_ballast();
    engines[1].start_again();
    fleet.workers[4].start(&[]);
    fleet.run("flow run backup", 0);
    fleet.run("node label update printer=lp0", 0);
    fleet.run("flow upgrade update", 0);
    // Each would recover by itself, but only after its backoff and a stable run.
    for shop in ["crash", "hang", "exit"] {
        fleet.run(&format!("task restart {}", task_of(&fleet, shop)), 0);
    }
    for shop in SHOPS {
        assert_mentions(&wait_alert(&receiver, "problem.resolved", shop, 150), &["resolved: "]);
    }
    assert_eq!(fleet.cli.get("/v1/problems").unwrap()["critical"], 0);
}

#[test]
fn crashing_service_makes_its_task_unhealthy_and_is_named_in_the_events() {
    let Some(fleet) = Fleet::start() else { return };
    let flags = fleet.write("flags", &[("empty", "")]);
    fleet.run(&[("compose.yaml", &project(&flags))]);
    fleet.wait_task(|task| task["verdict"] == "healthy");
    let events = |after: &Value| -> Vec<Value> {
        let lines = fleet.cli.text(&["events", "--kind", "task", "--after", &after.to_string(), "-o", "json"]);
        lines.lines().flat_map(serde_json::from_str).collect()
    };
    let last = events(&json!(0)).pop().unwrap()["id"].clone();

    fs::write(flags.join("broken"), "").unwrap();
    let task = fleet.wait_task(|task| task["health"] == "unhealthy" && task["restarts"].as_u64() >= Some(4));
    assert_eq!(task["health_reason"], "service 'web' exited with code 2");
    let (unhealthy, others): (Vec<_>, Vec<_>) =
        events(&last).into_iter().partition(|it| it["kind"] == "task.unhealthy");
    assert!(matches!(&unhealthy[..], [event] if event["service"] == "web"), "{unhealthy:#?}");
    let is_crash = |it: &Value| it["kind"] == "task.ended" && it["service"] == "web" && it["exit_code"] == 2;
    assert!(!others.is_empty() && others.iter().all(is_crash), "{others:#?}");
    assert!(others.iter().all(|it| it["text"].to_string().contains("reports that service 'web'")), "{others:#?}");
    assert_eq!(fleet.cli.get("/v1/instances/stack").unwrap()["convergence"]["reasons"][0]["reason"], "failed");

    if let Some(browser) = Browser::start() {
        let page = browser.open(fleet.cli.text(&["dashboard"]).trim());
        page.navigate("#/nodes/worker-1?service=db");
        page.wait_texts("#problems .state", &["stack: 1 task crashing"]);
        page.wait_texts("#logs .line:not(.event) span", &["db | db is up"]);
        page.navigate("#/");
        page.wait_texts(".tile.bad .tile-service", &["stack/web"]);
    }

    // A change of another service does not count the crashes against itself, and does not hide them either.
    fleet.deploy(
        &[("compose.yaml", &project(&flags).replace("sleep 900", "sleep 901"))],
        &["--upgrade", "--min-ready=1s"],
    );
    wait_for("the crashing service to stay a critical problem", || {
        let problems = critical_problems(&fleet.cli, "worker-1")?;
        let names_it = problems.iter().any(|it| it["detail"].as_str().is_some_and(|detail| detail.contains("'web'")));
        if names_it { Ok(()) } else { Err(format!("{problems:?}")) }
    });
}
