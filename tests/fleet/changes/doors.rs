//! Every way to stop or change a task is used with a bad value or at a bad moment, while each site has a client.

use super::lost_sites::join;
use super::reboots::start_machines;
use crate::harness::changes::{Fleet, WITH_PASSWORD, assert_mentions};
use crate::harness::process::{stderr, wait_feature_level, wait_for};
use crate::harness::scale::scaled;
use crate::harness::secrets::{put, try_put, wait_task};
use crate::harness::shell::Tmux;
use crate::harness::workers::wait_responsive;
use longshore_testkit::has_executables;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// Listens on the socket `NODE.sock`, unless one of its values or the file `edition` says `wrong`.
const SCRIPT: &str = r#"#!/bin/sh
case "$VAT $DB $MODE $(cat $(dirname $0)/edition)" in *wrong*) exit 1;; esac
rm -f $DIR/$LONGSHORE_NODE.sock
exec python3 -c 'import socket, sys
server = socket.socket(socket.AF_UNIX)
server.bind(sys.argv[1])
server.listen(1000)
while True: server.accept()[0].close()' $DIR/$LONGSHORE_NODE.sock
"#;
const FLOW: &str = "secrets = ['db']\nargs.mode = 'sale'\nhealth.command = ['/bin/sh', '-c', 'test -S $DIR/$LONGSHORE_NODE.sock']\n\
    env = { DB = '{{ secrets.db }}', VAT = '{{ labels.vat }}', MODE = '{{ args.mode }}' }\n";

fn deploy(fleet: &Fleet, edition: &str) {
    let dir = fleet.write_app("till", SCRIPT, &FLOW.replace("$DIR", fleet.shared_dir().to_str().unwrap()));
    fs::write(dir.join("edition"), edition).unwrap();
    fleet.run(&format!("app deploy {}", dir.display()), 0);
}

/// Which of each site's two tills do not answer.
fn probe(dir: &Path, sites: usize) -> Vec<[bool; 2]> {
    let is_down = |site, machine| UnixStream::connect(dir.join(format!("s{site}-{machine}.sock"))).is_err();
    (1..=sites).map(|site| ["a", "b"].map(|machine| is_down(site, machine))).collect()
}

/// Returns the first moment at which a site has lost both tills, or more than a wave of one task was down.
fn watch(dir: &Path, sites: usize, is_done: &AtomicBool) -> Option<Vec<[bool; 2]>> {
    while !is_done.load(Ordering::Relaxed) {
        // One pass takes time, so a till counts only if it is down in two passes around the others.
        let (first, second) = (probe(dir, sites), probe(dir, sites));
        if first == second && first.iter().flatten().filter(|is_down| **is_down).count() > 1 {
            return Some(first);
        }
        thread::sleep(Duration::from_millis(50));
    }
    None
}

fn wait_all_serve(fleet: &Fleet, sites: usize) {
    wait_for("every till to serve", || match probe(fleet.shared_dir(), sites) {
        down if down.iter().flatten().any(|is_down| *is_down) => Err(format!("{down:?}")),
        _ => Ok(()),
    });
}

/// Ends the clients after a failed assertion too.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_door_takes_more_than_one_wave_down() {
    let sites = scaled(2, 10);
    let Some(mut fleet) = start_machines(sites) else { return };
    fleet.run("node label --where role=worker vat=19", 0);
    put(&fleet.cli, &["till/db"], "db1");
    deploy(&fleet, "first");
    fleet.run("flow start till --batch 1 --min-ready 2s --wait", 0);
    wait_all_serve(&fleet, sites);
    fleet.save_snapshot();
    let (dir, is_done) = (fleet.shared_dir().to_owned(), AtomicBool::new(false));
    let outage = thread::scope(|scope| {
        let clients = scope.spawn(|| watch(&dir, sites, &is_done));
        let done = SetOnDrop(&is_done);
        try_bad_changes(&fleet, sites);
        try_bad_values(&fleet, sites);
        deploy(&fleet, "second");
        fleet.run("flow upgrade till", 0);
        fleet.restore();
        fleet.wait_status(&[&format!("{} tasks changed since the restored snapshot", 2 * sites)]);
        fleet.run("flow upgrade till --to 1", 0);
        try_bad_moments(&fleet, sites);
        drop(done);
        clients.join().unwrap()
    });
    assert_eq!(outage, None);
}

fn try_bad_changes(fleet: &Fleet, sites: usize) {
    deploy(fleet, "wrong");
    for change in ["flow upgrade till", "flow update till --arg mode=wrong"] {
        fleet.run(change, 1);
        fleet.run("flow rollback till", 0);
        wait_all_serve(fleet, sites);
    }
}

