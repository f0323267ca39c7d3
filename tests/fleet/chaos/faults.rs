//! Fault injection, and the recovery at the end of a round. Recovery uses only what an operator can do remotely.

use super::controls::Controls;
use super::oracle::Oracle;
use super::outbox::Tills;
use super::site::Site;
use crate::harness::binaries::{EXEC_REAL_BINARY, fake_release, script};
use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::rng::SeededRng;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// A failure or a disruptive operator action that the chaos test injects.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// Drains a worker with a deadline of 2 s.
    Drain,
    StopFlow,
    UpgradeApp,
    /// Upgrades a worker to a fake release, which at random either works or exits immediately.
    UpgradeNode,
    RemoveApp,
    /// Kills a worker, attempts to force its removal from the cluster, and restarts it.
    RemoveNode,
    /// Disconnects a worker from the control node until the cluster is healed.
    CutLink,
    /// Kills a worker with SIGKILL and restarts it.
    KillWorker,
    /// Stops a worker with SIGTERM and restarts it.
    StopWorker,
    /// Kills all control nodes and restarts them.
    KillControl,
    ChangeLeader,
    /// Kills a worker and its tasks, and drops what they have not synced.
    PowerCut,
    /// Puts a worker's disk back to a copy, after the records in that copy have been delivered.
    RevertDisk,
    /// Fills a worker's data disk completely.
    FillDisk,
    UseAllInodes,
    /// Makes an app exit at every start on one worker.
    CrashTask,
    /// Removes a label that every app needs to start.
    RemoveLabel,
    /// Deletes the data of the pinned app while its machine is off.
    WipeData,
    /// Starts a rotation of the worker credential.
    Rotate,
    /// Restores the cluster from one of the last two backups.
    Restore,
}

pub(super) const FAULTS: [Fault; 20] = [
    Fault::Drain,
    Fault::StopFlow,
    Fault::UpgradeApp,
    Fault::UpgradeNode,
    Fault::RemoveApp,
    Fault::RemoveNode,
    Fault::CutLink,
    Fault::KillWorker,
    Fault::StopWorker,
    Fault::KillControl,
    Fault::ChangeLeader,
    Fault::PowerCut,
    Fault::RevertDisk,
    Fault::FillDisk,
    Fault::UseAllInodes,
    Fault::CrashTask,
    Fault::RemoveLabel,
    Fault::WipeData,
    Fault::Rotate,
    Fault::Restore,
];

/// The name, placement and data policy of each app.
const APPS: [(&str, &str, &str); 3] =
    [("everywhere", "all", "keep"), ("moving", "one", "keep"), ("pinned", "one", "pinned")];

/// Appends each line to the app's data and then to the test's witness file. A full disk may leave a partial line, so
/// each write to the data starts with a newline.
const APPEND_SCRIPT: &str = r#"while [ ! -e "CRASHES/$LONGSHORE_APP@$LONGSHORE_NODE" ]; do
  n=$((n + 1)); line="$LONGSHORE_APP@$LONGSHORE_NODE $LONGSHORE_RUN_ID $n"
  printf '\n%s\n' "$line" >> "$LONGSHORE_DATA/lines" && echo "$line" >> WITNESS
  sleep 0.2
done
exit 1"#;

/// The cluster under test: three control nodes, and three workers that run the apps in `APPS`.
pub(super) struct ChaosCluster {
    /// The workers, each with its own relay and disk.
    pub(super) sites: Vec<Site>,
    pub(super) cli: Cli,
    pub(super) tills: Tills,
    pub(super) oracle: Oracle,
    controls: Controls,
    /// A counter that makes each app version, binary and backup unique.
    serial: usize,
    /// The paths of the saved snapshots, oldest first.
    backups: Vec<String>,
}

impl ChaosCluster {
    pub(super) fn start() -> Self {
        let controls = Controls::start();
        let cli = controls.first.cli();
        let sites: Vec<_> = (0..3).map(|number| Site::start(&controls.first, number)).collect();
        // Each app runs as its own user, which must be able to reach the witness file.
        fs::set_permissions(controls.first.dir.path(), Permissions::from_mode(0o755)).unwrap();
        let tills = Tills::start(&cli, controls.first.dir.path(), 3);
        let witness = controls.first.dir.path().join("witness");
        fs::File::create(&witness).unwrap().set_permissions(Permissions::from_mode(0o666)).unwrap();
        let work = APPS.into_iter().flat_map(|(app, on, _)| match on {
            "all" => sites.iter().map(|site| (app, Some(site.worker.name.clone()))).collect(),
            _ => vec![(app, None)],
        });
        let oracle = Oracle::start(&cli, &witness, work);
        let mut fleet = Self { sites, cli, tills, oracle, controls, serial: 0, backups: Vec::new() };
        let append =
            APPEND_SCRIPT.replace("WITNESS", &fleet.path("witness")).replace("CRASHES", &fleet.path("crashes"));
        for (app, _, data) in APPS {
            let flow = format!("entry = ['./run']\ndata = '{data}'\nenv.DEVICE = '{{{{ labels.device }}}}'");
            let manifest = format!("name = '{app}'\nruntime = 'exec'\n[flows.main]\n{flow}\n");
            fs::create_dir(fleet.path(app)).unwrap();
            fs::write(fleet.dir().join(app).join("app.toml"), manifest).unwrap();
            script(&fleet.dir().join(app), "run", &append);
        }
        fleet.heal();
        fleet
    }

