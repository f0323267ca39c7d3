//! Decides when a tumbling window closes: by count, by time, or by the result of its script.

use super::DEFAULT_MAX_AGE_NS;
use crate::event::Event;
use crate::log::reject_unused_setting;
use crate::prelude::*;
use crate::troy::error_at;
use tremor_script::Result;
use tremor_script::ast::{Script, WindowDefinition, WindowKind};

/// The shortest time for which a vnode keeps a window open that closes by the times in its events.
const MIN_EVENT_TIME_AGE_NS: u64 = 10_000_000_000;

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
    /// Whether a window by time starts at a multiple of its interval, instead of at its first event.
    pub(super) is_aligned: bool,
}

/// A span of time in nanoseconds since the Unix epoch, without its end.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Span {
    pub(super) start: u64,
    pub(super) end: u64,
}

impl Span {
    /// If `time` lies before this span: the one that contains it, among the spans of this length that lead up to here.
    pub(super) fn earlier(self, time: u64) -> Option<Self> {
        let length = self.end - self.start;
        let end = self.start - self.start.checked_sub(time.checked_add(1)?)?.checked_div(length)? * length;
        Some(Self { start: end.saturating_sub(length), end })
    }
}

/// The first multiple of `step` after `time`.
pub(super) fn next_multiple(time: u64, step: u64) -> u64 {
    (time - time % step.max(1)).saturating_add(step.max(1))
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
        /// `None` until the window has started.
        open: Option<Span>,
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
            (None, Some(interval), None) => Progress::Time { interval, open: None },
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
        Ok(Self {
            name: definition.id.clone().into(),
            max_groups,
            max_age,
            definition,
            initial: start,
            is_aligned: false,
        })
    }

    /// The maximum age of these nested windows while they hold back a source. `None` if they close on time anyway.
    pub(super) fn default_max_age(windows: &[Self]) -> Option<u64> {
        let (first, intervals) = (windows.first()?, windows.iter().filter_map(Self::interval));
        let is_timed = first.interval() > Some(0);
        if is_timed && windows.iter().all(|window| window.definition.script.is_none()) {
            return None;
        }
        let has_event_time = first.is_aligned && intervals.clone().count() == windows.len();
        let least = if has_event_time { MIN_EVENT_TIME_AGE_NS } else { DEFAULT_MAX_AGE_NS };
        Some(intervals.map(|interval| interval.saturating_mul(2)).fold(least, u64::max))
    }

    pub(super) fn interval(&self) -> Option<u64> {
        if let Progress::Time { interval, .. } = self.initial { Some(interval) } else { None }
    }

    /// The bounds of an aligned window by time that contains `time`.
    pub(super) fn aligned_span(&self, time: u64) -> Option<Span> {
        let interval = self.interval().filter(|_| self.is_aligned)?.max(1);
        Some(Span { start: time - time % interval, end: next_multiple(time, interval) })
    }

    /// Whether this window takes each frame of `inner` by that frame's start, instead of by the time of its closing.
    pub(super) fn contains(&self, inner: &Self) -> bool {
        self.is_aligned && self.interval().is_some() && inner.interval().is_some()
    }

    /// Whether a tick alone can close the window.
    pub(super) fn closes_on_tick(&self) -> bool {
        match self.initial {
            Progress::Count { .. } => false,
            Progress::Time { .. } => self.definition.script.is_none(),
            Progress::State(_) => self.definition.tick_script.is_some(),
        }
    }

    /// The time at which a window by time counts the event. `None` for other windows.
    pub(super) fn time_of(&self, event: &mut Event) -> Result<Option<u64>> {
        self.interval().map(|_| self.number(event, event.time_ns())).transpose()
    }

    /// Updates the progress for an event, whose `time` is that of [`Self::time_of`].
    pub(super) fn on_event(
        &self,
        progress: &mut Progress,
        event: &mut Event,
        time: Option<u64>,
    ) -> Result<CloseDecision> {
        match progress {
            Progress::Count { size, seen } => {
                *seen = seen.saturating_add(self.number(event, 1)?);
                let Some(rest) = seen.checked_sub(*size) else { return Ok(CloseDecision::No) };
                *seen = rest;
                Ok(CloseDecision::After)
            }
            Progress::Time { interval, open } => {
                let now = time.unwrap_or(event.ingest_ns);
                let has_expired = open.take_if(|open| open.end <= now).is_some();
                let from_now = Span { start: now, end: now.saturating_add(*interval) };
                open.get_or_insert_with(|| self.aligned_span(now).unwrap_or(from_now));
                Ok(if has_expired { CloseDecision::Before } else { CloseDecision::No })
            }
            Progress::State(state) => decide(self.definition.script.as_ref(), event, state),
        }
    }

    /// Returns whether the tick closes the window. Call this only if [`Self::closes_on_tick`] is true.
    pub(super) fn on_tick(&self, progress: &mut Progress, tick: &mut Event) -> Result<bool> {
        let decision = match progress {
            Progress::State(state) => decide(self.definition.tick_script.as_ref(), tick, state),
            _ => self.on_event(progress, tick, None),
        };
        Ok(decision? != CloseDecision::No)
    }

    /// The result of the window's script, or `default` if it has none.
    fn number(&self, event: &mut Event, default: u64) -> Result<u64> {
        let Some(script) = &self.definition.script else { return Ok(default) };
        let number = run_script(script, event, &mut Value::null())?.as_u64();
        number.ok_or_else(|| error_at(script, "the window's script must return a non-negative integer"))
    }
}

impl Progress {
    /// The bounds of a window by time that has started.
    pub(super) fn span(&self) -> Option<Span> {
        if let Self::Time { open, .. } = self { *open } else { None }
    }

    /// Ends a window by time if `now` lies after it, and returns whether it has.
    pub(super) fn expire(&mut self, now: u64) -> bool {
        let Self::Time { open, .. } = self else { return false };
        open.take_if(|open| open.end <= now).is_some()
    }
}

fn decide(script: Option<&Script<'static>>, event: &mut Event, state: &mut Value<'static>) -> Result<CloseDecision> {
    script.map_or(Ok(CloseDecision::No), |script| {
        let message = "the window's script must return a boolean, or two booleans as [emit, include]";
        parse_decision(&run_script(script, event, state)?).ok_or_else(|| error_at(script, message))
    })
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
