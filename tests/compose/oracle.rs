//! Runs one Compose file twice on one engine, by hand and as a task, through the same mishaps.
//!
//! Whatever runs by hand must run as a task, and no container may start more often there, except to be healed.

use crate::harness::compose::Fleet;
use crate::harness::engine::Engine;
use crate::harness::process::{TaskReaper, wait_for};
use crate::harness::rng::SeededRng;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// Each service notes its starts and its signal. The file `crash` makes it exit, and `slow` delays its health.
const PROJECT: &str = r#"x-service: &service
  image: box:1
  pull_policy: never
  volumes: ["${NOTES}:/notes"]
  tmpfs: [/tmp]
  command: |
    sh -c 'trap "touch /notes/$$NAME.closed; exit" TERM; echo >> /notes/$$NAME
    if rm /notes/slow; then sleep 7; fi; touch /tmp/healthy
    until test -e /tmp/crash; do sleep 0.3; done; exit 1'
services:
  db:
    <<: *service
    restart: unless-stopped
    environment: {NAME: db, CHANGE: "${db}"}
    healthcheck: {test: [CMD, test, -e, /tmp/healthy], interval: 1s, retries: 4}
  migrate:
    <<: *service
    command: sh -c 'echo >> /notes/migrate'
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *service
    restart: always
    environment: {NAME: web, CHANGE: "${web}"}
    depends_on: {migrate: {condition: service_completed_successfully}}
  helper:
    <<: *service
    environment: {NAME: helper, CHANGE: "${helper}"}
"#;

const LONG_RUNNING: [&str; 3] = ["db", "helper", "web"];
const SIDES: [&str; 2] = ["plain", "task"];
/// Longer than the launcher takes to start something that it should have left alone.
const QUIET_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
enum Mishap {
    Crash,
    Hang,
    SlowStart,
    Prune,
    Stop,
    Remove,
    EngineRestart,
    PowerCut,
    Change,
}

struct Comparison {
    fleet: Fleet,
    /// How often each service has been changed.
    changes: BTreeMap<&'static str, u32>,
}

impl Comparison {
    fn start() -> Option<Self> {
        let fleet = Fleet::start()?;
        let comparison = Self { fleet, changes: LONG_RUNNING.map(|name| (name, 0)).into() };
        comparison.engine().shell("mkdir plain notes-plain notes-task");
        fs::write(comparison.engine().dir.path().join("plain/compose.yaml"), PROJECT).unwrap();
        comparison.by_hand("up --detach");
        comparison.fleet.run(&[("compose.yaml", PROJECT), (".env", &comparison.variables("task"))]);
        Some(comparison)
    }

    fn engine(&self) -> &Engine {
        &self.fleet.engine
    }

    fn variables(&self, side: &str) -> String {
        let changes: String = self.changes.iter().map(|(name, count)| format!("{name}={count}\n")).collect();
        format!("{changes}NOTES={}/notes-{side}\n", self.engine().dir.path().display())
    }

    fn by_hand(&self, arguments: &str) {
        fs::write(self.engine().dir.path().join("plain/.env"), self.variables("plain")).unwrap();
        self.engine().compose("plain", arguments);
    }

    /// Runs a command on a service's container on both sides.
    fn on_both(&self, service: &str, command: &str) {
        let filter = format!("--filter label=com.docker.compose.service={service}");
        self.engine().shell(&format!("for id in $(docker ps -aq {filter}); do {command}; done"));
    }

    /// Returns the services that run on a side, and are not unhealthy or starting.
    fn working(&self, side: &str) -> Vec<String> {
        let listed = self
            .engine()
            .shell(r#"docker ps --format '{{.Names}} {{.Label "com.docker.compose.service"}} {{.Status}}'"#);
        let is_working =
            |line: &&str| line.contains(" Up ") && !line.contains("unhealthy") && !line.contains("starting");
        let lines = listed.lines().filter(|line| line.starts_with("plain") == (side == "plain")).filter(is_working);
        let mut services = Vec::from_iter(lines.map(|line| line.split(' ').nth(1).unwrap().to_owned()));
        services.sort();
        services
    }

    fn wait_working(&self, side: &str, expected: &[&str]) {
        wait_for(&format!("{expected:?} on the side {side}"), || {
            let working = self.working(side);
            if working == expected { Ok(()) } else { Err(format!("{working:?}")) }
        });
    }

    fn starts(&self, side: &str) -> BTreeMap<&'static str, usize> {
        let notes = self.engine().dir.path().join(format!("notes-{side}"));
        let count = |name| fs::read(notes.join(name)).unwrap_or_default().len();
        ["db", "helper", "migrate", "web"].map(|name| (name, count(name))).into()
    }

