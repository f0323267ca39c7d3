//! Site directories.

use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::process::{BINARY, stderr};
use crate::harness::scale::record_time;
use crate::harness::secrets::wait_task;
use longshore_archive::compose::Compose;
use longshore_testkit::or_skip;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const APP: &str =
    "runtime = 'compose'\n[flows.main]\nsite_dir = 'sites/{{ labels.site }}'\nenv.SITE = '{{ labels.site }}'\n";
/// The job counts its runs, which a `compose up` would repeat.
const PROJECT: &str = r#"services:
  web:
    image: box:1
    pull_policy: missing
    init: true
    command: sleep 900
    labels: {site: "${SITE}"}
    environment: {VAT: "${VAT}"}
    volumes: [./conf:/conf:ro, ./prices:/prices, runs:/runs]
  job: {image: "box:1", pull_policy: missing, command: sh -c 'echo x >> /runs/count', volumes: [runs:/runs]}
volumes:
  runs:
"#;

impl Fleet {
    fn exec_at(&self, site: &str, line: &str) -> String {
        self.engine.shell(&format!("docker exec $(docker ps -q --filter label=site={site}) sh -c '{line}'"))
    }
}

#[test]
fn a_site_gets_its_own_files_and_its_change_restarts_nothing_at_the_others() {
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.wait_node("worker-1", "ready");
    fleet.cli.text(&["node", "label", "worker-1", "site=ulm"]);
    let _kiel = fleet.join("kiel", "site=kiel");
    fleet.engine.shell("docker commit -c 'ENV MODEL=old' $(docker create box:1 sh) old:1");
    let app = format!(
        "plain = ['conf/key']\n{APP}site_dir_optional = true\npack_images = true\npermissions.'conf/key' = {{ mode = '400', owner = '7' }}\n"
    );
    let files = [
        ("app.toml", app.as_str()),
        ("compose.yaml", PROJECT),
        ("compose.override.yaml", "services: {web: {hostname: till}}"),
        (".env", "VAT=19"),
        ("conf/drawer", "left"),
        ("prices/list", "low"),
        ("sites/ulm/.env", "VAT=7"),
        ("sites/ulm/conf/key", "k"),
        ("sites/ulm/prices/list", "high"),
        ("sites/ulm/compose.site.yaml", "services: {web: {image: 'old:1'}}"),
        ("sites/jean/.env", "VAT=0"),
    ];
    assert_applied(fleet.apply(&files, &[]), true, &["no task of 'stack' uses sites/jean"]);
    fleet.engine.shell(
        "docker rmi old:1 >/dev/null; docker tag $(docker ps --filter label=site=ulm --format '{{.Image}}') old:1",
    );
    let read = "echo $VAT $MODEL $(hostname; cat /conf/drawer /prices/list; echo; stat -c %a:%u /conf/key; wc -l < /runs/count)";
    assert_eq!(
        [fleet.exec_at("ulm", read), fleet.exec_at("kiel", read)],
        ["7 old till lefthigh 400:7 1", "19 till leftlow 1"]
    );

    let plan = [
        "restarts the changed services of 1 task: worker-1\n",
        "changes the files of sites/ulm\n",
        "leaves 1 task untouched",
    ];
    assert_applied(fleet.apply(&[("sites/ulm/.env", "VAT=5"), ("sites/ulm/prices/list", "new")], &[]), true, &plan);
    assert_eq!(fleet.exec_at("ulm", "echo $VAT $(cat /prices/list)"), "5 new");
    let rollback = fleet.cli.text(&["flow", "rollback", "stack", "--dry-run"]);
    assert!(plan.iter().all(|line| rollback.contains(line)), "{rollback}");
    fleet.cli.text(&["flow", "rollback", "stack", "--wait"]);
    assert_eq!(
        [fleet.exec_at("ulm", "echo $VAT $(cat /prices/list)"), fleet.exec_at("kiel", read)],
        ["7 high", "19 till leftlow 1"]
    );

    let lost = "loses its site directory, and runs the plain app, on worker-1 (sites/ulm)";
    assert!(stderr(&fleet.cli.run(&["node", "label", "worker-1", "site=uml", "--dry-run"])).contains(lost));
    fleet
        .engine
        .shell("mv stack/sites/ulm stack/sites/uml; mkdir stack/sites/kiel; cp stack/sites/jean/.env stack/sites/kiel");
    assert_applied(fleet.apply(&[], &["--dry-run"]), true, &[lost]);
    fleet.cli.text(&["node", "label", "kiel", "site=.."]);
    wait_task(&fleet.cli, "stack", "kiel", |task| task["reason"].to_string().contains("as the name of a directory"));
    fleet.cli.text(&["node", "label", "kiel", "site=jean"]);
    fleet.engine.wait_output("docker exec $(docker ps -q --filter label=site=jean) env | grep VAT", "VAT=0");

    let mistyped = stderr(&fleet.cli.run(&["node", "label", "kiel", "site=jaen"]));
    assert!(mistyped.contains("to undo it, run `longshore node label kiel site=jean`"), "{mistyped}");
    assert!(!stderr(&fleet.cli.run(&["node", "label", "kiel", "site=jean"])).contains("to undo it"));

    // A restarted worker keeps the view that its run uses.
    fleet.worker.kill();
    fleet.worker.start(&[]);
    fleet.wait_node("worker-1", "ready");
    fleet.worker.kill();
    let target = fleet.engine.dir.path().join("plain");
    let exported = fleet.worker.command(&["local", "export", "stack", target.to_str().unwrap()]);
    assert!(exported.status.success(), "{exported:?}");
    fleet.engine.compose("plain", "up -d web");
    assert_eq!(fleet.exec_at("ulm", "echo $VAT $MODEL $(cat /conf/key /prices/list)"), "7 old khigh");
}

