//! The guide to backups: a shop loses its disk, and a spare sells again with the data that restic has.

use crate::harness::guides::{Machine, code_blocks};
use crate::harness::process::{TaskReaper, stderr};
use longshore_testkit::has_executables;
use std::fs;

/// Responds with the number of the shop's sales. A request with a body records one first.
const TILL: &str = "curl -fsS http://127.0.0.1:8183/sales";

fn first_compose_block(blocks: &[(String, Vec<String>)]) -> usize {
    blocks.iter().position(|(_, lines)| lines.iter().any(|line| line.contains("worker.runtimes"))).unwrap()
}

/// Checks that the login of `bonn` works only for its own repository, and that `ulm` can only add to its own.
fn check_logins(machine: &Machine) {
    let snapshot = machine.retry("find prod/data/worker-1 -path '*/ulm/snapshots/*' -type f -printf %f");
    let snapshot = format!("/ulm/snapshots/{snapshot}");
    for (site, request, is_allowed) in [
        ("bonn", "/bonn/config -d new".to_owned(), true),
        ("bonn", snapshot.clone(), false),
        ("bonn", format!("/bonn/..{snapshot}"), false),
        ("bonn", "/ulm/keys/new -d new".to_owned(), false),
        ("ulm", format!("{snapshot} -X DELETE"), false),
        ("ulm", format!("{snapshot} -d changed"), false),
        ("ulm", snapshot.clone(), true),
    ] {
        let config = format!(r#"echo "user = {site}:$(cat {site}.password)""#);
        let curl = "curl -K - -s --path-as-is -o /dev/null -w '%{http_code}'";
        let status = machine.retry(&format!("{config} | {curl} http://127.0.0.1:8078{request}"));
        assert_eq!(status == "200", is_allowed, "{site}, {request}: {status}");
    }
}

#[test]
fn a_spare_sells_with_the_last_backup_after_four_commands() {
    if !has_executables(&["psql", "pg_dump", "pg_ctlcluster", "openssl", "restic", "rclone"]) {
        return;
    }
    let Some(mut machine) = Machine::with_cluster() else { return };
    let blocks = code_blocks("guides/database.md#backups");
    let blocks = &blocks[..first_compose_block(&blocks)];
    let [(_, excerpt), (_, password), .., spare, (_, restore)] = blocks else { panic!("{blocks:?}") };
    let example = fs::read_to_string(machine.dir.path().join("examples/shop/shop/app.toml")).unwrap();
    assert!(excerpt.iter().all(|line| example.contains(line)), "the example differs from {excerpt:?}");
    for line in password {
        machine.execute(&line.replace("ulm", "bonn"));
    }
    machine.follow_blocks(&blocks[..blocks.len() - 2]);
    check_logins(&machine);
    assert_eq!(machine.retry(&format!("{TILL} -d after-the-backup")), "2");

    let disk = machine.dir.path().join("shop-7");
    machine.kill(machine.started.len() - 1);
    drop(TaskReaper(disk.clone()));
    // The till still runs, so this is its own error response.
    machine.retry(&format!("{TILL} 2>&1 | grep 503"));
    fs::remove_dir_all(disk).unwrap();
    machine.follow_blocks(std::slice::from_ref(spare));

    assert_eq!(restore.len(), 4);
    let unreadable = machine.run(&restore[1].replace("ulm.password", "bonn.password"));
    assert_eq!(unreadable.status.code(), Some(2), "{}", stderr(&unreadable));
    // Each runs once, without a pause, as in a script.
    for line in restore {
        let output = machine.run(line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    assert_eq!(machine.retry(TILL), "1");
    assert_eq!(machine.retry(&format!("{TILL} -d tea")), "2");
    machine.retry("longshore flow run dump --wait");
    machine.retry("longshore flow run backup --wait");
    machine.retry("longshore task logs backup | grep 'snapshot .* saved'");
    machine.retry("longshore status");
    machine.retry("longshore flow stop db --wait");
}

#[test]
fn a_projects_database_is_restored_and_a_bad_dump_is_neither_sent_nor_loaded() {
    if !has_executables(&["psql", "pg_dump", "openssl", "restic", "rclone"]) {
        return;
    }
    let Some(mut machine) = Machine::with_cluster() else { return };
    let Some(engine) = crate::harness::guides::add_engine(&machine) else { return };
    engine.import_postgres();
    engine.shell("docker tag box:1 busybox:1.37");
    let blocks = code_blocks("guides/database.md#backups");
    machine.follow_blocks(&blocks[1..2]);
    let [start, sell, restore] = &blocks[first_compose_block(&blocks)..] else { panic!("{blocks:?}") };
    machine.follow_blocks(&[start.clone(), sell.clone()]);
    // The shop's second machine has a database of its own, and sends the site's latest backup.
    for line in start.1[1..5].iter().chain(&start.1[6..7]).chain(&sell.1) {
        machine.execute(
            &line.replace("shop-7", "shop-8").replace("create shop", "create second").replace("coffee", "tea"),
        );
    }
    machine.retry("restic --repository-file ulm.repository -p ulm.password dump latest / | grep -a tea");
    machine.follow_blocks(std::slice::from_ref(restore));
    machine.retry("longshore node label shop-8 kind- --empty");

    let dump = machine.retry("find shop-7 -path '*/tasks/*' -name dump.sql");
    for (damage, reason) in [("touch -d yesterday", "older than"), ("truncate -s -400", "incomplete")] {
        machine.retry(&format!("{damage} {dump}"));
        assert_eq!(machine.run("longshore flow run backup --wait").status.code(), Some(1), "{damage}");
        machine.retry(&format!("longshore task logs backup | grep '{reason}'"));
        machine.retry("longshore status | grep backup");
    }
    machine.retry("longshore flow stop shop --wait");
    machine.retry("mkdir -p failed/volumes/dumps");
    for (make, refusal) in
        [("true", "has no files"), ("touch -d 'last week' failed/volumes/dumps/dump.sql", "raise --max-age")]
    {
        machine.retry(make);
        let load = machine.run("tar -c -C failed . | longshore data load shop shop-7 - --max-age 2d");
        assert!(!load.status.success() && stderr(&load).contains(refusal), "{load:?}");
    }
}