    /// Waits until both sides work, and have started each container equally often. By hand, an operator has done what
    /// the task heals.
    fn assert_alike(&self) {
        let is_alike = || {
            let [plain, task] = SIDES.map(|side| (self.working(side), self.starts(side)));
            if plain == task && plain.0 == LONG_RUNNING { Ok(()) } else { Err(format!("{plain:?} by hand, {task:?}")) }
        };
        wait_for("both sides to be alike", is_alike);
        std::thread::sleep(QUIET_TIME);
        wait_for("both sides to stay alike", is_alike);
    }

    fn inflict(&mut self, mishap: Mishap, service: &'static str) {
        let others = Vec::from_iter(LONG_RUNNING.into_iter().filter(|name| *name != service));
        match mishap {
            Mishap::Crash => self.crash(service),
            Mishap::Hang => {
                self.on_both("db", "docker exec $id rm /tmp/healthy");
                self.wait_working("plain", &["helper", "web"]);
                self.by_hand("restart db");
            }
            Mishap::SlowStart => {
                self.engine().shell("touch notes-plain/slow notes-task/slow");
                self.crash("db");
            }
            Mishap::Prune => {
                // The image keeps only one of its names, and plain Compose needs this one.
                let prune = "docker system prune --all --force --volumes";
                self.engine().shell(&format!("id=$(docker images -q box:1); {prune}; docker tag $id box:1"));
            }
            Mishap::Stop => {
                self.on_both(service, "docker stop $id");
                std::thread::sleep(QUIET_TIME);
                assert_eq!(self.working("task"), others);
                self.on_both(service, "docker start $id");
            }
            Mishap::Remove => {
                self.on_both(service, "docker rm --force $id");
                self.by_hand(&format!("up --detach --no-deps {service}"));
            }
            Mishap::EngineRestart => {
                self.fleet.engine.restart();
                self.by_hand("up --detach --no-deps helper");
            }
            Mishap::PowerCut => {
                let restarts = self.fleet.wait_task(|_| true)["restarts"].as_u64();
                self.fleet.worker.kill();
                drop(TaskReaper(self.fleet.single.dir.path().to_owned()));
                self.fleet.engine.cut_power();
                SIDES.iter().for_each(|side| self.wait_working(side, &["db", "web"]));
                self.fleet.worker.start(&[]);
                self.by_hand("up --detach");
                // The next mishap must interrupt the task's `up` no more than the one by hand.
                self.fleet.wait_task(|task| task["state"] == "running" && task["restarts"].as_u64() > restarts);
            }
            Mishap::Change => {
                *self.changes.get_mut(service).unwrap() += 1;
                self.by_hand("up --detach");
                self.fleet.upgrade(&[(".env", &self.variables("task"))]);
            }
        }
    }

    fn crash(&self, service: &str) {
        let before = self.starts("plain");
        // Detached, because the crash can kill this command before it has exited.
        self.on_both(service, "docker exec --detach $id touch /tmp/crash");
        if service == "helper" {
            self.wait_working("plain", &["db", "web"]);
            self.by_hand("up --detach --no-deps helper");
        }
        wait_for("the restart by hand", || if self.starts("plain") == before { Err(String::new()) } else { Ok(()) });
    }

    /// Stops both sides. Every service must get its signal.
    fn stop(&self) {
        self.engine().shell("rm -f notes-*/*.closed");
        self.by_hand("down");
        self.fleet.stop();
        let closed = SIDES.map(|side| self.engine().shell(&format!("cd notes-{side}; echo *.closed")));
        assert_eq!(closed, ["db.closed helper.closed web.closed"; 2]);
    }
}

/// Inflicts up to `count` different mishaps, in an order and on services that the seed determines.
fn compare(seed: u64, count: usize) {
    use Mishap::*;
    let Some(mut comparison) = Comparison::start() else { return };
    let mut rng = SeededRng(seed);
    let mut mishaps = vec![Crash, Hang, SlowStart, Prune, Stop, Remove, EngineRestart, PowerCut, Change];
    comparison.assert_alike();
    for _ in 0..count.min(mishaps.len()) {
        let (mishap, service) = (mishaps.remove(rng.below(mishaps.len())), LONG_RUNNING[rng.below(LONG_RUNNING.len())]);
        println!("seed {seed}: {mishap:?} {service}");
        comparison.inflict(mishap, service);
        comparison.assert_alike();
    }
    comparison.stop();
}

#[test]
fn a_project_is_never_less_available_than_under_plain_compose() {
    compare(1, usize::MAX);
}

#[test]
fn the_same_holds_for_other_seeds() {
    (2..4).for_each(|seed| compare(seed, 3));
}

#[test]
#[ignore = "takes a minute for each seed; run `just nightly compose`"]
fn the_same_holds_for_a_range_of_seeds() {
    seeds().for_each(|seed| compare(seed, usize::MAX));
}

pub(crate) fn seeds() -> std::ops::Range<u64> {
    let seeds = std::env::var("LONGSHORE_ORACLE_SEEDS").unwrap();
    let (first, end) = seeds.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}