#[test]
fn without_its_directory_a_running_site_keeps_its_values_and_a_new_one_waits() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.wait_node("worker-1", "ready");
    fleet.cli.text(&["node", "label", "worker-1", "site=ulm"]);
    let project = PROJECT.replace("environment: {VAT: \"${VAT}\"}", "env_file: .env");
    let dotenv = "VAT=19\nLINE=vat-${VAT}\nSITE=sample\nCOMPOSE_IGNORE_ORPHANS=true";
    let files =
        [("app.toml", APP), ("compose.yaml", &project), (".env", dotenv), ("sites/ulm/site.env", "\u{feff}VAT=7\r\n")];
    assert_applied(fleet.apply(&files, &[]), true, &[]);
    let read = "echo $VAT $LINE $SITE";
    assert_eq!(fleet.exec_at("ulm", read), "7 vat-7 ulm");

    let process = fleet.process("web");
    let mistyped = fleet.cli.run(&["node", "label", "worker-1", "site=uml", "--wait"]);
    assert!(
        !mistyped.status.success() && stderr(&mistyped).contains("has no site directory sites/uml"),
        "{mistyped:?}"
    );
    let _gera = fleet.join("gera", "site=gera");
    wait_task(&fleet.cli, "stack", "gera", |task| {
        task["reason"].to_string().contains("has no site directory sites/gera")
    });
    assert_eq!(fleet.process("web"), process);

    fleet.cli.text(&["node", "label", "worker-1", "site=ulm", "--wait"]);
    assert_applied(fleet.apply(&[("sites/gera/site.env", "VAT=5")], &[]), true, &[]);
    assert_eq!([fleet.exec_at("ulm", read), fleet.exec_at("gera", read)], ["7 vat-7 ulm", "5 vat-5 gera"]);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_sites_change_concerns_neither_another_flow_nor_a_canary_elsewhere() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.wait_node("worker-1", "ready");
    fleet.cli.text(&["node", "label", "worker-1", "site=ulm"]);
    let _kiel = fleet.join("kiel", "site=kiel");
    let app = format!("{APP}[flows.backup]\nruntime = 'exec'\nentry = ['/bin/sleep', '900']\n");
    fleet.write("stack", &[("app.toml", &app), ("compose.yaml", PROJECT), (".env", "VAT=19")]);
    fleet.write("stack", &[("sites/ulm/site.env", ""), ("sites/kiel/site.env", "")]);
    let flows = "[flows.stack]\napp = './stack'\nflow = 'main'\nrollout = { min_ready = '1s', canary = 'site=kiel' }\n\
        [flows.backup]\napp = './stack'\nflow = 'backup'\n";
    let file = fleet.write(".", &[("fleet.toml", flows)]).join("fleet.toml");
    fleet.cli.text(&["apply", "-f", file.to_str().unwrap()]);
    let backups = || fleet.cli.text(&["events", "--kind", "task.started"]).matches("backup").count();
    let starts = backups();
    fleet.write("stack", &[("sites/ulm/.env", "VAT=5")]);
    fleet.cli.text(&["apply", "-f", file.to_str().unwrap()]);
    assert_eq!((fleet.exec_at("ulm", "echo $VAT").as_str(), backups()), ("5", starts));
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_sites_dotenv_in_latin_1_works_as_with_plain_compose() {
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.wait_node("worker-1", "ready");
    fleet.cli.text(&["node", "label", "worker-1", "site=ulm"]);
    let project = "services:\n  web: {image: 'box:1', init: true, command: sleep 900, secrets: [city]}\n\
        secrets:\n  city: {environment: CITY}\n";
    let site = fleet.write("stack/sites/ulm", &[("compose.site.yaml", "services: {web: {hostname: ulm}}")]);
    let apply = |dotenv: &[u8]| {
        fs::write(site.join(".env"), dotenv).unwrap();
        fleet.apply(&[("app.toml", APP), ("compose.yaml", project)], &[])
    };
    let read = "od -An -tx1 /run/secrets/city";
    assert_applied(apply(b"# B\xfcro\nCOMPOSE_FILE=compose.yaml"), false, &["cannot be combined with COMPOSE_FILE"]);
    for (dotenv, expected) in [(b"CITY=M\xfc", "4d fc"), (b"CITY=M\xe4", "4d e4")] {
        assert_applied(apply(dotenv), true, &[]);
        assert_eq!(fleet.exec("web", read), expected);
    }

    fleet.worker.kill();
    let target = fleet.engine.dir.path().join("plain");
    let exported = fleet.worker.command(&["local", "export", "stack", target.to_str().unwrap()]);
    assert!(exported.status.success(), "{exported:?}");
    fleet.engine.compose("plain", "up -d");
    assert_eq!(fleet.exec("web", read), "4d e4");
}

