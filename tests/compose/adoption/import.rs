//! `app import`, beside refusals, offline shops, edits and other tokens.

use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, wait_task};
use crate::is_podman;
use std::fs;

const APP: (&str, &str) =
    ("app.toml", "# our shops\nruntime = 'compose'\n\n[flows.main]\nadopt = '{{ node.name }}' # by machine\n");
/// It has no default for its password or its port.
const PROJECT: &str = r#"services:
  web:
    image: box:1
    init: true
    command: sleep 900
    environment: ["VAT=${VAT:-19}", "DB_PASSWORD=${DB_PASSWORD}"]
    ports: ["${PORT}:80"]
    volumes: [./till.ini:/till.ini:ro]
"#;

impl Fleet {
    fn start_shop(&self, name: &str, dotenv: &str) {
        self.write(name, &[("compose.yaml", PROJECT), ("till.ini", "left"), (".env", dotenv)]);
        self.engine.compose(name, "up -d");
    }

    /// The id of the container that publishes a port. Podman has no filter for that.
    fn container_on(&self, port: u16) -> String {
        self.engine.shell(&format!(
            "docker ps --format '{{{{.ID}}}} {{{{.Ports}}}}' | grep -F :{port}- | cut -d ' ' -f 1 | grep ."
        ))
    }

    fn read_shop(&self, port: u16) -> String {
        let id = self.container_on(port);
        self.engine.shell(&format!("docker exec {id} sh -c 'echo $VAT $DB_PASSWORD $(cat /till.ini)'"))
    }

    fn read_app(&self, path: &str) -> String {
        fs::read_to_string(self.engine.dir.path().join("stack").join(path)).unwrap()
    }
}

