//! When a prepared specification may replace the active one: in its maintenance window, and in its rollout wave.

use super::{Environment, Specs};
use longshore_archive::window::{self, WindowState};
use longshore_wire::deployment::{Change, Deployment, OFFLINE_AFTER_MS, Phase, WaveWait, Window};

/// The maximum interval between two evaluations of a maintenance window, because the wall clock can be set at any time.
const WINDOW_POLL_INTERVAL_MS: u64 = 10_000;

/// What keeps a prepared specification from becoming the active one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SwitchWait {
    /// The maintenance window is closed.
    Window,
    /// The task's rollout wave has not begun, or its process is paused and could not be replaced by a running one.
    Wave,
    /// A scheduled run is in progress.
    ScheduledRun,
}

#[derive(Debug, Clone, Default)]
pub(super) struct SwitchTiming {
    pub(super) wave_wait: WaveWait,
    /// The recurring maintenance window to which a working task's change of specification is restricted, if any.
    pub(super) window: Option<Window>,
    /// When the worker will have missed two windows in a row with a staged specification, in Unix milliseconds.
    pub(super) windows_missed_ms: Option<u64>,
    /// The state of the window at `window_time_ms`, if a specification is staged, or why it cannot be evaluated.
    evaluation: Option<Result<WindowState, String>>,
    window_time_ms: u64,
    /// When the worker counts as offline, if it has no session.
    offline_at: Option<u64>,
}

impl SwitchTiming {
    pub(super) fn deploy(&mut self, deployment: &Deployment) {
        self.wave_wait = deployment.wave_wait;
        if self.window != deployment.window {
            self.window.clone_from(&deployment.window);
            self.windows_missed_ms = None;
        }
    }

    pub(super) fn observe(&mut self, environment: &Environment, specs: &Specs) {
        let (time_ms, zone) = (environment.window_time_ms, &environment.time_zone);
        let window = specs.staged.as_ref().and(self.window.as_ref());
        self.evaluation = window.map(|window| window::state(window, time_ms, zone).map_err(|error| error.to_string()));
        self.window_time_ms = time_ms;
        self.offline_at = environment.offline_since.map(|since| since + OFFLINE_AFTER_MS);
        // A window is missed unless the worker is connected at some time while it is open, so that a wave could take it.
        let is_attended = self.offline_at.is_none() && self.window_state().is_none_or(|state| state.is_open);
        self.windows_missed_ms = match window {
            Some(window) if !is_attended => {
                self.windows_missed_ms.or_else(|| window::second_close_ms(window, time_ms, zone))
            }
            _ => None,
        };
    }

    fn window_state(&self) -> Option<&WindowState> {
        self.evaluation.as_ref()?.as_ref().ok()
    }

    pub(super) fn awaits_window(&self) -> bool {
        self.window.is_some() && !self.window_state().is_some_and(|state| state.is_open)
    }

    pub(super) fn awaits_wave(&self, now: u64) -> bool {
        match self.wave_wait {
            WaveWait::Never => false,
            WaveWait::WhileConnected => self.offline_at.is_none_or(|time| now < time),
            WaveWait::Always => true,
        }
    }

    pub(super) fn describe(&self, wait: SwitchWait) -> Change {
        let opens_ms = self.window_state().and_then(|window| window.next_open_ms);
        let has_missed_windows = self.windows_missed_ms.is_some_and(|time_ms| time_ms <= self.window_time_ms);
        match (wait, &self.evaluation) {
            (SwitchWait::Window, Some(Err(reason))) => {
                let reason = format!("this worker cannot evaluate the window: {reason}");
                Change { reason: Some(reason.into()), ..Phase::PrepareFailed.into() }
            }
            (SwitchWait::Window, _) => Change { opens_ms, has_missed_windows, ..Phase::Staged.into() },
            (SwitchWait::Wave, _) => Change { opens_ms, ..Phase::Due.into() },
            (SwitchWait::ScheduledRun, _) => Phase::AfterRun.into(),
        }
    }

    /// Returns when the environment must be observed again, given that it was last observed at `now`.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let window = self.evaluation.as_ref().map(|_| {
            let changes_ms = self.window_state().and_then(|window| window.changes_ms).unwrap_or(u64::MAX);
            now + changes_ms.saturating_sub(self.window_time_ms).clamp(1, WINDOW_POLL_INTERVAL_MS)
        });
        window.into_iter().chain(self.offline_at.filter(|time| *time > now)).min()
    }
}
