//! Seeded hand-run projects have settings and neighbours of their own. What a client or a neighbour could see before an
//! adoption is the same afterwards, or was refused by name before anything stopped. `app import` keeps all but the neighbours.

use super::ADOPT;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::rng::SeededRng;
use crate::harness::secrets::assert_nowhere;

const PROJECT: &str = r#"services:
  web:
    image: box:1
    init: true
    command: sh -c 'echo open > /tmp/index.html; exec httpd -f -h /tmp'
    environment: {VAT: "${VAT:-19}", CARD_TOKEN: "${CARD_TOKEN:-none}", CITY: "${CITY:-none}", DRAWER: left}
    env_file: till.env
    volumes: [rows:/db, ./conf:/conf:ro]
  clock: {image: "box:1", init: true, restart: always, command: sleep 900}
  printer: {image: "box:1", init: true, command: sleep 900, profiles: [printer]}
volumes:
  rows:
"#;
const PRELUDE: &str = "cd by-hand/stack; web=$(docker ps -q --filter label=com.docker.compose.service=web)
override() { test -e compose.override.yaml || printf 'services:\\n  web:\\n' > compose.override.yaml
  echo \"    $1\" >> compose.override.yaml; }
neighbour() { docker run -d --init --name \"$@\" box:1 sleep 900; }";

/// Starts the project as a tool would, from files that the worker cannot read afterwards.
const UP: &str = "touch .env shell profile; cat .env > all.env; test ! -e tool.env || cat tool.env >> all.env
env $(cat shell profile) docker compose --env-file all.env up -d --remove-orphans; rm -f all.env tool.env shell";
/// Every password contains this.
const PASSWORD: &str = "confidential";

/// The name by which each may be refused, the command that gives it to the shop, and the one that observes it.
const PECULIARITIES: [(&str, &str, &str); 19] = [
    ("VAT", "echo VAT=7 > .env", "docker exec $web env | grep VAT"),
    ("KEY", "echo KEY=confidential > till.env", "docker exec $web env | grep ^KEY"),
    ("CARD_TOKEN", "echo 'CARD_TOKEN=$confidential{{' > shell", "docker exec $web env | grep TOKEN"),
    ("CITY", r#"printf '%s\n' 'CITY="Ulm, \"$$5\"\n{{ x }}"' > tool.env"#, "docker exec $web sh -c 'echo \"$CITY\"'"),
    ("DRAWER", "sed -i 's/, DRAWER: left//' compose.yaml", "docker exec $web sh -c 'echo ${DRAWER-none}'"),
    (
        "clock",
        "sed -i '/clock:/d' compose.yaml",
        "docker ps -q --filter label=com.docker.compose.service=clock | wc -l",
    ),
    ("./conf/a", "echo right > conf/a", "docker exec $web cat /conf/a"),
    (
        "./conf/key",
        "echo confidential > conf/key; chmod 400 conf/key",
        "docker exec $web sh -c 'cat /conf/key; stat -c %a /conf/key'",
    ),
    ("web:shm_size", "override 'shm_size: 96m'", "docker exec $web grep -o 'size=98304k' /proc/mounts"),
    (
        "web:security_opt",
        "override 'security_opt: [no-new-privileges]'",
        "docker exec $web grep NoNewPrivs /proc/1/status",
    ),
    (
        "printer",
        "echo COMPOSE_PROFILES=printer >> profile",
        "docker ps -q --filter label=com.docker.compose.service=printer | wc -l",
    ),
    ("web:user", "override 'user: \"0:7\"'", "docker exec $web id -g"),
    ("8081", "override 'ports: [8081:80]'", "docker port $web"),
    ("/dev/zero", "override 'devices: [/dev/zero:/dev/scale]'", "docker exec $web ls /dev/scale"),
    ("./acme.json", "override 'volumes: [./acme.json:/acme:ro]'", "docker exec $web cat /acme"),
    ("web:aliases", "override 'networks: {default: {aliases: [till]}}'", "docker exec $web timeout 2 wget -qO- till"),
    ("proxy", "neighbour proxy --network stack_default", "docker exec proxy timeout 5 wget -qO- web"),
    ("cron", "true", "docker run --rm --network stack_default box:1 timeout 5 wget -qO- stack-web-1"),
    (
        "backup",
        "neighbour backup -v stack_rows:/db:ro",
        "docker exec $web touch /db/$web; docker exec backup test -e /db/$web && echo current",
    ),
];

/// How an operator answers a refusal.
#[derive(Clone, Copy, PartialEq)]
enum Remedy {
    Accept,
    /// And accept what is left.
    Import,
}

fn suggested_entry(output: &str) -> &str {
    output.split('`').find(|part| part.starts_with("adopt_accept = ")).unwrap_or_default()
}

fn adopt_with(peculiarities: &[(&str, &str, &str)], remedy: Remedy) {
    let Some(fleet) = Fleet::start() else { return };
    fleet.drain_first_worker();
    let _worker = fleet.join("ulm", "site=ulm");
    let shell = |line: &str| fleet.engine.shell(&format!("{PRELUDE}\n{line}"));
    let observe = || Vec::from_iter(peculiarities.iter().map(|(.., line)| shell(&format!("{line} || :"))));
    fleet.write("by-hand/stack", &[("till.env", "KEY=replace-me\n")]);
    fleet.start_by_hand(PROJECT);
    peculiarities.iter().for_each(|(_, line, _)| drop(shell(line)));
    shell(UP);
    let (before, process) = (observe(), fleet.process("web"));
    assert!(!before.contains(&String::new()), "{before:?}");

    let files = [ADOPT, ("compose.yaml", PROJECT), ("till.env", "KEY=replace-me\n"), ("conf/a", "")];
    let (is_adopted, mut output) = fleet.apply(&files, &[]);
    let mut accepted = suggested_entry(&output).to_owned();
    assert_eq!(is_adopted, accepted.is_empty(), "{output}");
    if !is_adopted {
        assert_eq!(fleet.process("web"), process);
        if remedy == Remedy::Import {
            let imported = assert_applied(fleet.import(&[]), true, &[]);
            suggested_entry(&imported).clone_into(&mut accepted);
            assert!(
                ["[]", r#"["backup"]"#].contains(&accepted.strip_prefix("adopt_accept = ").unwrap_or("[]")),
                "{imported}"
            );
            output += &imported;
        }
        fleet.engine.shell(&format!("echo '{accepted}' >> stack/app.toml"));
        let applied =
            assert_applied(fleet.apply(&[], &[]), true, &["1 of 1 tasks updated", "has adopted project 'stack'"]);
        assert!(!applied.contains("seems to hold a password"), "{applied}");
        output += &applied;
    }
    for (((name, ..), before), after) in peculiarities.iter().zip(before).zip(observe()) {
        assert_eq!(before != after, accepted.contains(&format!("{name:?}")), "{name}: {before} / {after}: {output}");
    }
    let logs = fleet.cli.text(&["task", "logs", "stack"]) + &fleet.cli.text(&["events"]) + &fleet.single.control.log();
    assert!(!output.contains(PASSWORD) && !logs.contains(PASSWORD), "{output}{logs}");
    assert_nowhere(&fleet.engine.dir.path().join("stack"), PASSWORD.as_bytes());
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn what_a_shop_has_of_its_own_is_kept_or_refused_by_name() {
    adopt_with(&PECULIARITIES, Remedy::Accept);
}

#[test]
fn an_import_keeps_what_a_shop_has_of_its_own_and_writes_no_password() {
    adopt_with(&PECULIARITIES, Remedy::Import);
}

#[test]
#[ignore = "takes 20 s for each seed; run `just nightly compose`"]
fn the_same_holds_for_a_range_of_seeds() {
    for seed in crate::oracle::seeds() {
        let mut rng = SeededRng(seed);
        let remedy = if seed % 4 == 0 { Remedy::Accept } else { Remedy::Import };
        adopt_with(&Vec::from_iter(PECULIARITIES.into_iter().filter(|_| rng.below(3) == 0)), remedy);
    }
}
