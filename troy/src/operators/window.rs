//! Decides when a tumbling window closes: by count, by time, or by the result of its script.

use super::DEFAULT_MAX_AGE_NS;
use crate::event::Event;
use crate::log::reject_unused_setting;
use crate::prelude::*;
use crate::troy::error_at;
use tremor_script::Result;
use tremor_script::ast::{Script, WindowDefinition, WindowKind};

/// A tumbling window's definition and limits, shared by all groups.
pub(super) struct Window {
    /// The value of `window` in a select.
    pub(super) name: Value<'static>,
    pub(super) max_groups: usize,
    /// The window always closes this many nanoseconds after its first event.
    pub(super) max_age: Option<u64>,
    definition: WindowDefinition<'static>,
    /// The initial state of each new group.
    pub(super) initial: Progress,
}

/// The progress of one group's window towards closing.
#[derive(Clone)]
pub(super) enum Progress {
    /// A window that closes after `size` events.
    Count {
        size: u64,
        /// The number of events in the window so far.
        seen: u64,
    },
    /// A window that closes after a fixed length of time.
    Time {
        /// The window's length in nanoseconds.
        interval: u64,
        /// When the window closes, in nanoseconds since the Unix epoch. `None` until the window has started.
        end: Option<u64>,
    },
    /// The state of a window whose script decides when it closes.
    State(Value<'static>),
}

/// Whether an event closes the window, and on which side of the boundary it falls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseDecision {
    /// The window stays open.
    No,
    /// The event is the first of the next window.
    Before,
    /// The event is the last of this window.
    After,
}

impl Window {
    pub(super) fn new(definition: WindowDefinition<'static>) -> Result<Self> {
        if definition.kind != WindowKind::Tumbling {
            return Err(error_at(&definition, "only tumbling windows are supported"));
        }
        for (name, _) in &definition.params.with.0 {
            if !matches!(name.as_str(), "size" | "interval" | "max_groups" | "max_age") {
                let hint = "Valid window settings are size, interval, max_groups and max_age";
                reject_unused_setting(format!("`{name}` on a window"))
                    .map_err(|error| error_at(name, format!("{error}. {hint}")))?;
            }
        }
        let settings = definition.params.render()?;
        let start = match (settings.get_u64("size"), settings.get_u64("interval"), &definition.state) {
            (Some(size), None, None) => Progress::Count { size, seen: 0 },
            (None, Some(interval), None) => Progress::Time { interval, end: None },
            (None, None, Some(state)) if definition.script.is_some() => Progress::State(state.clone()),
            _ => {
                let message =
                    "a window requires exactly one of: numeric `size`, numeric `interval`, `state` with script";
                return Err(error_at(&definition, message));
            }
        };
        for name in ["size", "interval", "max_groups", "max_age"] {
            if settings.get(name).is_some_and(|value| value.as_u64().is_none()) {
                reject_unused_setting(format!("a negative or non-integer `{name}`"))
                    .map_err(|error| error_at(&definition, error))?;
            }
        }
        if definition.tick_script.is_some() && !matches!(start, Progress::State(_)) {
            reject_unused_setting("`script from tick` on a window without `state`")
                .map_err(|error| error_at(&definition, error))?;
        }
        let max_age = settings.get_u64("max_age");
        let max_groups = settings.get_usize("max_groups").unwrap_or(usize::MAX);
        Ok(Self { name: definition.id.clone().into(), max_groups, max_age, definition, initial: start })
    }

    /// The maximum age of these nested windows while they hold back a source. `None` if they close on time anyway.
    pub(super) fn default_max_age(windows: &[Self]) -> Option<u64> {
        let interval = |window: &Self| if let Progress::Time { interval, .. } = window.initial { interval } else { 0 };
        let is_timed =
            interval(windows.first()?) > 0 && windows.iter().all(|window| window.definition.script.is_none());
        if is_timed {
            return None;
        }
        Some(windows.iter().map(|window| interval(window).saturating_mul(2)).fold(DEFAULT_MAX_AGE_NS, u64::max))
    }

    /// Whether a tick alone can close the window.
    pub(super) fn closes_on_tick(&self) -> bool {
        match self.initial {
            Progress::Count { .. } => false,
            Progress::Time { .. } => self.definition.script.is_none(),
            Progress::State(_) => self.definition.tick_script.is_some(),
        }
    }

    pub(super) fn on_event(&self, progress: &mut Progress, event: &mut Event) -> Result<CloseDecision> {
        progress.advance(self.definition.script.as_ref(), event)
    }

    /// Returns whether the tick closes the window. Call this only if [`Self::closes_on_tick`] is true.
    pub(super) fn on_tick(&self, progress: &mut Progress, tick: &mut Event) -> Result<bool> {
        let script = if matches!(progress, Progress::State(_)) { self.definition.tick_script.as_ref() } else { None };
        Ok(progress.advance(script, tick)? != CloseDecision::No)
    }
}

impl Progress {
    /// Updates the progress for an event or tick, and returns whether the window closes.
    fn advance(&mut self, script: Option<&Script<'static>>, event: &mut Event) -> Result<CloseDecision> {
        let ingest_ns = event.ingest_ns;
        let mut number = |default| {
            let Some(script) = script else { return Ok(default) };
            let number = run_script(script, event, &mut Value::null())?.as_u64();
            number.ok_or_else(|| error_at(script, "the window's script must return a non-negative integer"))
        };
        match self {
            Self::Count { size, seen } => {
                *seen = seen.saturating_add(number(1)?);
                let Some(rest) = seen.checked_sub(*size) else { return Ok(CloseDecision::No) };
                *seen = rest;
                Ok(CloseDecision::After)
            }
            Self::Time { interval, end } => {
                let now = number(ingest_ns)?;
                let has_expired = end.take_if(|end| *end <= now).is_some();
                end.get_or_insert(now.saturating_add(*interval));
                Ok(if has_expired { CloseDecision::Before } else { CloseDecision::No })
            }
            Self::State(state) => script.map_or(Ok(CloseDecision::No), |script| {
                let message = "the window's script must return a boolean, or two booleans as [emit, include]";
                parse_decision(&run_script(script, event, state)?).ok_or_else(|| error_at(script, message))
            }),
        }
    }
}

fn run_script(script: &Script<'static>, event: &mut Event, state: &mut Value<'static>) -> Result<Value<'static>> {
    let context = EventContext::new(event.ingest_ns, event.origin.as_deref());
    event.data.rent_mut(|data| {
        let (value, meta) = data.parts_mut();
        Ok(match script.run(&context, AggrType::Emit, value, state, meta)? {
            Return::Emit { value, .. } => value.into_static(),
            Return::EmitEvent { .. } => value.clone_static(),
            Return::Drop => Value::null(),
        })
    })
}

/// Interprets a window script's result, which is `emit` or `[emit, include]`.
fn parse_decision(result: &Value) -> Option<CloseDecision> {
    let (emit, include) = match result.as_array().map(Vec::as_slice) {
        Some([emit, include]) => (emit.as_bool()?, include.as_bool()?),
        _ => (result.as_bool()?, true),
    };
    Some(match (emit, include) {
        (false, _) => CloseDecision::No,
        (true, false) => CloseDecision::Before,
        (true, true) => CloseDecision::After,
    })
}