    pub(super) fn dir(&self) -> &Path {
        self.controls.first.dir.path()
    }

    /// Returns the path of `name` in the test's temporary directory.
    fn path(&self, name: &str) -> String {
        self.dir().join(name).to_str().unwrap().to_owned()
    }

    /// Returns the lines that tasks have appended successfully.
    pub(super) fn appended_lines(&self) -> Vec<String> {
        let witness = fs::read_to_string(self.path("witness")).unwrap();
        witness.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect()
    }

    /// Runs a command for at most 6 s. Earlier faults may make it fail, or block it until the end of the round.
    fn attempt(&self, arguments: &[&str]) {
        let mut command = self.cli.spawn(arguments);
        let deadline = Instant::now() + Duration::from_secs(6);
        while command.try_wait().unwrap().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        command.kill().unwrap();
        let output = command.wait_with_output().unwrap();
        assert!(!stderr(&output).contains("Usage:"), "{}", stderr(&output));
        println!("  {} ({}) {}", arguments.join(" "), output.status, stderr(&output).replace('\n', " | "));
    }

    /// Injects a fault. A worker fault hits the worker at index `site`, and an app fault hits a random app.
    pub(super) fn inject(&mut self, fault: Fault, site: usize, rng: &mut SeededRng) {
        self.serial += 1;
        let name = &self.sites[site].worker.name.clone();
        let app = APPS[rng.below(APPS.len())].0;
        match fault {
            Fault::Drain => self.attempt(&["node", "drain", name, "--deadline", "2s"]),
            Fault::StopFlow => self.attempt(&["flow", "stop", app]),
            Fault::UpgradeApp => {
                fs::write(self.dir().join(app).join("version"), self.serial.to_string()).unwrap();
                self.attempt(&["app", "deploy", &self.path(app), "--upgrade"]);
            }
            Fault::UpgradeNode => {
                let body = format!("# {}\n{}", self.serial, [EXEC_REAL_BINARY, "exit 3"][rng.below(2)]);
                self.attempt(&["node", "upgrade", &fake_release(self.dir(), "binary", 99, &body), name]);
            }
            Fault::RemoveApp => {
                self.attempt(&["flow", "stop", app, "--wait"]);
                self.attempt(&["app", "remove", app]);
            }
            Fault::RemoveNode => {
                self.sites[site].worker.kill();
                // Other rejections are legitimate, for example because a lease has not expired.
                let message = wait_for("the disconnect to be detected", || {
                    let message = stderr(&self.cli.run(&["node", "remove", name, "--force", "--empty", "--purge"]));
                    if message.contains("is connected") { Err(message) } else { Ok(message) }
                });
                println!("  {message}");
                self.attempt(&["node", "admit", name]);
                self.sites[site].worker.start(&[]);
            }
            Fault::CutLink => self.sites[site].cut(),
            Fault::KillWorker => {
                self.sites[site].worker.kill();
                self.sites[site].worker.start(&[]);
            }
            Fault::StopWorker => {
                self.sites[site].worker.terminate();
                self.sites[site].worker.start(&[]);
            }
            Fault::KillControl => self.controls.restart(),
            Fault::ChangeLeader => self.controls.change_leader(),
            Fault::PowerCut => {
                let site = &mut self.sites[site];
                site.power_off();
                site.boot_from(site.copy_disk());
            }
            Fault::RevertDisk => self.revert_disk(site),
            Fault::FillDisk => self.sites[site].fill_disk(),
            Fault::UseAllInodes => self.sites[site].use_all_inodes(),
            Fault::CrashTask => fs::write(self.dir().join("crashes").join(format!("{app}@{name}")), "").unwrap(),
            Fault::RemoveLabel => self.attempt(&["node", "label", name, "device-"]),
            Fault::WipeData => self.wipe_data(),
            Fault::Rotate => self.attempt(&["credential", "rotate", "worker"]),
            Fault::Restore => {
                let backup = &self.backups[self.backups.len() - 1 - rng.below(self.backups.len().min(2))];
                let connected = Vec::from_iter(self.sites.iter().filter(|site| !site.is_cut()));
                self.sites.iter().for_each(Site::cut);
                self.tills.prepare_restore();
                self.controls.restore(backup);
                connected.into_iter().for_each(Site::reconnect);
            }
        }
    }

    fn revert_disk(&mut self, index: usize) {
        let site = &self.sites[index];
        site.cut();
        // Lets a backlog grow, so that the copy has records to repeat.
        std::thread::sleep(Duration::from_millis(500));
        let next_record = self.tills.next_record(index);
        let copy = site.copy_disk();
        site.reconnect();
        self.wait_response(&site.worker.name);
        // Records that exist only on the discarded disk cannot arrive.
        let mut till = self.tills.flush(index);
        till.revert_to(next_record);
        self.sites[index].power_off();
        self.sites[index].boot_from(copy);
    }

