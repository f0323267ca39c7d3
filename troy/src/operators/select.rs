//! `select`: evaluates `where`, `group by`, windows, the target expression and `having`.
//!
//! Each group has one frame for each window of `from in[second, minute]`. Events are added to the first frame. When a
//! frame closes, it emits a result and is merged into the next frame, where it counts like one event.

use super::window::{CloseDecision, Progress, Window};
use super::{DrainMode, EmittedEvents, Operator};
use crate::event::{Event, EventId, Outcome, Port, Watchers};
use crate::prelude::*;
use crate::troy::{ExtractorLimiter, error_at, warn};
use indexmap::IndexMap;
use std::mem::take;
use tremor_common::time::nanotime;
use tremor_script::ast::optimizer::Optimizer;
use tremor_script::ast::walkers::QueryWalker;
use tremor_script::ast::{Aggregates, Helper, ImutExpr, RunConsts, SelectStmt, WindowDefinition};
use tremor_script::errors::query_guard_not_bool_err;
use tremor_script::interpreter::{Env, LocalStack};
use tremor_script::{Result, SelectType};
use tremor_value::utils::sorted_serialize;

const EXEC_OPTIONS: ExecOpts = ExecOpts { result_needed: true, aggr: AggrType::Emit };
/// How often the age of all groups is checked.
const AGE_CHECK_INTERVAL_NS: u64 = 1_000_000_000;

/// Builds the operator for a select. Returns `None` if the select passes all events through unchanged.
pub(crate) fn build_select(
    ast: &SelectStmt<'static>,
    helper: &Helper<'static, '_>,
) -> Result<Option<Box<dyn Operator>>> {
    if matches!(ast.complexity(), SelectType::Passthrough) {
        return Ok(None);
    }
    if let Some(aggregate) = ast.aggregates.first()
        && ast.stmt.windows.is_empty()
    {
        return Err(error_at(aggregate, "an aggregate function needs a window; write `from STREAM[WINDOW]`"));
    }
    let mut windows = Vec::new();
    for name in &ast.stmt.windows {
        let unknown = || error_at(&name.id, format!("there is no window `{}`", name.id));
        let mut definition: WindowDefinition = helper.get(&name.id)?.ok_or_else(unknown)?;
        Optimizer::new(helper).walk_window_defn(&mut definition)?;
        ExtractorLimiter::new().walk_window_defn(&mut definition)?;
        windows.push(Window::new(definition)?);
    }
    let mut statement = Statement { ast: ast.clone(), windows };
    ExtractorLimiter::new().walk_select_stmt(&mut statement.ast)?;
    Ok(Some(if statement.windows.is_empty() && ast.stmt.maybe_group_by.is_none() {
        Box::new(PlainSelect { statement, group: literal!([null, "[null]"]) })
    } else {
        Box::new(GroupedSelect { statement, groups: IndexMap::new(), age_checked_ns: 0 })
    }))
}

/// A select without groups or windows, which modifies the event in place.
struct PlainSelect {
    statement: Statement,
    group: Value<'static>,
}

impl Operator for PlainSelect {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let Self { statement, group } = self;
        let select = &statement.ast.stmt;
        let context = EventContext::new(event.ingest_ns, event.origin.as_deref());
        let passes = event.data.rent_mut(|data| {
            let env = statement.env(&context, group, &NULL);
            let (value, meta) = data.parts_mut();
            if !statement.condition_holds(select.maybe_where.as_ref(), &env, (value, meta))? {
                return Ok(false);
            }
            if matches!(statement.ast.complexity(), SelectType::Normal) {
                *value = statement.evaluate(&select.target, &env, (value, meta))?;
            }
            statement.condition_holds(select.maybe_having.as_ref(), &env, (value, meta))
        });
        match passes {
            Ok(true) => out.push((Port::Out, event)),
            Ok(false) => {}
            Err(_) => out.push((Port::Err, event)),
        }
        passes.map(drop)
    }
}

/// A select with `group by` or windows, which holds state for each group.
struct GroupedSelect {
    statement: Statement,
    groups: IndexMap<String, Group>,
    /// When the groups were last checked for frames that exceed their maximum age.
    age_checked_ns: u64,
}

/// The state of one `group by` group: its key values, and one frame for each window.
struct Group {
    /// The value of `group`: the `group by` values, followed by all of them serialized as JSON.
    value: Value<'static>,
    frames: Vec<Frame>,
}

