//! Applies a service's restart policy to one of its containers, and judges it. Does no IO.

use longshore_archive::compose::{entries, items};
use longshore_wire::task::RestartPolicy;
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, STABLE_RUN_MS};
use serde_json::Value;
use std::time::{Duration, Instant};

/// The delays before a container's consecutive restarts while the project starts. It may crash until a database is up.
const STARTING_DELAYS_MS: &[u64] = &[1000, 2000, 4000, 8000, 8000];
/// The same once the project is ready. A crash loop restarts the project, which restores the order of its services.
const READY_DELAYS_MS: &[u64; CRASH_LOOP_FAILURES as usize - 1] = &[200, 1000];
/// A container without a health check is ready after this long, which detects one that exits immediately.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// The same after it has failed. A job that exits with code 0 after this long has not crashed.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// The engine's default for `healthcheck.interval` and `timeout`.
const DEFAULT_HEALTH_TIME: Duration = Duration::from_secs(30);
/// The engine's default for `healthcheck.retries`.
const DEFAULT_HEALTH_RETRIES: u64 = 3;

/// What a service's definition says about its supervision.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rules {
    restart: RestartPolicy,
    max_restarts: Option<u64>,
    /// Whether the service has ports or a health check, and no other waits for it to complete. It must then not exit.
    is_server: bool,
    /// Whether the output of a health check must stay out of the task's status, because it may contain a secret.
    hides_check_output: bool,
}

impl Rules {
    pub(super) fn of(model: &Value, name: &str) -> Self {
        let service = &model["services"][name];
        let deploy = &service["deploy"]["restart_policy"];
        let short = service["restart"].as_str().unwrap_or("no");
        let (policy, max_restarts) = match short.split_once(':') {
            _ if deploy.is_object() => (deploy["condition"].as_str().unwrap_or("any"), deploy["max_attempts"].as_u64()),
            Some((policy, max)) => (policy, max.parse().ok()),
            None => (short, None),
        };
        let restart = match policy {
            "always" | "unless-stopped" | "any" => RestartPolicy::Always,
            "on-failure" => RestartPolicy::OnFailure,
            _ => RestartPolicy::Never,
        };
        let is_awaited = entries(&model["services"])
            .any(|(_, other)| other["depends_on"][name]["condition"] == "service_completed_successfully");
        let check = &service["healthcheck"];
        let is_checked = check.is_object() && check["disable"] != true && check["test"][0] != "NONE";
        let has_ports = ["ports", "expose"].into_iter().any(|key| !items(&service[key]).is_empty());
        let is_server = !is_awaited && (is_checked || has_ports);
        // A restart gives it a new network namespace, which the others would not be in. The project restarts instead.
        if entries(&model["services"]).any(|(_, other)| other["network_mode"] == format!("service:{name}")) {
            return Self { restart: RestartPolicy::Never, is_server: true, ..Self::default() };
        }
        Self { restart, max_restarts: max_restarts.filter(|max| *max > 0), is_server, ..Self::default() }
    }

    /// Returns the rules for a flow that has secrets.
    pub(super) const fn with_secrets(self) -> Self {
        Self { hides_check_output: true, ..self }
    }
}

/// What one observation of a container means.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Pending,
    Ready,
    Completed,
    /// It has just exited as described, and will be restarted. Under the policy `always`, that need not be a crash.
    Exited {
        exit: String,
        is_crash: bool,
    },
    /// The caller must start it now.
    Restart,
    /// It fails the task, with this exit code and description.
    Failed(i32, String),
}

impl Finding {
    pub(super) const fn is_settled(&self) -> bool {
        matches!(self, Self::Ready | Self::Completed)
    }
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Created,
    Running { since: Instant },
    Backoff { until: Instant },
}

/// The history of one container in a run.
#[derive(Debug)]
pub(super) struct Member {
    rules: Rules,
    phase: Phase,
    restarts: u64,
    /// The number of consecutive short runs.
    failures: usize,
    delays_ms: &'static [u64],
}

impl Member {
    pub(super) const fn new(rules: Rules) -> Self {
        Self { rules, phase: Phase::Created, restarts: 0, failures: 0, delays_ms: STARTING_DELAYS_MS }
    }

    pub(super) const fn mark_project_ready(&mut self) {
        self.failures = 0;
        self.delays_ms = READY_DELAYS_MS;
    }

