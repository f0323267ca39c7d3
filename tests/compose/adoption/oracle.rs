//! Seeded hand-run projects have settings and neighbours of their own. What a client or a neighbour could see before an
//! adoption is the same afterwards, or was refused by name before anything stopped.

use super::ADOPT;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::rng::SeededRng;

const PROJECT: &str = r#"services:
  web:
    image: box:1
    init: true
    command: sh -c 'echo open > /tmp/index.html; exec httpd -f -h /tmp'
    environment: {VAT: "${VAT:-19}"}
    env_file: till.env
    volumes: [rows:/db, ./conf:/conf:ro]
volumes:
  rows:
"#;
const PRELUDE: &str = "cd by-hand/stack; web=$(docker ps -q --filter label=com.docker.compose.service=web)
override() { test -e compose.override.yaml || printf 'services:\\n  web:\\n' > compose.override.yaml
  echo \"    $1\" >> compose.override.yaml; }
neighbour() { docker run -d --init --name \"$@\" box:1 sleep 900; }";

/// The name by which each may be refused, the command that gives it to the shop, and the one that observes it.
const PECULIARITIES: [(&str, &str, &str); 9] = [
    ("VAT", "echo VAT=7 > .env", "docker exec $web env | grep VAT"),
    ("KEY", "echo KEY=confidential > till.env", "docker exec $web env | grep KEY"),
    ("8081", "override 'ports: [8081:80]'", "docker port $web"),
    ("/dev/zero", "override 'devices: [/dev/zero:/dev/scale]'", "docker exec $web ls /dev/scale"),
    ("./acme.json", "override 'volumes: [./acme.json:/acme:ro]'", "docker exec $web cat /acme"),
    ("aliases", "override 'networks: {default: {aliases: [till]}}'", "docker exec $web timeout 2 wget -qO- till"),
    ("proxy", "neighbour proxy --network stack_default", "docker exec proxy timeout 5 wget -qO- web"),
    ("cron", "true", "docker run --rm --network stack_default box:1 timeout 5 wget -qO- stack-web-1"),
    (
        "backup",
        "neighbour backup -v stack_rows:/db:ro",
        "docker exec $web touch /db/$web; docker exec backup test -e /db/$web && echo current",
    ),
];

fn adopt_with(peculiarities: &[(&str, &str, &str)]) {
    let Some(fleet) = Fleet::start() else { return };
    let shell = |line: &str| fleet.engine.shell(&format!("{PRELUDE}\n{line}"));
    let observe = || Vec::from_iter(peculiarities.iter().map(|(.., line)| shell(&format!("{line} || :"))));
    fleet.write("by-hand/stack", &[("till.env", "KEY=replace-me\n")]);
    fleet.start_by_hand(PROJECT);
    peculiarities.iter().for_each(|(_, line, _)| drop(shell(line)));
    fleet.engine.compose("by-hand/stack", "up -d");
    let (before, process) = (observe(), fleet.process("web"));
    assert!(!before.contains(&String::new()), "{before:?}");

    let files = [ADOPT, ("compose.yaml", PROJECT), ("till.env", "KEY=replace-me\n"), ("conf/a", "")];
    let (is_adopted, output) = fleet.apply(&files, &[]);
    let remedy = output.split('`').find(|part| part.starts_with("adopt_accept")).unwrap_or_default();
    assert!(!output.contains("confidential") && is_adopted == remedy.is_empty(), "{output}");
    if !is_adopted {
        assert_eq!(fleet.process("web"), process);
        let app = format!("{}{remedy}\n", ADOPT.1);
        let accepted = assert_applied(fleet.apply(&[("app.toml", &app)], &[]), true, &["1 of 1 tasks updated"]);
        assert!(accepted.ends_with("has adopted project 'stack'"), "{accepted}");
    }
    for (((name, ..), before), after) in peculiarities.iter().zip(before).zip(observe()) {
        assert_eq!(before != after, remedy.contains(&format!("{name:?}")), "{name}: {before} / {after}: {output}");
    }
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn what_a_shop_has_of_its_own_is_kept_or_refused_by_name() {
    adopt_with(&PECULIARITIES);
}

#[test]
#[ignore = "takes 20 s for each seed; run `just nightly compose`"]
fn the_same_holds_for_a_range_of_seeds() {
    for seed in crate::oracle::seeds() {
        let mut rng = SeededRng(seed);
        adopt_with(&Vec::from_iter(PECULIARITIES.into_iter().filter(|_| rng.below(3) == 0)));
    }
}
