//! A launcher for the simulation: the real judge, with a service `db` that always works and a service `app`.

use super::{Judge, Options, Rules, Step};
use crate::tasks::runtimes::compose::container::{CheckResult, Container, HealthStatus, Status};
use crate::tasks::runtimes::compose::report::ProjectReport;
use serde_json::json;

pub(crate) struct Launcher {
    judge: Judge,
    /// Docker restarts it after every exit.
    app: Container,
}

impl Launcher {
    pub(crate) fn new(now: u64) -> Self {
        let mut judge = Judge::new(Options::default());
        judge.inherit();
        assert!(matches!(judge.next_steps(0, now)[..], [Step::Load]));
        Self { judge, app: container("app") }
    }

    /// Describes the app's container, which starts at `started_at`. `is_healthy` is `None` until its check has decided.
    /// Returns whether the judge restarts it.
    pub(crate) fn observe(&mut self, started_at: u64, is_healthy: Option<bool>, now: u64) -> bool {
        if now < started_at && self.judge.is_applying() {
            return false;
        }
        let state = &mut self.app.state;
        if now >= started_at {
            (state.status, state.exit_code, state.started_at) = (Status::Running, 0, started_at.to_string());
        }
        (state.health.status, state.health.failing_streak) = match is_healthy {
            None => (HealthStatus::Starting, 0),
            Some(true) => (HealthStatus::Healthy, 0),
            Some(false) => (HealthStatus::Unhealthy, 3),
        };
        state.health.log = vec![CheckResult::default()];
        self.judge.observe(self.app.clone(), 0, now);
        if self.judge.is_applying() {
            let rules = Rules { replicas: 1, is_server: true, has_policy: true, ..Rules::default() };
            self.judge.finish_load(["app", "db"].map(|name| (name.to_owned(), rules.clone())).into(), now);
            self.judge.observe(container("db"), 0, now);
            self.judge.finish_up(Ok(()), now);
        }
        let is_restarted = !self.judge.next_steps(0, now).is_empty();
        self.judge.finish_repair("app", None, now);
        is_restarted
    }

    /// Lets the app's container exit. Returns Docker's delay until it starts again.
    pub(crate) fn crash(&mut self, code: i32) -> u64 {
        self.app.restart_count += 1;
        (self.app.state.status, self.app.state.exit_code) = (Status::Restarting, code);
        (50 << self.app.restart_count.min(11)).min(60_000)
    }

    pub(crate) fn is_at_rest(&self) -> bool {
        self.judge.is_at_rest()
    }

    pub(crate) fn report(&self, now: u64) -> ProjectReport {
        self.judge.report(&[], now)
    }
}

fn container(name: &str) -> Container {
    let description = json!({
        "Id": name,
        "State": {"Status": "running", "Health": {"Status": "healthy"}},
        "Config": {"Labels": {"com.docker.compose.service": name}},
        "HostConfig": {"RestartPolicy": {"Name": "always"}},
    });
    serde_json::from_value(description).unwrap()
}