    pub(super) const fn awaits_restart(&self) -> bool {
        matches!(self.phase, Phase::Backoff { .. })
    }

    /// Judges the engine's description of the container.
    pub(super) fn observe(&mut self, container: &Value, now: Instant) -> Finding {
        let state = &container["State"];
        match (state["Status"].as_str(), self.phase) {
            (Some("running" | "paused"), Phase::Running { since }) => self.judge_running(container, now - since),
            (Some("running" | "paused"), _) => {
                self.phase = Phase::Running { since: now };
                self.judge_running(container, Duration::ZERO)
            }
            (Some("exited" | "stopped" | "dead"), Phase::Backoff { until }) if until <= now => {
                self.phase = Phase::Running { since: now };
                Finding::Restart
            }
            (Some("exited" | "stopped" | "dead"), Phase::Running { since }) => self.judge_exit(state, now - since, now),
            (Some("exited" | "stopped" | "dead"), Phase::Created) => self.judge_exit(state, Duration::ZERO, now),
            _ => Finding::Pending,
        }
    }

    fn judge_running(&self, container: &Value, uptime: Duration) -> Finding {
        let health = &container["State"]["Health"];
        let retries = container["Config"]["Healthcheck"]["Retries"].as_u64().filter(|retries| *retries > 0);
        match health["Status"].as_str() {
            Some("healthy") => Finding::Ready,
            // Docker also calls a container unhealthy from a pause until its next check.
            Some("unhealthy") if health["FailingStreak"].as_u64() >= retries.or(Some(DEFAULT_HEALTH_RETRIES)) => {
                let checks = if self.rules.hides_check_output { &[] } else { items(&health["Log"]) };
                let output = checks.last().and_then(|check| check["Output"].as_str());
                let last_line = output.and_then(|output| output.trim().lines().next_back());
                Finding::Failed(
                    1,
                    format!("is unhealthy{}", last_line.map(|line| format!(": {line}")).unwrap_or_default()),
                )
            }
            Some("starting") if items(&health["Log"]).is_empty() && uptime > first_check_deadline(container) => {
                let reason = "has a health check that the engine has never run; Podman needs systemd for that";
                Finding::Failed(1, reason.to_owned())
            }
            Some("starting" | "unhealthy") => Finding::Pending,
            _ if uptime >= if self.failures == 0 { SETTLE_TIME } else { RECOVERY_TIME } => Finding::Ready,
            _ => Finding::Pending,
        }
    }

    fn judge_exit(&mut self, state: &Value, uptime: Duration, now: Instant) -> Finding {
        let code = state["ExitCode"].as_i64().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX);
        let cause = if state["OOMKilled"] == true && code != 0 { "ran out of memory and " } else { "" };
        let exit = format!("{cause}exited with code {code}");
        let failed = |description| Finding::Failed(code.max(1).into(), description);
        match self.rules.restart {
            RestartPolicy::Never | RestartPolicy::OnFailure if code == 0 && !self.rules.is_server => {
                return Finding::Completed;
            }
            RestartPolicy::OnFailure if code != 0 => {}
            RestartPolicy::Always => {}
            _ => return failed(exit),
        }
        let is_stable = uptime >= Duration::from_millis(STABLE_RUN_MS);
        let has_finished_job = !self.rules.is_server && uptime >= RECOVERY_TIME;
        let is_crash = code != 0 || !(is_stable || has_finished_job);
        if is_stable || !is_crash {
            self.failures = 0;
        }
        let is_allowed = self.rules.max_restarts.is_none_or(|max| self.restarts < max);
        let Some(delay) = self.delays_ms.get(self.failures).filter(|_| is_allowed) else {
            return failed(format!("keeps failing: it {exit}"));
        };
        self.phase = Phase::Backoff { until: now + Duration::from_millis(*delay) };
        self.failures += 1;
        self.restarts += 1;
        Finding::Exited { exit, is_crash }
    }
}