/// The contents of one open window for one group.
struct Frame {
    progress: Progress,
    aggregates: Aggregates<'static>,
    /// The id of the last event in the frame, or `None` while it is empty.
    last_event: Option<EventId>,
    /// The ingest time of the frame's first event.
    opened_ns: u64,
    /// The number of events in the frame.
    events: u64,
    watchers: Watchers,
}

impl GroupedSelect {
    /// Adds an event to each of its groups, and emits the results of the windows that close.
    fn add(&mut self, event: &mut Event, out: &mut EmittedEvents) -> Result<()> {
        let statement = &self.statement;
        for values in statement.group_values(event, self.groups.len())? {
            let mut value = Value::from(values);
            let key = String::from_utf8(sorted_serialize(&value)?)?;
            let cardinality = self.groups.len();
            let entry = self.groups.entry(key);
            let index = entry.index();
            let group = entry.or_insert_with_key(|key| {
                value.try_push(key.clone());
                Group { value, frames: statement.new_frames() }
            });
            let mut step = GroupStep { statement, group: &group.value, cardinality, event, out };
            let is_empty = if group.frames.is_empty() {
                step.emit(&NULL, None).map(|()| true)
            } else {
                step.feed(&statement.windows, &mut group.frames, None)
            };
            if matches!(is_empty, Ok(true)) {
                self.groups.swap_remove_index(index);
            } else if let Some(window) = statement.windows.iter().find(|window| index >= window.max_groups) {
                let key = self.groups.pop().map(|(key, _)| key).unwrap_or_default();
                let message = format!("max_groups is {}, so the new group {key} is dropped", window.max_groups);
                return Err(error_at(&statement.ast, message));
            }
            is_empty?;
        }
        Ok(())
    }

    /// Runs `work` on each group without an event, and removes the groups for which it returns `true`.
    fn sweep(
        &mut self,
        now: u64,
        out: &mut EmittedEvents,
        work: impl Fn(&mut GroupStep, &mut [Frame]) -> Result<bool>,
    ) -> Result<()> {
        let mut tick = Event::new(EventId::default(), Value::null().into(), now);
        let statement = &self.statement;
        let cardinality = self.groups.len();
        let mut result = Ok(());
        self.groups.retain(|_, group| {
            let mut step = GroupStep { statement, group: &group.value, cardinality, event: &mut tick, out };
            match work(&mut step, &mut group.frames) {
                Ok(is_empty) => !is_empty,
                // An error in one group must not block the others.
                Err(error) => {
                    result = Err(error);
                    true
                }
            }
        });
        result
    }
}

impl Operator for GroupedSelect {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        self.add(&mut event, out).inspect_err(|_| out.push((Port::Err, event)))
    }

    fn on_tick(&mut self, now: u64, out: &mut EmittedEvents) -> Result<()> {
        let mut result = Ok(());
        if self.statement.closes_on_tick() {
            result = self.sweep(now, out, |step, frames| step.tick(frames));
        }
        if now.abs_diff(self.age_checked_ns) >= AGE_CHECK_INTERVAL_NS {
            self.age_checked_ns = now;
            let default = Window::default_max_age(&self.statement.windows);
            self.sweep(now, out, |step, frames| Ok(step.is_expired(frames, default) && step.flush(frames)?))?;
        }
        result
    }

    fn on_drain(&mut self, mode: DrainMode, out: &mut EmittedEvents) -> Result<()> {
        if mode == DrainMode::Flush {
            return self.sweep(nanotime(), out, |step, frames| step.flush(frames));
        }
        let mut events = 0;
        for frame in self.groups.drain(..).flat_map(|(_, group)| group.frames) {
            frame.watchers.without_operators().report(Outcome::Unfinished);
            events += frame.events;
        }
        if mode == DrainMode::Discard && events > 0 {
            warn(
                &self.statement.ast,
                &format!("the flow is exiting with {events} events in open windows, which are discarded"),
            );
        }
        Ok(())
    }

    fn needs_tick(&self) -> bool {
        let mut frames = self.groups.values().flat_map(|group| &group.frames);
        self.statement.closes_on_tick() && frames.any(|frame| frame.last_event.is_some())
    }
}

/// Applies one event or tick to one group. Its methods return `true` if the group is empty afterwards.
struct GroupStep<'a> {
    statement: &'a Statement,
    group: &'a Value<'static>,
    /// The current number of groups.
    cardinality: usize,
    event: &'a mut Event,
    out: &'a mut EmittedEvents,
}