fn try_bad_values(fleet: &Fleet, sites: usize) {
    for _ in 0..2 {
        fleet.run("node label --where role=worker vat=wrong --wait", 1);
    }
    fleet.run("node label --where role=worker vat=19 --wait", 0);
    wait_all_serve(fleet, sites);
    for _ in 0..2 {
        assert_eq!(try_put(&fleet.cli, &["till/db", "--wait"], "wrong").status.code(), Some(1));
    }
    fleet.run("flow rollback till --undo secret", 0);
    wait_all_serve(fleet, sites);
}

/// One till of a site is down, and its neighbour is to be rebooted, changed and relabelled.
fn try_bad_moments(fleet: &Fleet, sites: usize) {
    fleet.run("node label s1-a vat=wrong --wait", 1);
    let reboot = fleet.queue("node reboot s1-b");
    wait_for("the reboot to wait", || {
        let entry = fleet.run(&format!("queue show {reboot}"), 0);
        if entry.contains("until till on s1-a is ready") { Ok(()) } else { Err(entry) }
    });
    fleet.run(&format!("queue cancel {reboot}"), 0);
    fleet.run("node label s1-b vat=wrong --wait", 1);
    fleet.run("node label --where site=s1 vat=19 --wait", 0);
    wait_all_serve(fleet, sites);
    for command in ["node drain s2-a", "node ready s2-a"] {
        fleet.run(command, 0);
    }
    wait_all_serve(fleet, sites);
}

#[test]
fn a_command_stops_neither_the_last_of_two_tills_nor_one_that_cannot_return() {
    let fleet = Fleet::start(1, "");
    wait_feature_level(&fleet.cli);
    let shop = join(&fleet, "shop", &[]);
    wait_responsive(&fleet.single, "ulm");
    fleet.run("node label --where role=worker site=ulm", 0);
    fleet.deploy("sign", "");
    fleet.run("flow start sign --min-ready 1s --wait", 0);
    let warning = "this stops the last working task of sign in ulm";
    assert_mentions(&fleet.run("node drain --where site=ulm", 4), &[warning, "--force"]);
    fleet.run("task stop sign@w1", 0);
    wait_task(&fleet.cli, "sign", "w1", |task| task["state"] == "stopped");
    for command in ["task stop sign@ulm", "task restart sign@ulm", "node drain ulm"] {
        assert_mentions(&fleet.run(command, 4), &[warning, "--force"]);
    }
    assert!(!fleet.run("node drain w1", 0).contains(warning));
    assert_mentions(&fleet.run("task stop sign@ulm --force", 0), &[warning]);

    put(&fleet.cli, &["till/db", "--where", "site=ulm"], "db1");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --min-ready 1s --wait", 0);
    assert_mentions(&fleet.run("node label ulm site=ulmm --dry-run", 0), &["'till' cannot start there again"]);
    fleet.run("node label ulm site=ulmm --wait", 1);
    let refusal = ["would not start again", "the secret 'db' has no value"];
    assert_mentions(&fleet.run("task restart till@ulm", 4), &refusal);
    let on_site = shop.command(&["local", "restart", "till"]);
    assert_eq!(on_site.status.code(), Some(4));
    assert_mentions(&stderr(&on_site), &refusal);
    assert!(fleet.is_running("till-ulm"));
    fleet.run("task restart till@ulm --force", 0);
    wait_task(&fleet.cli, "till", "ulm", |task| task["waiting"] == "secret");
}

#[test]
fn a_terminal_asks_about_a_refusal_and_goes_ahead_only_on_yes() {
    if !has_executables(&["tmux"]) {
        return;
    }
    let fleet = Fleet::start(2, "");
    wait_feature_level(&fleet.cli);
    fleet.run("node label --where role=worker site=ulm", 0);
    fleet.deploy("sign", "");
    fleet.run("flow start sign --min-ready 1s --wait", 0);
    let tmux = Tmux::start(&fleet.cli);
    for (answer, code, wanted) in [("n", 4, "ready"), ("y", 0, "drained")] {
        tmux.type_line(&format!(
            r#"printf "$((1 + 1)){answer} "; "$LONGSHORE" node drain --where site=ulm; echo "exit=$?""#
        ));
        tmux.wait_text(&format!("2{answer} danger: this stops the last working task of sign in ulm\nGo ahead anyway?"));
        tmux.type_line(answer);
        tmux.wait_text(&format!("exit={code}"));
        assert_eq!(fleet.cli.json(&["node", "show", "w1"])["wanted"], wanted);
    }
}