    /// Does nothing unless the pinned app is running on a connected worker. Its restart may still be prevented by
    /// another fault, and then it is down instead of empty.
    fn wipe_data(&mut self) {
        let Some(index) = self.wait_pinned_line().filter(|index| !self.sites[*index].is_cut()) else { return };
        // After a restore, it may wait for admission.
        self.wait_response(&self.sites[index].worker.name);
        // A worker notices an app's first files within 10 s.
        std::thread::sleep(Duration::from_secs(12));
        if self.wait_pinned_line() != Some(index) {
            return;
        }
        let site = &mut self.sites[index];
        site.power_off();
        site.wipe_data("pinned");
        site.worker.start(&[]);
        if self.wait_pinned_line().is_some() {
            self.oracle.expect_incident("data_lost", "pinned");
        }
    }

    /// Returns the site on which the pinned app appends its next line, unless it stays silent for 10 s.
    fn wait_pinned_line(&self) -> Option<usize> {
        let before = self.appended_lines().len();
        (0..10).find_map(|_| {
            std::thread::sleep(Duration::from_secs(1));
            let lines = self.appended_lines().split_off(before);
            lines.iter().find_map(|line| line.strip_prefix("pinned@w")?.split(' ').next()?.parse().ok())
        })
    }

    fn wait_response(&self, name: &str) {
        wait_for(&format!("a response from {name}"), || {
            self.cli.run(&["node", "admit", "--all"]);
            let output = self.cli.run(&["exec", name, "--timeout", "5s", "--", "true"]);
            if output.status.success() { Ok(()) } else { Err(stderr(&output)) }
        });
    }

    /// Waits until every worker responds and every app appends again, and then takes a backup.
    pub(super) fn heal(&mut self) {
        self.sites.iter().for_each(Site::reconnect);
        let _ = fs::remove_dir_all(self.path("crashes"));
        fs::create_dir(self.path("crashes")).unwrap();
        // Workers must respond even while their disks are still full.
        for name in self.sites.iter().map(|site| site.worker.name.as_str()) {
            self.wait_response(name);
            self.cli.text(&["node", "ready", name]);
            self.cli.text(&["node", "label", name, "device=usb"]);
        }
        self.sites.iter().for_each(Site::free_disk);
        let before = self.appended_lines().len();
        for (app, on, _) in APPS {
            let copies = if on == "all" { self.sites.len() } else { 1 };
            wait_for(&format!("{app} to append"), || {
                let description = self.ensure_running(app, on)?;
                let new_lines = self.appended_lines().split_off(before);
                let has_appended = |site: &&Site| {
                    new_lines.iter().any(|line| line.starts_with(&format!("{app}@{} ", site.worker.name)))
                };
                if self.sites.iter().filter(has_appended).count() >= copies { Ok(()) } else { Err(description) }
            });
        }
        self.attempt(&["credential", "rotate", "worker", "--finish"]);
        let backup = self.path(&format!("backup-{}", self.serial));
        self.cli.text(&["snapshot", "save", &backup]);
        self.backups.push(backup);
    }

    /// Starts an app's flow with the placement `on` if the flow is stopped or missing. Returns the output of `flow
    /// show`.
    fn ensure_running(&self, app: &str, on: &str) -> Result<String, String> {
        if !self.cli.try_json(&["flow", "show", app]).is_ok_and(|flow| flow["wanted"] == "running") {
            self.cli.try_json(&["app", "deploy", &self.path(app)])?;
            let when_lost = if app == "moving" { "replace" } else { "auto" };
            self.cli.try_json(&["flow", "start", app, "--name", app, "--on", on, "--when-lost", when_lost])?;
        }
        let description = self.cli.text(&["flow", "show", app]);
        // A restore holds the flow until it is released. That is safe here because all workers have reported.
        if description.contains("flow release") {
            self.attempt(&["flow", "release", app]);
        }
        // A task that has changed since a restored snapshot is kept until an operator names a version. If its worker was
        // removed and has joined again, the problem is the worker's.
        let problems = self.cli.get("/v1/problems")?;
        let is_kept = |problem: &serde_json::Value| match problem["kind"].as_str() {
            Some("rollout_stalled") => problem["name"] == app,
            Some("task_unplaced") => problem["detail"].as_str().is_some_and(|it| it.contains(&format!("task {app}-"))),
            _ => false,
        };
        // A new task does not start the snapshot's version on newer data.
        if problems["problems"].as_array().unwrap().iter().any(is_kept) || description.contains("has run on its data") {
            self.attempt(&["app", "deploy", &self.path(app), "--upgrade", "--detach"]);
        }
        if self.cli.get(&format!("/v1/instances/{app}"))?["upgrade"]["state"] == "failed" {
            self.attempt(&["flow", "upgrade", app, "--detach"]);
        }
        Ok(description)
    }
}
