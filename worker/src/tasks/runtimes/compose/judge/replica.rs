//! One container of a service: what its descriptions and events mean.

use super::{Fault, Options, RECOVERY_MS, Rules};
use crate::tasks::runtimes::compose::container::{Container, HealthStatus, Policy, Status};
use crate::tasks::runtimes::compose::report::ServiceState;
use longshore_wire::usage::{ContainerHealth, ContainerState, ContainerStatus};
use longshore_wire::verdict::{Cause, STABLE_RUN_MS};

/// A container without a health check is ready after this long, which detects one that exits immediately. An exit is
/// judged after the same time, in which the engine may restart the container, or say that it was stopped.
const SETTLE_MS: u64 = 500;
/// The same for an exit that follows a signal from the engine.
const SIGNALLED_SETTLE_MS: u64 = 3000;
/// A container that someone has stopped is a problem after this long. A backup takes less.
const STOPPED_TOLERANCE_MS: u64 = 60_000;
/// The engine's default for `healthcheck.interval` and `timeout`.
const DEFAULT_HEALTH_TIME_MS: u64 = 30_000;
/// The engine's default for `healthcheck.retries`.
const DEFAULT_HEALTH_RETRIES: u64 = 3;

/// What a container's description means now. A text continues a sentence that starts with the service.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ContainerCondition {
    Completed,
    /// It has exited with 0 after it had kept running. A server must not stay down unnoticed, nor a job run twice.
    Ended,
    Ready,
    Starting,
    Waiting,
    Stopped {
        is_overdue: bool,
    },
    Unhealthy(String),
    /// It should run, and Docker does not start it.
    Down(String),
}

impl ContainerCondition {
    pub(super) const fn state(&self) -> ServiceState {
        match self {
            Self::Completed => ServiceState::Completed,
            Self::Ready => ServiceState::Ready,
            Self::Starting => ServiceState::Starting,
            Self::Waiting => ServiceState::Waiting,
            Self::Stopped { is_overdue: false } => ServiceState::Stopped,
            Self::Stopped { is_overdue: true } | Self::Ended => ServiceState::LeftStopped,
            Self::Unhealthy(_) => ServiceState::Failing,
            Self::Down(_) => ServiceState::Failed,
        }
    }
}

/// What has been done to a container through the engine since it last started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interference {
    None,
    /// It has got a signal, which may be the start of a stop.
    Signalled,
    /// Someone has stopped it, and it stays stopped.
    Stopped,
    /// Compose or the end of the engine has stopped it, so its exit code says nothing.
    Interrupted,
}

/// An exit after which Docker has applied the restart policy.
#[derive(Debug, Clone, Copy)]
struct Restart {
    code: i32,
    uptime_ms: u64,
}

#[derive(Debug)]
pub(in crate::tasks::runtimes::compose) struct Replica {
    pub(in crate::tasks::runtimes::compose) container: Container,
    /// When it got its current status.
    since: u64,
    /// Whether it has been healthy since it last started.
    pub(super) has_been_healthy: bool,
    /// Whether it has run for a minute since it last started. Set when it exits.
    has_lasted: bool,
    interference: Interference,
    /// From the latest event, because a restart resets the one in the description.
    last_exit_code: i32,
    /// Set until it has been judged.
    restart: Option<Restart>,
    /// Whether it is unhealthy or down, and that has been counted.
    is_counted: bool,
    /// Whether it had exited before this run, and `up` has yet to start it.
    pub(super) is_left_over: bool,
    restarts: u32,
}

impl Replica {
    pub(super) fn new(container: Container, uptime_ms: u64, now: u64) -> Self {
        let state = &container.state;
        let has_crashed = state.status == Status::Restarting && state.exit_code != 0;
        Self {
            since: if state.status == Status::Running { now.saturating_sub(uptime_ms) } else { now },
            has_been_healthy: state.health.status == HealthStatus::Healthy,
            has_lasted: false,
            interference: Interference::None,
            last_exit_code: state.exit_code,
            restart: has_crashed.then_some(Restart { code: state.exit_code, uptime_ms: 0 }),
            is_counted: false,
            is_left_over: false,
            restarts: container.restart_count,
            container,
        }
    }

    pub(super) fn update(&mut self, container: Container, now: u64) {
        let (old, new) = (&self.container, &container);
        if new.restart_count > old.restart_count {
            let code = if new.state.status == Status::Restarting { new.state.exit_code } else { self.last_exit_code };
            self.restart = Some(Restart { code, uptime_ms: now.saturating_sub(self.since) });
        }
        let has_started = new.state.started_at != old.state.started_at;
        if has_started {
            self.restarts += u32::from(old.state.status != Status::Created);
            self.has_been_healthy = false;
            self.interference = Interference::None;
            self.is_counted = false;
            self.is_left_over = false;
        }
        if has_started || new.state.status != old.state.status {
            self.has_lasted = !has_started && old.is_up() && now.saturating_sub(self.since) >= STABLE_RUN_MS;
            self.since = now;
        }
        self.has_been_healthy |=
            new.state.status == Status::Running && new.state.health.status == HealthStatus::Healthy;
        self.container = container;
    }