/// Packs an app with these further files. Returns whether that has succeeded, and its messages.
fn pack(files: &[(String, String)]) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    let base =
        [("app.toml", APP), ("compose.yaml", PROJECT), (".env", "VAT=19")].map(|(path, it)| (path.into(), it.into()));
    for (path, content) in base.iter().chain(files) {
        let path = dir.path().join("app").join(path);
        fs::create_dir_all(path.parent().unwrap_or(Path::new("."))).unwrap();
        fs::write(path, content).unwrap();
    }
    let output = Command::new(BINARY).args(["app", "pack", "app"]).current_dir(&dir).output().unwrap();
    (output.status.success(), stderr(&output))
}

fn sites(count: usize) -> Vec<(String, String)> {
    let file =
        |index| (format!("sites/s{index}/compose.site.yaml"), format!("services:\n  web:\n    hostname: s{index}\n"));
    (0..count).map(file).collect()
}

#[test]
fn packing_names_the_file_and_line_of_a_sites_mistake() {
    if or_skip(Compose::find()).is_none() {
        return;
    }
    let with = |path: &str, text: &str| pack(&[(format!("sites/ulm/{path}"), text.to_owned())]);
    for (line, error) in [
        ("    prots: [80]", "prots"),
        ("    ports: ['80x:80']", "80x"),
        ("    build: .", "a `build` of its own"),
        ("    env_file: till.env", "needs the env_file"),
        ("    volumes: [../x:/x]", "outside the app"),
        ("  wbe: {init: true}", "wbe"),
    ] {
        let text = format!("services:\n  web:\n    hostname: ulm\n{line}\n# end\n");
        assert_applied(with("compose.site.yaml", &text), false, &["sites/ulm/compose.site.yaml:4: ", error]);
    }
    assert_applied(with("compose.site.yml", ""), false, &["rename it to compose.site.yaml"]);
    assert_applied(with(".env", "VAT=7\nDB_PASSWORD=x"), false, &["sites/ulm/.env:2 seems to hold a password"]);
    assert_eq!(with(".env", "VAT=7"), (true, String::new()));
    let outside = ("app.toml".to_owned(), APP.replace("'sites/", "'../"));
    assert_applied(pack(&[outside]), false, &["app.toml:3", "inside the app"]);

    let mut many = sites(120);
    assert_applied(pack(&many), true, &["only each site's worker checks"]);
    many[77].1 += "    build: .\n";
    assert_applied(pack(&many), false, &["sites/s77/compose.site.yaml:4: "]);
}

