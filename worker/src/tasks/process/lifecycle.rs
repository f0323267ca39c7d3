//! How a run is controlled, and how it ends. Worker and guard exchange these types, and run different releases after an
//! upgrade. So a new field needs a default, and no serialized name may change.

use crate::clock::millis;
use longshore_wire::Runtime;
use longshore_wire::data::is_default;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Default time between SIGTERM and SIGKILL.
pub(crate) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The maximum time between SIGTERM and SIGKILL at a shutdown. systemd usually kills a unit after 90 s.
pub(crate) const MAX_SHUTDOWN_GRACE: Duration = Duration::from_secs(85);
/// The maximum time between SIGTERM and SIGKILL: 30 days.
pub(crate) const MAX_STOP_TIMEOUT_MS: u64 = 30 * 24 * 3600 * 1000;
/// The default stop timeout of a Troy flow, which exits by itself if its drain stalls. It is less than the default
/// deadline of an upgrade.
const TROY_STOP_TIMEOUT_MS: u64 = 90_000;
/// The delay before the first restart. It doubles with each consecutive failure.
const RESTART_BACKOFF_INITIAL_MS: u64 = 1000;
/// The upper bound of the restart delay.
const RESTART_BACKOFF_MAX_MS: u64 = 60_000;

/// The complete state that the worker requests of a guard. Each message replaces the previous one. Times are
/// milliseconds of [`super::clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct DesiredState {
    /// When the worker requested the latest lease that it was granted. A guard retains the latest value it has seen.
    pub(crate) lease: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) lease_length: LeaseLength,
    /// The deadlines of a stop command, if the task must stop.
    pub(crate) stop: Option<Deadlines>,
    pub(crate) paused: bool,
    /// When the guard ends the pause by itself, so that a pause for `data save` does not outlast a dead worker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) resume_at: Option<u64>,
    /// Whether the task has become ready, after which it can handle pause signals.
    pub(crate) ready: bool,
    /// Whether the stop ends only the run of a project, and not its containers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) keeps_containers: bool,
    /// While a project adopts another: whether the task is healthy, once that is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_healthy: Option<bool>,
}

/// A lease that permits an exclusive task to run, granted by the control node that owns this worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lease {
    /// When the worker requested the lease, in boot-clock milliseconds. The lease counts from this time.
    pub(crate) requested_at: u64,
    pub(crate) length: LeaseLength,
}

impl Lease {
    /// Returns when the task gets SIGTERM and SIGKILL unless the lease is renewed.
    pub(crate) const fn deadlines(self) -> Deadlines {
        Deadlines { term: self.requested_at + self.length.term_ms(), kill: self.requested_at + self.length.kill_ms() }
    }
}

/// The boot-clock times, in milliseconds, at which a task gets SIGTERM and SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deadlines {
    /// When the task gets SIGTERM, in boot-clock milliseconds.
    pub(crate) term: u64,
    /// When the task gets SIGKILL, in boot-clock milliseconds.
    pub(crate) kill: u64,
}

impl Deadlines {
    /// Returns the earlier SIGTERM time and the earlier SIGKILL time of the two.
    pub(crate) fn earliest(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self { term: self.term.min(other.term), kill: self.kill.min(other.kill) })
    }
}

impl DesiredState {
    pub(crate) fn granted_lease(&self) -> Option<Lease> {
        self.lease.map(|requested_at| Lease { requested_at, length: self.lease_length })
    }

    /// Returns the state with the given lease, unless the current lease was requested later.
    pub(crate) fn with_lease(self, lease: Option<Lease>) -> Self {
        match lease {
            Some(Lease { requested_at, length }) if self.lease < Some(requested_at) => {
                Self { lease: Some(requested_at), lease_length: length, ..self }
            }
            _ => self,
        }
    }

    /// Ends a pause whose time is up. Returns when the pause will end, if it is still on and has a limit.
    pub(crate) fn expire_pause(&mut self, now: u64) -> Option<u64> {
        if self.resume_at.take_if(|resume_at| *resume_at <= now).is_some() {
            self.paused = false;
        }
        self.resume_at
    }

    /// Returns the earlier of the lease's deadlines and those of a stop command, so no stop timeout outlasts the lease.
    pub(crate) fn deadlines(&self) -> Option<Deadlines> {
        self.granted_lease().map(|lease| lease.deadlines().earliest(self.stop)).or(self.stop)
    }
}

/// Why a guard stops its task without a command from the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StopCause {
    /// The task's lease has expired.
    Lease,
    /// The guard received SIGTERM, for example because the machine is shutting down.
    Shutdown,
}

/// The outcome of a run, known once none of its processes is left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RunOutcome {
    /// The task's process never started.
    NotStarted {
        #[serde(rename = "why")]
        reason: String,
        /// Whether another attempt would fail in the same way.
        permanent: bool,
    },
    /// The task's process ran and has exited.
    #[serde(rename = "ran")]
    Exited {
        /// The exit code, which is unknown if the guard did not survive the process.
        code: Option<i32>,
        /// Why the guard stopped the task, if it did so without a command from the worker.
        cause: Option<StopCause>,
        /// Describes the exit for the task's log and status.
        #[serde(rename = "how")]
        description: String,
    },
}

impl RunOutcome {
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::NotStarted { reason, .. } => reason,
            Self::Exited { description, .. } => description,
        }
    }
}

/// Returns the milliseconds between SIGTERM and SIGKILL. A drain, a shutdown or the lease may shorten this.
pub(crate) fn stop_timeout_ms(spec: &TaskSpec) -> u64 {
    let default = if spec.runtime == Runtime::Troy { TROY_STOP_TIMEOUT_MS } else { millis(STOP_GRACE_PERIOD) };
    spec.settings.stop_timeout_ms.unwrap_or(default).min(MAX_STOP_TIMEOUT_MS)
}

/// Returns the delay before another attempt, given the number of consecutive failures before the latest one.
pub(crate) fn backoff_ms(earlier_failures: u32) -> u64 {
    RESTART_BACKOFF_INITIAL_MS.saturating_mul(2_u64.saturating_pow(earlier_failures)).min(RESTART_BACKOFF_MAX_MS)
}