    pub(in crate::tasks::runtimes::compose) const fn record_exit(&mut self, code: i32) {
        self.last_exit_code = code;
    }

    pub(in crate::tasks::runtimes::compose) fn record_signal(&mut self) {
        if self.interference == Interference::None {
            self.interference = Interference::Signalled;
        }
    }

    /// Records that someone has stopped or killed the container, unless that has another known cause.
    pub(in crate::tasks::runtimes::compose) fn record_stop(&mut self) {
        if self.interference != Interference::Interrupted {
            self.interference = Interference::Stopped;
        }
    }

    pub(in crate::tasks::runtimes::compose) const fn record_interruption(&mut self) {
        self.interference = Interference::Interrupted;
    }

    pub(super) fn was_signalled(&self) -> bool {
        self.interference != Interference::None
    }

    pub(in crate::tasks::runtimes::compose) fn was_interrupted(&self) -> bool {
        self.interference == Interference::Interrupted
    }

    pub(super) fn is_waiting(&self) -> bool {
        (self.container.state.status == Status::Created || self.is_left_over) && self.container.state.error.is_empty()
    }

    pub(super) fn awaits_first_check(&self) -> bool {
        self.container.state.status == Status::Running && self.container.state.health.status == HealthStatus::Starting
    }

    /// Docker calls a container unhealthy from a pause until a check passes. If they fail, it sends no further event.
    pub(super) fn is_unchecked_since_pause(&self) -> bool {
        let (state, retries) = (&self.container.state, self.container.config.healthcheck.retries);
        (state.status, state.health.status) == (Status::Running, HealthStatus::Unhealthy)
            && state.health.failing_streak < if retries == 0 { DEFAULT_HEALTH_RETRIES } else { retries }
    }

    /// Whether a container that works has done so by more than having just started.
    pub(super) const fn has_proved_itself(&self, now: u64) -> bool {
        !self.container.is_up() || self.has_been_healthy || now >= self.since + RECOVERY_MS
    }

    /// Whether it has failed, even if that has not been judged yet.
    pub(super) fn is_troubled(&self, rules: &Rules, options: Options, now: u64) -> bool {
        let is_unhealthy = matches!(self.condition(rules, options, now), ContainerCondition::Unhealthy(_));
        let is_down =
            !self.container.is_up() && matches!(self.condition(rules, options, u64::MAX), ContainerCondition::Down(_));
        self.restart.is_some() || is_unhealthy || is_down
    }

    pub(super) fn condition(&self, rules: &Rules, options: Options, now: u64) -> ContainerCondition {
        let (state, age_ms) = (&self.container.state, now.saturating_sub(self.since));
        let stopped = ContainerCondition::Stopped { is_overdue: age_ms >= STOPPED_TOLERANCE_MS };
        let settle_ms = if self.interference == Interference::Signalled { SIGNALLED_SETTLE_MS } else { SETTLE_MS };
        match state.status {
            Status::Running if rules.is_awaited => ContainerCondition::Starting,
            Status::Running => self.judge_health(age_ms, options),
            Status::Restarting | Status::Changing => ContainerCondition::Starting,
            Status::Paused => stopped,
            Status::Exited if self.interference == Interference::Stopped => stopped,
            Status::Created | Status::Exited if !state.error.is_empty() => {
                ContainerCondition::Down(format!("cannot start: {}", state.error))
            }
            Status::Created => ContainerCondition::Waiting,
            Status::Exited if self.is_left_over => ContainerCondition::Waiting,
            Status::Exited if age_ms < settle_ms => ContainerCondition::Starting,
            Status::Exited if state.exit_code == 0 && rules.is_awaited => ContainerCondition::Completed,
            Status::Exited if self.was_interrupted() => ContainerCondition::Down("was interrupted".to_owned()),
            Status::Exited
                if state.exit_code == 0
                    && !rules.is_server
                    && matches!(self.policy(), Policy::No | Policy::OnFailure) =>
            {
                let is_job = !self.has_lasted || rules.runs_once || !options.may_restart();
                if is_job { ContainerCondition::Completed } else { ContainerCondition::Ended }
            }
            Status::Exited => ContainerCondition::Down(self.describe_exit(state.exit_code)),
        }
    }

