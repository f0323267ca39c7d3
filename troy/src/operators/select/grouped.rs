//! A select with `group by` or windows, which holds state for each group.

use super::Statement;
use super::frames::{Group, GroupStep};
use crate::event::{Event, EventId, Outcome, Port, RecordId, Trace, Watchers};
use crate::operators::recovery::{Admission, Contents, Recoverable, Recovery};
use crate::operators::window::{Span, Window, next_multiple};
use crate::operators::{DrainMode, EmittedEvents, Operator, TICK_INTERVAL_NS};
use crate::prelude::*;
use crate::troy::{error_at, warn};
use indexmap::IndexMap;
use std::collections::HashSet;
use tremor_common::time::nanotime;
use tremor_script::Result;
use tremor_value::utils::sorted_serialize;

/// The resolution of a window's maximum age.
const AGE_CHECK_INTERVAL_NS: u64 = 1_000_000_000;
/// Distinguishes the step of an event that is late.
const LATE_STEP: u32 = u32::MAX;

pub(super) struct GroupedSelect {
    statement: Statement,
    groups: IndexMap<GroupKey, Group>,
    /// No frame exceeds its maximum age in this span of time.
    age_checked: Span,
    /// Only in a vnode.
    recovery: Option<Recovery>,
    /// The open groups of the checkpoint that a replay has begun. An update can make them close early, and their
    /// further events are then still due.
    resumed: HashSet<GroupKey>,
    /// The time of the last tick.
    now_ns: u64,
    /// Whether an event has come after the tick that closed its window, so that groups may be in different windows.
    has_straggler: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct GroupKey {
    /// The `group by` values as JSON.
    values: String,
    /// An event that is older than its group's open window gets a group of its own, with the event's window.
    late: Option<Span>,
}

impl GroupedSelect {
    pub(super) fn new(statement: Statement) -> Self {
        let (groups, resumed) = Default::default();
        Self {
            statement,
            groups,
            resumed,
            age_checked: Span::default(),
            recovery: None,
            now_ns: 0,
            has_straggler: false,
        }
    }

    /// Adds an event to one of its groups, and emits the results of the windows that close.
    fn add(&mut self, mut value: Value<'static>, event: &mut Event, out: &mut EmittedEvents) -> Result<()> {
        let mut key = GroupKey { values: String::from_utf8(sorted_serialize(&value)?)?, late: None };
        let time = self.statement.windows.first().map(|window| window.time_of(event)).transpose()?.flatten();
        let trace = event.watchers.trace;
        let mut id = self.recovery.as_mut().zip(trace).map(|(recovery, trace)| recovery.next_step(&trace));
        let mut index = self.groups.get_index_of(&key);
        if let Some(time) = time {
            self.route_late(&mut key, index, time, id);
        }
        if key.late.is_some() {
            (id, index) = (id.map(|id| id.derive(LATE_STEP)), self.groups.get_index_of(&key));
        }
        let (statement, cardinality) = (&self.statement, self.groups.len());
        let admission = match (&mut self.recovery, trace.zip(id)) {
            (Some(recovery), Some((trace, id))) => {
                self.has_straggler |= trace.time_ns < self.now_ns;
                let is_resumed = || recovery.is_replaying() && self.resumed.contains(&key);
                let group = index.map(|index| self.groups[index].is_repeat).or_else(|| is_resumed().then_some(false));
                let admission = recovery.admit(&trace, id, group);
                if recovery.is_replaying() && admission == (Admission::Begin { is_repeat: false }) {
                    self.resumed.insert(key.clone());
                }
                admission
            }
            _ => Admission::Join,
        };
        let index = match index {
            _ if admission == Admission::Skip => return Ok(()),
            Some(index) => index,
            None => {
                value.try_push(key.values.clone());
                let group = Group::new(statement, value, key.late);
                self.groups.insert_full(key, group).0
            }
        };
        let (key, group) = self.groups.get_index_mut(index).expect("the index was just looked up");
        let recovery = self.recovery.as_mut();
        let mut step = GroupStep { statement, recovery, cardinality, event, time, out };
        if let Admission::Begin { is_repeat } = admission {
            if !group.is_empty() {
                step.flush(group)?;
                *group = Group::new(statement, group.value.clone(), key.late);
            }
            group.is_repeat = is_repeat;
        }
        let is_empty = step.add(group, id.unwrap_or_default());
        if matches!(is_empty, Ok(true)) {
            self.groups.swap_remove_index(index);
        } else if let Some(window) = statement.windows.iter().find(|window| index >= window.max_groups) {
            let key = self.groups.pop().map(|(key, _)| key.values).unwrap_or_default();
            let message = format!("max_groups is {}, so the new group {key} is dropped", window.max_groups);
            return Err(error_at(&statement.ast, message));
        }
        is_empty.map(drop)
    }

    /// Sets `key.late` if an event at `time` does not belong into the open window of the group at `index`.
    fn route_late(&self, key: &mut GroupKey, index: Option<usize>, time: u64, id: Option<RecordId>) {
        let open = index.and_then(|index| self.groups[index].open_span());
        key.late = open.and_then(|open| open.earlier(time));
        // A replay lacks the groups that have closed, which may have made the event late.
        if let Some((recovery, id)) = self.recovery.as_ref().zip(id)
            && recovery.is_replaying()
            && key.late.is_none()
            && !recovery.is_begin(id)
        {
            key.late = self.statement.windows[0].aligned_span(time);
            if !(recovery.is_begin(id.derive(LATE_STEP)) || (open.is_none() && self.groups.contains_key(key))) {
                key.late = None;
            }
        }
    }