#[test]
fn shops_move_in_by_three_commands_and_an_offline_one_follows_with_its_own_password() {
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.drain_first_worker();
    fleet.start_shop("ulm", "VAT=7\nPORT=8001\nDB_PASSWORD='of$ulm'");
    fleet.start_shop("kiel", "VAT=7\nPORT=8002\nDB_PASSWORD=of-kiel");
    let [_ulm, mut kiel] = ["ulm", "kiel"].map(|site| fleet.join(site, &format!("site={site}")));
    kiel.terminate();
    fleet.wait_node("kiel", "not_connected");
    let refused = assert_applied(fleet.apply(&[APP, ("compose.yaml", PROJECT), ("till.ini", "left")], &[]), false, &[]);
    assert_eq!(refused.matches("`longshore app import`").count(), 1, "{refused}");
    let problems = fleet.cli.get("/v1/problems").unwrap();
    let refusal = problems["problems"].as_array().unwrap().iter().find(|it| it["kind"] == "change_failed").unwrap();
    assert_eq!(refusal["severity"], "warning");

    assert_applied(
        fleet.import(&["--dry-run"]),
        true,
        &["would write sites/ulm/site.env, for DB_PASSWORD, PORT, VAT\n"],
    );
    assert_eq!(
        (fleet.read_app("app.toml").as_str(), fleet.cli.json(&["secret", "list"])),
        (APP.1, serde_json::json!([]))
    );
    assert_applied(fleet.import(&[]), true, &["stack/db_password for site=ulm", "not connected: kiel"]);
    assert!(fleet.read_app("app.toml").starts_with(APP.1));
    let edited = fleet.read_app("sites/ulm/site.env").replace("=7", "=7 # reduced");
    fleet.write("stack", &[("sites/ulm/site.env", &edited)]);
    assert_applied(fleet.import(&[]), true, &["kept sites/ulm/site.env"]);
    assert!(!assert_applied(fleet.apply(&[], &["--dry-run"]), true, &[]).contains("refused"));
    assert_applied(fleet.apply(&[], &[]), true, &["has adopted project 'ulm'"]);

    // The secret that the app now declares has no value for this shop.
    kiel.start(&[]);
    wait_task(&fleet.cli, "stack", "kiel", |task| task["reason"].to_string().contains("`longshore app import`"));
    let ulm = fleet.container_on(8001);
    let snapshot = fleet.single.dir.path().join("before.snap");
    fleet.cli.text(&["snapshot", "save", snapshot.to_str().unwrap()]);
    assert_applied(fleet.import(&["--secret", "VTA"]), true, &["wrote sites/kiel", "--secret VTA matches nothing"]);
    assert_applied(fleet.apply(&[], &[]), true, &[" 1 task: kiel", "has adopted project 'kiel'"]);
    assert_eq!([8001, 8002].map(|port| fleet.read_shop(port)), ["7 of$ulm left", "7 of-kiel left"]);
    assert_eq!((fleet.container_on(8001), fleet.read_app("sites/ulm/site.env")), (ulm, edited));
    assert_nowhere(&fleet.engine.dir.path().join("stack"), b"of-kiel");

    // The earlier version would give Kiel the app's own values, so neither a rollback nor a restore brings it.
    let kiel = fleet.container_on(8002);
    let rollback = fleet.cli.run(&["flow", "rollback", "stack", "--wait"]);
    assert!(!rollback.status.success() && stderr(&rollback).contains("lacks the settings"), "{rollback:?}");
    let restored = fleet.single.dir.path().join("restored");
    fleet.cli.text(&["snapshot", "restore", snapshot.to_str().unwrap(), "--data", restored.to_str().unwrap()]);
    fleet.single.restart_on(&restored);
    fleet.cli = fleet.single.cli();
    wait_task(&fleet.cli, "stack", "kiel", |task| {
        task["reason"].to_string().contains("another value than the restored")
    });
    assert_eq!(fleet.container_on(8002), kiel);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_site_that_cannot_be_imported_gets_an_error_and_nothing_else() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.wait_node("worker-1", "ready");
    fleet.cli.text(&["node", "label", "worker-1", "site=bonn"]);
    let _workers =
        [("ulm-a", "site=ulm"), ("ulm-b", "site=ulm"), ("kiel", "site=kiel")].map(|(name, it)| fleet.join(name, it));
    for (index, name) in ["worker-1", "ulm-a", "ulm-b", "kiel"].into_iter().enumerate() {
        fleet.start_shop(name, &format!("PORT=800{index}\nDB_PASSWORD=of-{name}"));
    }
    fleet.engine.shell("head -c 2000000 /dev/zero > kiel/till.ini");
    let refused = assert_applied(fleet.apply(&[APP, ("compose.yaml", PROJECT), ("till.ini", "left")], &[]), false, &[]);
    assert!(
        ["worker-1", "ulm-a", "ulm-b", "kiel"].iter().all(|name| refused.contains(&format!("on {name}: the adoption"))),
        "{refused}"
    );
    wait_for("a problem for each refusal", || {
        let status = String::from_utf8_lossy(&fleet.cli.run(&["status"]).stdout).into_owned();
        if status.matches("the adoption is refused").count() == 4 { Ok(()) } else { Err(status) }
    });

    let errors = [
        "lacks its own credential",
        "ulm-a, ulm-b have different settings",
        "./till.ini is too large",
        "cannot import 3 sites",
    ];
    assert_applied(fleet.import(&[]), false, &errors);
    assert_applied(fleet.import(&["--where", "name=ulm-a"]), false, &[errors[1]]);
    assert_eq!(fleet.engine.shell("ls -A stack"), "app.toml\ncompose.yaml\ntill.ini");
    assert_eq!(
        (fleet.read_app("app.toml").as_str(), fleet.cli.json(&["secret", "list"])),
        (APP.1, serde_json::json!([]))
    );

    let dir = fleet.engine.dir.path().join("stack");
    let remote = Cli::new(&format!("http://{}:8138", fleet.single.subnet.host(1)));
    for (name, scope) in [("reader", &["read"][..]), ("desk", &["operate", "--where", "site=bonn"])] {
        let token = fleet.cli.json(&[&["token", "create", name, "--scope"], scope].concat());
        let file = fleet.write(".", &[("token", token["token"].as_str().unwrap())]).join("token");
        let options = ["--token-file", file.to_str().unwrap(), "--plain=DB_PASSWORD"];
        let refused = remote.run(&[&["app", "import", dir.to_str().unwrap()], &options[..]].concat());
        assert!(refused.stdout.is_empty() && stderr(&refused).contains("token"), "{refused:?}");
        assert_eq!(fleet.engine.shell("ls -A stack"), "app.toml\ncompose.yaml\ntill.ini");
    }
    let imported = fleet.import(&["--where", "site=bonn", "--plain", "DB_PASSWORD"]);
    assert_applied(imported, true, &["wrote sites/bonn", "DB_PASSWORD in plain"]);
    assert_applied(fleet.apply(&[], &["--dry-run"]), true, &[]);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn an_image_is_compared_by_content_and_an_intended_variable_is_named() {
    let Some(fleet) = Fleet::start() else { return };
    let project = "services:\n  db: {image: '127.0.0.1:1/db:latest', pull_policy: missing, init: true, command: sleep 900, environment: [STORE]}\n";
    fleet.engine.shell("docker tag box:1 127.0.0.1:1/db:latest");
    fleet.write("by-hand/stack", &[(".env", "STORE=17")]);
    fleet.start_by_hand(project);
    fleet.engine.shell("docker commit -c 'ENV RELEASE=17' $(docker create box:1 sh) 127.0.0.1:1/db:latest");
    let app = format!("{}env.STORE = '71'\n", super::ADOPT.1);
    let packed = format!("{app}pack_images = true\n");
    assert_applied(
        fleet.apply(&[("app.toml", &packed), ("compose.yaml", project)], &[]),
        false,
        &["the `image` of 'db'"],
    );
    assert_applied(fleet.import(&[]), true, &["left for adopt_accept: db:image"]);
    let named = ["and changed variable STORE of 'db'", "a spare could not pull 127.0.0.1:1/db:latest"];
    let named = if is_podman() { &named[..1] } else { &named };
    assert_applied(fleet.apply(&[("app.toml", &format!("{app}adopt_accept = ['db:image']"))], &[]), true, named);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn what_one_shop_has_changed_stays_with_that_shop() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.drain_first_worker();
    let _workers = ["ulm", "kiel"].map(|site| fleet.join(site, &format!("site={site}")));
    let project = r#"services:
  web:
    image: box:1
    init: true
    command: sleep 900
    env_file: .env
    ports: ["${PORT}:80"]
    volumes: [./till.ini:/till.ini:ro, ./conf:/conf:ro, ./menu:/menu:ro, ./gone:/gone:ro]
    read_only: true
  job: {image: "box:1", command: "true"}
"#;
    let shared = [("till.ini", "left"), ("conf/a", ""), ("menu/a", ""), ("gone/a", "")];
    // On Podman, an adoption does not compare `read_only`.
    let (removed, changes, writable) = if is_podman() {
        ("", &["mount ./conf of 'web'"][..], "/conf/b")
    } else {
        ("    read_only: true\n", &["mount ./conf of 'web'", "`read_only` of 'web'"][..], "/conf/b /root-is-writable")
    };
    let edited = project.replace("/conf:ro", "/conf").replace(", ./gone:/gone:ro", ", 'nas:/nas'").replace(removed, "")
        + "  scale: {image: 'box:1', init: true, command: sleep 900, deploy: {replicas: 2}, stop_signal: SIGINT}\n"
        + "volumes:\n  nas: {driver_opts: {type: tmpfs, device: tmpfs}}\n";
    for (site, project, dotenv) in [("ulm", edited.as_str(), "PORT=8001"), ("kiel", project, "PORT=8002\nNEW=1")] {
        fleet.write(site, &[&shared[..], &[("compose.yaml", project), (".env", dotenv)]].concat());
        fleet.engine.compose(site, "up -d");
    }
    let scales =
        "docker inspect -f '{{.Config.StopSignal}}' $(docker ps -q --filter label=com.docker.compose.service=scale)";
    let signals = fleet.engine.shell(scales);
    assert!(is_podman() || signals == "SIGINT\nSIGINT", "{signals}");
    fleet.write("kiel", &[("menu/b", "")]);
    fleet.engine.shell("chmod 600 ulm/till.ini; chown 1000 ulm/till.ini; docker rm -f ulm-job-1");
    fleet.write("stack", &shared);
    let files = [APP, ("compose.yaml", project), (".env", "PORT=8002\nNEW=1"), ("menu/b", "")];
    assert_applied(fleet.apply(&files, &[]), false, changes);
    assert_applied(fleet.import(&[]), true, &["left for adopt_accept: ./menu/b, /gone, job, web:NEW"]);
    fleet.engine.shell(r#"echo 'adopt_accept = ["./menu/b", "/gone", "job", "web:NEW"]' >> stack/app.toml"#);
    assert_applied(fleet.apply(&[], &[]), true, &["has adopted project 'ulm'"]);

    let read = "stat -c %a:%u /till.ini; touch /conf/b /root-is-writable; ls /conf/b /root-is-writable; grep -c /nas /proc/mounts";
    let read = |port| {
        fleet.engine.shell(&format!("docker exec {} sh -c '{read}' 2>/dev/null | xargs", fleet.container_on(port)))
    };
    assert_eq!(read(8001), format!("600:1000 {writable} 1"));
    assert!(read(8002).ends_with("4:0 0"), "{}", read(8002));
    assert_eq!(fleet.engine.shell(scales), signals);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