impl GroupStep<'_> {
    fn tick(&mut self, frames: &mut [Frame]) -> Result<bool> {
        let windows = &self.statement.windows;
        Ok(windows[0].on_tick(&mut frames[0].progress, self.event)? && self.close(windows, frames)?)
    }

    /// Whether a non-empty frame has reached its window's maximum age. `default` applies while it holds back a source.
    fn is_expired(&self, frames: &[Frame], default: Option<u64>) -> bool {
        self.statement.windows.iter().zip(frames).any(|(window, frame)| {
            let default_limit = if frame.watchers.has_max_age() { default } else { None };
            let limit = window.max_age.or(default_limit);
            frame.last_event.is_some()
                && limit.is_some_and(|limit| self.event.ingest_ns.saturating_sub(frame.opened_ns) >= limit)
        })
    }

    /// Closes all frames, even incomplete ones. They are empty afterwards, even after an error.
    fn flush(&mut self, frames: &mut [Frame]) -> Result<bool> {
        let mut result = Ok(());
        for (index, window) in self.statement.windows.iter().enumerate() {
            if let [frame, outer @ ..] = &mut frames[index..]
                && frame.last_event.is_some()
            {
                let merged = outer.first_mut().map_or(Ok(()), |outer| outer.merge(frame));
                let emitted = self.emit(&window.name, Some(frame)).and(merged);
                let watchers = frame.clear();
                result = result.and(emitted.inspect_err(|_| watchers.report(Outcome::Fail)));
            }
        }
        result.map(|()| true)
    }

    /// Adds the preceding window's `closed` frame, or else the current event, to the first of `frames`.
    fn feed(&mut self, windows: &[Window], frames: &mut [Frame], closed: Option<&Frame>) -> Result<bool> {
        let Some(window) = windows.first() else { return Ok(true) };
        let close = window.on_event(&mut frames[0].progress, self.event)?;
        let before = if close == CloseDecision::Before { self.close(windows, frames) } else { Ok(false) };
        match closed {
            Some(closed) => frames[0].merge(closed)?,
            None => self.accumulate(window, &mut frames[0])?,
        }
        before?;
        Ok(close == CloseDecision::After && self.close(windows, frames)?)
    }

    /// Closes the first of `frames`. It is empty afterwards, even after an error.
    fn close(&mut self, windows: &[Window], frames: &mut [Frame]) -> Result<bool> {
        let Some((frame, outer)) = frames.split_first_mut() else { return Ok(true) };
        let emitted = if frame.last_event.is_some() { self.emit(&windows[0].name, Some(frame)) } else { Ok(()) };
        let result = emitted.and(self.feed(&windows[1..], outer, Some(frame)));
        let watchers = frame.clear();
        result.inspect_err(|_| watchers.report(Outcome::Fail))
    }

    /// Adds the current event to the aggregates of `frame`, the contents of one open window.
    fn accumulate(&self, window: &Window, frame: &mut Frame) -> Result<()> {
        if frame.last_event.replace(self.event.id).is_none() {
            frame.opened_ns = self.event.ingest_ns;
        }
        frame.events += 1;
        frame.watchers.merge(&self.event.watchers);
        let context = event_context(self.event, self.cardinality);
        let env = self.statement.env(&context, self.group, &window.name);
        for aggregate in &mut frame.aggregates {
            let args = aggregate.args.iter().map(|arg| self.statement.evaluate(arg, &env, self.event.data.parts()));
            let args = args.collect::<Result<Vec<_>>>()?;
            let result = aggregate.invocable.accumulate(&args.iter().collect::<Vec<_>>());
            result.map_err(|error| error.into_err(aggregate, aggregate, None))?;
        }
        Ok(())
    }

    /// Evaluates the target expression and `having`, and emits the result if it passes.
    fn emit(&mut self, window: &Value<'static>, frame: Option<&Frame>) -> Result<()> {
        let Self { statement, event, .. } = self;
        let context = event_context(event, self.cardinality);
        let aggrs = frame.map_or(&[][..], |frame| &frame.aggregates);
        let env = Env { aggrs, ..statement.env(&context, self.group, window) };
        let (value, meta) = event.data.parts();
        let result = statement.evaluate(&statement.ast.stmt.target, &env, (value, meta))?;
        if statement.condition_holds(statement.ast.stmt.maybe_having.as_ref(), &env, (&result, meta))? {
            let id = frame.and_then(|frame| frame.last_event).unwrap_or(event.id);
            let watchers = frame.map_or(&event.watchers, |frame| &frame.watchers).clone();
            let new = Event::new(id, (result.into_static(), meta.clone_static()).into(), event.ingest_ns);
            self.out.push((Port::Out, Box::new(Event { origin: event.origin.clone(), watchers, ..new })));
        }
        Ok(())
    }
}

