//! `node reboot`, on simulated machines. None of them can reboot the host.

use crate::harness::binaries::{EXEC_REAL_BINARY, fake_release};
use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::process::{MACHINE_SCRIPT, wait_for};
use crate::harness::scale::scaled;
use crate::harness::workers;
use longshore_testkit::{has_executables, has_root};
use std::collections::BTreeSet;
use std::fs;

/// Starts two machines in each site, with a till on each.
pub(super) fn start_sites(sites: usize) -> Option<Fleet> {
    let fleet = start_machines(sites)?;
    fleet.deploy("till", "");
    fleet.run("flow start till --wait", 0);
    Some(fleet)
}

/// Starts two machines in each site, named like `s1-a`.
pub(super) fn start_machines(sites: usize) -> Option<Fleet> {
    if !has_root() || !has_executables(&["setpriv", "unshare", "mount"]) {
        return None;
    }
    let mut fleet = Fleet::start(0, "");
    for name in (1..=sites).flat_map(|site| ["a", "b"].map(|machine| format!("s{site}-{machine}"))) {
        let machine = fleet.path("machines").join(&name);
        let worker = workers::worker(&fleet.single, &name, &fleet.single.wss_uri(), "[worker]\nexec = 'any'\n");
        let mut worker = worker.wrapped(&[MACHINE_SCRIPT, machine.to_str().unwrap()]);
        worker.start(&[]);
        fleet.workers.push(worker);
    }
    for worker in &fleet.workers {
        workers::wait_responsive(&fleet.single, &worker.name);
        fleet.run(&format!("node label {} site={}", worker.name, site(&worker.name)), 0);
    }
    Some(fleet)
}

fn site(machine: &str) -> &str {
    machine.split_once('-').unwrap().0
}

/// Returns the machines in the order in which they went down, and asserts that no site had two down.
pub(super) fn rebooted(fleet: &Fleet) -> Vec<String> {
    let log = fs::read_to_string(fleet.path("machines/power.log")).unwrap();
    let (mut sites_down, mut machines) = (BTreeSet::new(), Vec::new());
    for (change, machine) in log.lines().map(|line| line.split_once(' ').unwrap()) {
        if change == "down" {
            assert!(sites_down.insert(site(machine)), "{log}");
            machines.push(machine.to_owned());
        } else {
            sites_down.remove(site(machine));
        }
    }
    machines
}

#[test]
fn machines_are_rebooted_in_their_window_and_one_of_each_site_at_a_time() {
    let sites = scaled(2, 10);
    let Some(fleet) = start_sites(sites) else { return };
    let closed = fleet.queue("node reboot --all --window '0 0 29 2 *' --window-length 1s");
    let command = fleet.queue("exec --queue --all -- true");
    fleet.run(&format!("queue show {command} --wait"), 0);
    assert_mentions(&fleet.run(&format!("queue show {closed}"), 0), &["starts when its window is open"]);
    assert_eq!(rebooted(&fleet), [""; 0]);

    let output = fleet.run("node reboot --all --batch 100% --window '* * * * *' --window-length 1m --wait", 0);
    assert_mentions(&output, &["s1-a | rebooted; kernel "]);
    assert_eq!(rebooted(&fleet).len(), 2 * sites);
    for worker in &fleet.workers {
        fleet.expect_starts(&format!("till-{}", worker.name), &["1", "1"]);
        assert_eq!(fleet.cli.get(&format!("/v1/nodes/{}", worker.name)).unwrap()["wanted"], "ready");
    }
}

