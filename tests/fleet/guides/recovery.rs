//! Runs the commands of the recovery page on the cluster of the production guide.

use crate::harness::apps;
use crate::harness::guides::{Machine, find_command};
use crate::harness::process::stderr;

/// Returns a command of the recovery page, with the configuration directory of the simulated machine.
fn documented(prefix: &str) -> String {
    find_command("topics/recovery.md", prefix).replace(" /etc/", " etc/")
}

/// Returns a command of the production guide for its backups, with a repository on the simulated machine.
fn restic(subcommand: &str) -> String {
    let command = find_command("guides/production.md", &format!("restic {subcommand}"));
    format!("env RESTIC_REPOSITORY=copy RESTIC_PASSWORD=test {command}")
}

/// Starts a flow for the guide's site and copies the scheduled snapshots, before the site's worker joins.
pub(super) fn start_till_and_save_snapshot(machine: &Machine) {
    apps::write(&machine.dir.path().join("till"), "till", "#!/bin/sh\nexec sleep 300\n");
    machine.retry("longshore app deploy till");
    machine.retry("longshore flow start till --where site=berlin");
    machine.retry("longshore kv put price 4.20");
    let newest = machine.retry("ls /var/lib/longshore/snapshots | grep 'snap$' | tail -1 | grep .");
    // The second snapshot after that has started after the write, and is complete once a third exists.
    let later = machine.retry(&format!(
        "ls /var/lib/longshore/snapshots | grep 'snap$' | awk '$0 > \"{newest}\"' | sed -n '2h;3{{x;p}}' | grep ."
    ));
    machine.retry(&restic("init"));
    machine.retry(&restic("backup"));
    machine.retry(&restic("forget"));
    machine.retry(&restic("restore"));
    for suffix in ["", ".archives"] {
        machine.retry(&format!("mv restored/var/lib/longshore/snapshots/{later}{suffix} cluster.snap{suffix}"));
    }
}

/// Restores the snapshot, and then recovers the restored node. `control_service` starts the control node, which is the
/// machine's first process.
pub(super) fn follow_recovery_page(machine: &mut Machine, control_service: &str) {
    machine.retry("longshore task list | grep till | grep running");
    machine.kill(0);

    machine.retry("longshore snapshot restore cluster.snap --data /var/lib/parent");
    let misplaced = machine.run(&format!("env LONGSHORE_NODE__DATA_DIR=/var/lib/parent/control {control_service}"));
    assert!(stderr(&misplaced).contains("a snapshot was restored into /var/lib/parent,"), "{misplaced:?}");

    machine.retry(&documented("mv "));
    machine.retry(&documented("longshore snapshot restore cluster.snap"));
    machine.start(control_service);
    assert_eq!(machine.retry("longshore kv get price"), "4.20");
    machine.retry(&format!("{} | grep site=berlin", documented("longshore node waiting")));
    machine.retry(&documented("longshore node admit"));
    machine.retry("longshore node list --where 'site=berlin && state=ready' | grep worker-1");
    machine.retry("longshore task list | grep till | grep running");

    machine.kill(1);
    let recover = documented("longshore recover");
    assert_eq!(machine.run(&recover).status.code(), Some(4));
    machine.retry(&documented("longshore recover -c /etc/longshore/control.toml --accept"));
    machine.start(control_service);
    assert_eq!(machine.retry("longshore kv get price"), "4.20");
}