/// Returns the uptime by which an engine that runs health checks has certainly finished a container's first one.
fn first_check_deadline(container: &Value) -> Duration {
    let setting = |key: &str| {
        let nanos = container["Config"]["Healthcheck"][key].as_u64().filter(|nanos| *nanos > 0);
        nanos.map_or(DEFAULT_HEALTH_TIME, Duration::from_nanos)
    };
    setting("Interval") + setting("Timeout") + setting("StartInterval")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn member(service: Value) -> Member {
        Member::new(Rules::of(&json!({"services": {"a": service}}), "a"))
    }

    fn exited(code: u8) -> Value {
        json!({"State": {"Status": "exited", "ExitCode": code}})
    }

    /// Lets a container exit after each `uptime`, at most ten times. Returns how often it was restarted.
    fn count_restarts(mut member: Member, uptime: Duration) -> usize {
        let mut now = Instant::now();
        let restarts = (0..10).take_while(|_| {
            now += uptime;
            let is_restarted = matches!(member.observe(&exited(1), now), Finding::Exited { .. });
            now += Duration::from_secs(10);
            is_restarted && member.observe(&exited(1), now) == Finding::Restart
        });
        restarts.count()
    }

    #[test]
    fn the_policy_and_the_length_of_its_runs_decide_how_often_a_container_restarts() {
        let (short, stable) = (Duration::from_secs(1), Duration::from_millis(STABLE_RUN_MS));
        assert_eq!(count_restarts(member(json!({})), short), 0);
        assert_eq!(count_restarts(member(json!({"restart": "always"})), short), 5);
        assert_eq!(count_restarts(member(json!({"restart": "unless-stopped"})), stable), 10);
        assert_eq!(count_restarts(member(json!({"restart": "on-failure:3"})), stable), 3);
        assert_eq!(count_restarts(member(json!({"deploy": {"restart_policy": {"max_attempts": 1}}})), short), 1);
        let mut ready = member(json!({"restart": "always"}));
        ready.mark_project_ready();
        assert_eq!(count_restarts(ready, short), 2);
    }

    #[test]
    fn a_job_may_complete_but_a_server_may_not() {
        assert_eq!(member(json!({})).observe(&exited(0), Instant::now()), Finding::Completed);
        let finding = member(json!({"ports": [{"target": 80}]})).observe(&exited(0), Instant::now());
        assert_eq!(finding, Finding::Failed(1, "exited with code 0".to_owned()));
        let mut unchecked = member(json!({"healthcheck": {"test": ["NONE"]}}));
        assert_eq!(unchecked.observe(&exited(0), Instant::now()), Finding::Completed);
    }

    #[test]
    fn an_exit_with_code_0_is_a_crash_unless_the_service_has_done_its_work() {
        let is_crash = |service: Value, uptime_seconds| {
            let (mut member, now) = (member(service), Instant::now());
            member.observe(&json!({"State": {"Status": "running"}}), now);
            let finding = member.observe(&exited(0), now + Duration::from_secs(uptime_seconds));
            matches!(finding, Finding::Exited { is_crash: true, .. })
        };
        assert_eq!([1, 12, 60].map(|uptime| is_crash(json!({"restart": "always"}), uptime)), [true, false, false]);
        let server = json!({"restart": "always", "expose": ["80"]});
        assert_eq!([1, 12, 60].map(|uptime| is_crash(server.clone(), uptime)), [true, true, false]);
    }

    #[test]
    fn a_service_whose_network_is_shared_restarts_only_with_its_project() {
        let model = json!({"services": {"vpn": {"restart": "always"}, "app": {"network_mode": "service:vpn"}}});
        assert_eq!(count_restarts(Member::new(Rules::of(&model, "vpn")), Duration::from_secs(1)), 0);
    }

    #[test]
    fn a_health_check_that_never_runs_is_a_failure() {
        let (mut member, now) = (member(json!({})), Instant::now());
        let starting = json!({"State": {"Status": "running", "Health": {"Status": "starting"}}});
        assert_eq!(member.observe(&starting, now), Finding::Pending);
        assert!(matches!(member.observe(&starting, now + Duration::from_secs(91)), Finding::Failed(..)));
    }

    #[test]
    fn only_failed_checks_make_a_container_unhealthy() {
        let unhealthy = |streak: u8| {
            let health = json!({"Status": "unhealthy", "FailingStreak": streak, "Log": [{"Output": "a\nrefused\n"}]});
            member(json!({})).observe(&json!({"State": {"Status": "running", "Health": health}}), Instant::now())
        };
        assert_eq!(unhealthy(0), Finding::Pending);
        assert_eq!(unhealthy(3), Finding::Failed(1, "is unhealthy: refused".to_owned()));
    }
}