#[test]
fn machine_that_does_not_return_ends_the_entry_and_holds_its_site() {
    let sites = scaled(2, 10);
    let Some(fleet) = start_sites(sites) else { return };
    let broken = |machine: &str| fleet.path("machines").join(machine).join("broken");
    for worker in &fleet.workers {
        fs::write(broken(&worker.name), "").unwrap();
    }
    let id = fleet.queue("node reboot --all --batch 2 --deadline 25s");
    let wave =
        wait_for("the first wave", || Some(rebooted(&fleet)).filter(|wave| wave.len() == 2).ok_or(String::new()));
    wait_for("the restart in the status", || {
        let problems = fleet.cli.get("/v1/problems")?.to_string();
        if problems.contains("restarting") { Ok(()) } else { Err(problems) }
    });
    for worker in fleet.workers.iter().filter(|worker| worker.name != wave[0]) {
        fs::remove_file(broken(&worker.name)).unwrap();
    }
    let output = fleet.run(&format!("queue show {id} --wait"), 6);
    assert_mentions(&output, &[&format!("unknown: {}: after 25 s, the worker has not returned", wave[0]), "1 done"]);
    assert_eq!(rebooted(&fleet), wave);

    let other =
        fleet.workers.iter().find(|worker| site(&worker.name) == site(&wave[0]) && worker.name != wave[0]).unwrap();
    let id = fleet.queue(&format!("node reboot {} --if-required", other.name));
    assert_mentions(&fleet.run(&format!("queue show {id}"), 0), &[&format!("waits until {} is back", wave[0])]);
    fs::remove_file(broken(&wave[0])).unwrap();
    assert_mentions(&fleet.run(&format!("queue show {id} --wait"), 0), &["no reboot is required"]);
}

#[test]
fn required_reboot_fails_if_a_task_does_not_recover() {
    let Some(fleet) = start_sites(1) else { return };
    fs::write(fleet.path("machines/s1-a/run/reboot-required"), "").unwrap();
    wait_for("the reboot to be listed", || {
        let nodes = fleet.cli.get("/v1/nodes?machines=true&where=site")?;
        let required = [0, 1].map(|index| nodes[index]["machine"]["reboot_required"].as_bool());
        if required == [Some(true), Some(false)] { Ok(()) } else { Err(nodes.to_string()) }
    });
    assert_mentions(&fleet.run("node list -o wide", 0), &["REBOOT", "required"]);
    fleet.touch("crash-till-s1-a-1");
    assert_mentions(&fleet.run("node reboot s1-b --if-required --wait", 0), &["no reboot is required"]);
    let output = fleet.run("node reboot s1-a --if-required --deadline 15s --wait", 1);
    assert_mentions(&output, &["failed: s1-a", "but till: 1 task crashing"]);
    assert_eq!(rebooted(&fleet), ["s1-a"]);
}

#[test]
fn machine_of_the_only_control_node_is_not_rebooted() {
    let mut fleet = Fleet::start(0, "");
    // It finds no `systemctl`.
    let mut worker = workers::worker(&fleet.single, "w1", &fleet.single.wss_uri(), "").with_env("PATH", "/nonexistent");
    worker.start(&[]);
    fleet.workers.push(worker);
    workers::wait_responsive(&fleet.single, "w1");
    let is_required = wait_for("the machine's report", || {
        let nodes = fleet.cli.get("/v1/nodes?machines=true&where=role=worker")?;
        nodes[0]["machine"]["reboot_required"].as_bool().ok_or(nodes.to_string())
    });
    // That depends on the machine that runs the test.
    if !is_required {
        assert_mentions(&fleet.run("node reboot w1 --if-required --wait", 0), &["no reboot is required"]);
    }
    assert_mentions(&fleet.run("node reboot w1 --wait", 4), &["not done", "quorum"]);
}

#[test]
fn reboot_is_refused_after_an_edit_that_would_cut_the_worker_off() {
    let Some(fleet) = start_sites(1) else { return };
    let (file, proxy) = (fleet.path("s1-a.toml"), fleet.single.subnet.host(77));
    fs::write(&file, fs::read_to_string(&file).unwrap() + &format!("[proxy]\nurl = 'http://{proxy}:3128'\n")).unwrap();
    assert_mentions(&fleet.run("node reboot s1-a --wait", 4), &["not done", "could not reconnect"]);
    assert_eq!(rebooted(&fleet), [""; 0]);
}