    /// Returns its exit code if it has ended by itself. Docker has then given up on it.
    pub(super) fn own_exit_code(&self) -> Option<i32> {
        let state = &self.container.state;
        let has_exited = state.status == Status::Exited && state.error.is_empty();
        (has_exited && !self.is_left_over && !self.was_signalled()).then_some(state.exit_code)
    }

    pub(super) const fn policy(&self) -> Policy {
        self.container.host_config.restart_policy.name
    }

    fn judge_health(&self, uptime_ms: u64, options: Options) -> ContainerCondition {
        let (health, check) = (&self.container.state.health, &self.container.config.healthcheck);
        let or_default = |nanos: u64| if nanos == 0 { DEFAULT_HEALTH_TIME_MS } else { nanos / 1_000_000 };
        let first_check_ms = or_default(check.interval) + or_default(check.timeout) + or_default(check.start_interval);
        match health.status {
            HealthStatus::Unhealthy if !self.is_unchecked_since_pause() => {
                let last_line = health.log.last().and_then(|check| check.output.trim().lines().next_back());
                match last_line {
                    Some(line) if !options.hides_check_output => {
                        ContainerCondition::Unhealthy(format!("is unhealthy: {line}"))
                    }
                    _ => ContainerCondition::Unhealthy("is unhealthy".to_owned()),
                }
            }
            HealthStatus::Starting if health.log.is_empty() && uptime_ms > first_check_ms => {
                ContainerCondition::Unhealthy(
                    "has a health check that the engine has never run; Podman needs systemd for that".to_owned(),
                )
            }
            _ if self.has_been_healthy => ContainerCondition::Ready,
            HealthStatus::Unchecked if uptime_ms >= SETTLE_MS => ContainerCondition::Ready,
            _ => ContainerCondition::Starting,
        }
    }

    fn describe_exit(&self, code: i32) -> String {
        let cause = if self.container.state.oom_killed && code != 0 { "ran out of memory and " } else { "" };
        format!("{cause}exited with code {code}")
    }

    /// Returns the failures that have not been counted yet.
    pub(super) fn take_faults(&mut self, condition: &ContainerCondition, rules: &Rules) -> Vec<Fault> {
        let mut faults = Vec::new();
        if let Some(Restart { code, uptime_ms }) = self.restart.take() {
            // Under the policy `always`, a service may end itself once it has done its work.
            let has_worked = uptime_ms >= if rules.is_server { STABLE_RUN_MS } else { RECOVERY_MS };
            if code != 0 || !has_worked {
                faults.push(Fault {
                    cause: Cause::Crashed,
                    text: self.describe_exit(code),
                    may_pass: true,
                    exit_code: Some(code),
                });
            }
        }
        let lasting = match condition {
            ContainerCondition::Unhealthy(text) => Some((Cause::Unhealthy, text)),
            ContainerCondition::Down(text) => Some((Cause::Crashed, text)),
            _ => None,
        };
        if !std::mem::replace(&mut self.is_counted, lasting.is_some())
            && let Some((cause, text)) = lasting
        {
            let exit_code = (self.container.state.status == Status::Exited).then_some(self.container.state.exit_code);
            faults.push(Fault { cause, text: text.clone(), may_pass: false, exit_code });
        }
        faults
    }

    pub(super) fn describe(&self, rules: &Rules) -> ContainerStatus {
        let state = &self.container.state;
        let health = match state.health.status {
            _ if rules.is_awaited || state.status != Status::Running => None,
            HealthStatus::Unchecked => None,
            HealthStatus::Starting => Some(ContainerHealth::Starting),
            HealthStatus::Healthy => Some(ContainerHealth::Healthy),
            HealthStatus::Unhealthy => Some(ContainerHealth::Unhealthy),
        };
        ContainerStatus {
            name: self.container.service().to_owned(),
            state: match state.status {
                Status::Created => ContainerState::Created,
                Status::Running => ContainerState::Running,
                Status::Paused => ContainerState::Paused,
                Status::Restarting => ContainerState::Restarting,
                Status::Exited if self.interference == Interference::Stopped => ContainerState::Stopped,
                Status::Exited | Status::Changing => ContainerState::Exited,
            },
            health,
            image: rules.image.clone(),
            restarts: self.restarts,
            exit_code: matches!(state.status, Status::Exited | Status::Restarting).then_some(state.exit_code),
        }
    }
}

/// Describes a service without a container. That of a completed job may have been pruned.
pub(super) fn describe_missing(name: &str, rules: &Rules, has_completed: bool) -> ContainerStatus {
    ContainerStatus {
        name: name.to_owned(),
        state: if has_completed { ContainerState::Exited } else { ContainerState::Missing },
        health: None,
        image: rules.image.clone(),
        restarts: 0,
        exit_code: has_completed.then_some(0),
    }
}