    /// Runs `work` on each group without an event, and removes the groups for which it returns `true`.
    fn sweep(
        &mut self,
        now: u64,
        out: &mut EmittedEvents,
        mut work: impl FnMut(&mut GroupStep, &mut Group) -> Result<bool>,
    ) -> Result<()> {
        let event = &mut Event::new(EventId::default(), Value::null().into(), now);
        // A later window must count a result in the time that the result covers.
        event.watchers.trace =
            self.recovery.is_some().then(|| Trace { time_ns: now.saturating_sub(1), ..Trace::default() });
        let (statement, recovery, cardinality) = (&self.statement, self.recovery.as_mut(), self.groups.len());
        let mut step = GroupStep { statement, recovery, cardinality, event, time: Some(now), out };
        let mut result = Ok(());
        self.groups.retain(|_, group| match work(&mut step, group) {
            Ok(is_empty) => !is_empty,
            // An error in one group must not block the others.
            Err(error) => {
                result = Err(error);
                true
            }
        });
        result
    }

    fn flush_expired(&mut self, now: u64, out: &mut EmittedEvents) -> Result<()> {
        let windows = &self.statement.windows;
        let default = Window::default_max_age(windows);
        let shortest = windows.iter().filter_map(|window| window.max_age.or(default)).min();
        // Outside a vnode, an event can be older than the clock.
        let mut next = if self.recovery.is_some() { now.saturating_add(shortest.unwrap_or(u64::MAX)) } else { now };
        let result = self.sweep(now, out, |step, group| match group.expiry(&step.statement.windows, default) {
            Some(expiry) if expiry <= now => step.flush(group),
            expiry => {
                next = next.min(expiry.unwrap_or(next));
                Ok(false)
            }
        });
        self.age_checked =
            Span { start: now, end: next_multiple(now.max(next.saturating_sub(1)), AGE_CHECK_INTERVAL_NS) };
        result
    }
}

impl Operator for GroupedSelect {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let groups = self.statement.group_values(&event, self.groups.len());
        let result = groups
            .and_then(|groups| groups.into_iter().try_for_each(|values| self.add(values.into(), &mut event, out)));
        result.inspect_err(|_| out.push((Port::Err, event)))
    }

    fn on_tick(&mut self, now: u64, out: &mut EmittedEvents) -> Result<()> {
        let mut result = Ok(());
        if self.statement.closes_on_tick() {
            // A replay rebuilds windows that close together by their time alone, so it must find all their records for
            // as long as one of their results is needed.
            let (mut all, first_result) = (Watchers::default(), out.len());
            if self.recovery.is_some() && self.closes_together() {
                self.groups.values().flat_map(|group| &group.frames).for_each(|frame| all.hold_back(&frame.watchers));
            }
            result = self.sweep(now, out, |step, group| step.tick(group));
            out[first_result..].iter_mut().for_each(|(_, event)| event.watchers.hold_back(&all));
        }
        if !(self.age_checked.start..self.age_checked.end).contains(&now) {
            result = self.flush_expired(now, out).and(result);
        }
        self.now_ns = now;
        self.has_straggler &= !self.groups.is_empty();
        result
    }

    fn on_drain(&mut self, mode: DrainMode, out: &mut EmittedEvents) -> Result<()> {
        let now = if self.recovery.is_some() { self.now_ns } else { nanotime() };
        match mode {
            DrainMode::Flush => return self.sweep(now, out, |step, group| step.flush(group)),
            DrainMode::Repeats => {
                self.resumed = HashSet::new();
                return self.sweep(now, out, |step, group| Ok(group.is_repeat && step.flush(group)?));
            }
            DrainMode::Replay => return Ok(()),
            DrainMode::Discard => {}
        }
        let mut events = 0;
        for frame in self.groups.drain(..).flat_map(|(_, group)| group.frames) {
            frame.watchers.without_operators().report(Outcome::Unfinished);
            events += frame.events;
        }
        if events > 0 {
            warn(
                &self.statement.ast,
                &format!("the flow is exiting with {events} events in open windows, which are discarded"),
            );
        }
        Ok(())
    }

    fn needs_tick(&self) -> bool {
        self.statement.closes_on_tick() && self.groups.values().any(|group| !group.is_empty())
    }

    fn is_stateless(&self) -> bool {
        self.statement.windows.is_empty()
    }

    fn as_recoverable(&mut self) -> Option<&mut dyn Recoverable> {
        if self.is_stateless() { None } else { Some(self) }
    }
}

impl Recoverable for GroupedSelect {
    fn name(&self) -> String {
        let select = &self.statement.ast.stmt;
        format!("{}{} into {}", select.from.0, self.kind(), select.into.0)
    }

    fn kind(&self) -> String {
        let windows = Vec::from_iter(self.statement.ast.stmt.windows.iter().map(|window| window.id.to_string()));
        format!("[{}]", windows.join(", "))
    }

    fn attach(&mut self, recovery: Recovery) {
        self.recovery = Some(recovery);
        self.statement.windows.iter_mut().for_each(|window| window.is_aligned = true);
    }

    fn recovery(&mut self) -> &mut Recovery {
        self.recovery.get_or_insert_default()
    }

    fn deadline(&self, now: u64) -> u64 {
        let first = &self.statement.windows[0];
        let closing = first.closes_on_tick().then(|| next_multiple(now, first.interval().unwrap_or(TICK_INTERVAL_NS)));
        closing.unwrap_or(u64::MAX).min(self.age_checked.end)
    }

    fn is_open(&self) -> bool {
        !self.groups.is_empty()
    }

    fn open_groups(&self) -> Vec<Contents> {
        self.groups.values().filter_map(Group::contents).collect()
    }

    fn closes_together(&self) -> bool {
        let is_timed =
            |window: &Window| window.interval().is_some() && window.closes_on_tick() && window.max_age.is_none();
        !self.has_straggler && self.statement.windows.iter().all(is_timed)
    }
}