impl Frame {
    /// Resets the frame's aggregates and event count, and returns the watchers of its events.
    fn clear(&mut self) -> Watchers {
        for aggregate in &mut self.aggregates {
            aggregate.invocable.init();
        }
        self.last_event = None;
        self.events = 0;
        take(&mut self.watchers)
    }

    /// Adds the aggregates, event count and watchers of a closed window to this one.
    fn merge(&mut self, closed: &Self) -> Result<()> {
        if closed.last_event.is_none() {
            return Ok(());
        }
        if self.last_event.is_none() {
            self.opened_ns = closed.opened_ns;
        }
        self.events += closed.events;
        self.last_event = closed.last_event;
        self.watchers.merge(&closed.watchers);
        self.aggregates.iter_mut().zip(&closed.aggregates).try_for_each(|(own, other)| {
            own.invocable.merge(&other.invocable).map_err(|error| error.into_err(other, other, None))
        })
    }
}

/// The immutable part of a select.
struct Statement {
    ast: SelectStmt<'static>,
    windows: Vec<Window>,
}

/// An event's value and metadata.
type EventParts<'a, 'event> = (&'a Value<'event>, &'a Value<'event>);

impl Statement {
    /// Whether a timer tick, without an event, can close one of the select's windows.
    fn closes_on_tick(&self) -> bool {
        self.windows.first().is_some_and(Window::closes_on_tick)
    }

    fn new_frames(&self) -> Vec<Frame> {
        let frame = |window: &Window| Frame {
            progress: window.initial.clone(),
            aggregates: self.ast.aggregates.clone(),
            last_event: None,
            opened_ns: 0,
            events: 0,
            watchers: Watchers::default(),
        };
        self.windows.iter().map(frame).collect()
    }

    /// Returns the event's groups: none if `where` rejects it, and possibly several with `each`.
    fn group_values(&self, event: &Event, cardinality: usize) -> Result<Vec<Vec<Value<'static>>>> {
        let context = event_context(event, cardinality);
        let (value, meta) = event.data.parts();
        if !self.condition_holds(
            self.ast.stmt.maybe_where.as_ref(),
            &self.env(&context, &NULL, &NULL),
            (value, meta),
        )? {
            return Ok(Vec::new());
        }
        match &self.ast.stmt.maybe_group_by {
            Some(group_by) => group_by.generate_groups(&context, value, meta),
            None => Ok(vec![vec![Value::null()]]),
        }
    }

    /// Builds the interpreter environment for the select's expressions, with these values for `group` and `window`.
    fn env<'a>(
        &'a self,
        context: &'a EventContext,
        group: &'a Value<'static>,
        window: &'a Value<'static>,
    ) -> Env<'a, 'static> {
        let consts = RunConsts { group, window, ..self.ast.consts.run() };
        Env { context, consts, aggrs: &[], recursion_limit: tremor_script::recursion_limit() }
    }

    fn evaluate<'e>(
        &self,
        expression: &ImutExpr<'static>,
        env: &Env<'_, 'e>,
        data: EventParts<'_, 'e>,
    ) -> Result<Value<'e>> {
        let locals = LocalStack::with_size(self.ast.locals);
        Ok(expression.run(EXEC_OPTIONS, env, data.0, &NULL, data.1, &locals)?.into_owned())
    }

    fn condition_holds<'e>(
        &self,
        condition: Option<&ImutExpr<'static>>,
        env: &Env<'_, 'e>,
        data: EventParts<'_, 'e>,
    ) -> Result<bool> {
        let Some(condition) = condition else { return Ok(true) };
        let result = self.evaluate(condition, env, data)?;
        result.as_bool().ok_or_else(|| query_guard_not_bool_err(&self.ast, condition, &result))
    }
}

fn event_context(event: &Event, cardinality: usize) -> EventContext<'_> {
    let mut context = EventContext::new(event.ingest_ns, event.origin.as_deref());
    context.cardinality = cardinality;
    context
}