#[test]
fn packing_refuses_the_settings_of_a_site_that_compose_would_ignore() {
    if or_skip(Compose::find()).is_none() {
        return;
    }
    let with = |files: &[(&str, &str)]| {
        pack(&Vec::from_iter(files.iter().map(|(path, it)| (path.to_string(), it.to_string()))))
    };
    assert_applied(with(&[("sites/ulm/site.env", "SITE=a")]), false, &["`env.SITE` in app.toml takes precedence"]);
    assert_applied(with(&[("sites/ulm/site.env", "VTA=7")]), false, &["did you mean VAT?"]);
    let required = ("sites/ulm/site.env", "PASSWORD=${SITE:?no value}\nURL=pg://shop:${PASSWORD}@db");
    assert_applied(with(&[required]), true, &[]);
    let excluding = format!("exclude = ['sites/ulm/site.env']\n{APP}");
    assert_applied(
        with(&[("app.toml", &excluding), ("sites/ulm/site.env", "VAT=7")]),
        false,
        &["site.env is excluded"],
    );
    let listed = ("compose.yaml", "services: {web: {image: box, environment: [DEBUG=1]}}");
    let reset = ("sites/ulm/compose.site.yaml", "services:\n  web:\n    environment:\n      DEBUG: !reset null\n");
    assert_applied(with(&[listed, reset]), false, &["compose.site.yaml:4", "use `DEBUG: null`"]);

    assert_applied(with(&[("sites/ulm/site.env", "# Ulm\nVAT 7")]), false, &["sites/ulm/site.env:2"]);
    assert_applied(with(&[("sites/ulm/Site.env", "VAT=7")]), false, &["rename it to site.env"]);

    let app = format!("include = ['.', '.env']\n{APP}compose = ['deploy/compose.yaml']\n");
    let project = ("deploy/compose.yaml", "services: {web: {image: box, hostname: '${NAME:?}'}}");
    let in_deploy = |files: &[(&str, &str)]| {
        with(&[&[("app.toml", &*app), project, ("sites/ulm/site.env", "NAME=a")], files].concat())
    };
    assert_applied(in_deploy(&[]), true, &[]);
    assert_applied(in_deploy(&[("sites/ulm/.env", "VAT=7")]), false, &["Compose reads deploy/.env"]);
    let mount = ("sites/ulm/compose.site.yaml", "services: {web: {volumes: [./till.ini:/till.ini:ro]}}");
    assert_applied(in_deploy(&[mount, ("sites/ulm/till.ini", "left")]), false, &["write '../till.ini'"]);
}

#[test]
fn packing_refuses_what_would_exhaust_its_stack_or_its_memory() {
    if or_skip(Compose::find()).is_none() {
        return;
    }
    let aliases: String =
        (1..12).map(|it| format!("x-{it}: &a{it} [{}]\n", format!("*a{}, ", it - 1).repeat(9))).collect();
    let aliases = format!("x-0: &a0 [a]\n{aliases}");
    let chain = format!("{APP}files.a = 'a.j2'\n");
    for (files, error) in [
        (vec![("compose.yaml".to_owned(), format!("{aliases}{PROJECT}"))], "compose.yaml: YAML aliases expand"),
        (
            vec![("compose.yaml".into(), format!("include: [b.yaml]\n{PROJECT}")), ("b.yaml".into(), aliases.clone())],
            "b.yaml: YAML",
        ),
        (vec![("sites/ulm/compose.site.yaml".into(), aliases.clone())], "YAML aliases expand"),
        (vec![(format!("{}a", "d/".repeat(1000)), String::new())], "more than 100 directories deep"),
        (
            vec![("app.toml".into(), chain), ("a.j2".into(), format!("{{{{ 1{} }}}}", "+1".repeat(100_000)))],
            "terms or branches",
        ),
    ] {
        assert_applied(pack(&files), false, &[error]);
    }
    // A quadratic search of this line takes minutes.
    assert_applied(pack(&[("sites/ulm/words".into(), "-p a ".repeat(50_000))]), true, &[]);
}

#[test]
#[ignore = "measures; run `just bench timed sites::`"]
fn packing_many_sites_stays_quick() {
    for (count, limit_secs) in [(0, 10), (40, 10), (1000, 60)] {
        let (files, start) = (sites(count), Instant::now());
        assert_applied(pack(&files), true, &[]);
        record_time(format!("packing {count} sites"), start.elapsed(), Duration::from_secs(limit_secs));
    }
}