#[test]
fn reboot_waits_for_an_update_and_for_the_tasks_of_a_machine_that_has_just_started() {
    let Some(mut fleet) = start_sites(1) else { return };
    let busctl = fleet.path("machines/s1-a/bin/busctl");
    fs::write(&busctl, "#!/bin/sh\necho asked >>\"$0.log\"\n[ -e \"$0.done\" ] || echo 's \"shutdown:sleep\"'\n")
        .unwrap();
    fs::set_permissions(&busctl, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let id = fleet.queue("node reboot s1-a");
    wait_for("a second check", || {
        let log = fs::read_to_string(busctl.with_extension("log")).unwrap_or_default();
        if log.lines().count() > 1 { Ok(()) } else { Err(log) }
    });
    assert_eq!(rebooted(&fleet), [""; 0]);

    fleet.workers[0].kill();
    fs::write(busctl.with_extension("done"), "").unwrap();
    fleet.workers[0].start(&[]);
    let output = fleet.run(&format!("queue show {id} --wait"), 0);
    assert_mentions(&output, &["rebooted"]);
    assert_eq!(fleet.starts("till-s1-a").len(), 3, "the till must have started before the reboot, and after it");
}

#[test]
fn reboot_that_loses_a_task_fails_and_ends_the_entry() {
    let Some(fleet) = start_sites(2) else { return };
    for worker in &fleet.workers {
        let file = fleet.path(&format!("{}.toml", worker.name));
        fs::write(&file, fs::read_to_string(&file).unwrap() + "runtimes = ['troy']\n").unwrap();
    }
    let output = fleet.run("node reboot --all --batch 1 --deadline 15s --wait", 4);
    assert_mentions(&output, &["but till has no task there any more", "3 not done"]);
    assert_eq!(rebooted(&fleet).len(), 1);
}

#[test]
fn reboot_fails_if_a_task_with_a_lease_does_not_recover() {
    let Some(fleet) = start_sites(1) else { return };
    fleet.run("flow stop till --wait", 0);
    fleet.run("flow start till --name db --on one --where name=s1-a --wait", 0);
    fleet.touch("crash-db-s1-a-1");
    assert_mentions(&fleet.run("node reboot s1-a --deadline 15s --wait", 1), &["but db: 1 task crashing"]);
}

#[test]
fn planned_gaps_are_no_critical_problem() {
    let Some(fleet) = start_sites(1) else { return };
    let slow_start = format!("[ -e /run/waited ] || {{ touch /run/waited; sleep 5; }}\n{EXEC_REAL_BINARY}");
    let release = fake_release(&fleet.path(""), "release", longshore_wire::level::CURRENT, &slow_start);
    let (mut critical, mut restarting) = (BTreeSet::new(), BTreeSet::new());
    let mut watch = |line: &str| {
        let mut command = fleet.cli.spawn(&Vec::from_iter(line.split(' ')));
        let status = wait_for(line, || {
            for problem in fleet.cli.get("/v1/problems")?["problems"].as_array().unwrap() {
                if problem["severity"] == "critical" {
                    critical.insert(problem.to_string());
                } else if problem["kind"] == "worker_offline" {
                    restarting.insert(problem["detail"].as_str().unwrap().to_owned());
                }
            }
            command.try_wait().unwrap().ok_or_else(String::new)
        });
        assert!(status.success(), "{line}");
    };
    fleet.deploy("till", "");
    watch("flow upgrade till --min-ready 1s");
    watch("node reboot s1-a --wait");
    watch("node configure s1-a --set worker.shell=true --wait");
    watch(&format!("node upgrade {release} --where name=s1-a"));
    assert_eq!(critical, BTreeSet::new());
    assert!(restarting.contains("`node upgrade`"), "{restarting:?}");
    assert_eq!(fleet.cli.text(&["events", "--kind", "problem", "-o", "json"]), "");
}
