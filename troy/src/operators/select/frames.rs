//! The windows of one group.
//!
//! Each group has one frame for each window of `from in[second, minute]`. Events are added to the first frame. When a
//! frame closes, it emits a result and is merged into the next frame, where it counts like one event.

use super::{Statement, event_context};
use crate::event::{Event, EventId, Outcome, Port, RecordId, Trace, Watchers};
use crate::operators::EmittedEvents;
use crate::operators::recovery::{Contents, Recovery};
use crate::operators::window::{CloseDecision, Progress, Span, Window};
use crate::prelude::*;
use crate::troy::CURRENT_WINDOW;
use std::mem::take;
use tremor_script::Result;
use tremor_script::ast::Aggregates;
use tremor_script::interpreter::Env;

/// The state of one `group by` group: its key values, and one frame for each window.
pub(super) struct Group {
    /// The value of `group`: the `group by` values, followed by all of them serialized as JSON.
    pub(super) value: Value<'static>,
    pub(super) frames: Vec<Frame>,
    /// Whether the group's result was delivered before the last checkpoint.
    pub(super) is_repeat: bool,
    /// Whether the group collects late events. No later event closes it.
    is_late: bool,
}

/// The contents of one open window for one group.
pub(super) struct Frame {
    progress: Progress,
    aggregates: Aggregates<'static>,
    /// `None` while the frame is empty.
    contents: Option<Contents>,
    /// The id of the last event in the frame.
    last_event: EventId,
    /// The bounds of a window by time, or else the times of its first and last event.
    span: Span,
    /// The number of events in the frame.
    pub(super) events: u64,
    pub(super) watchers: Watchers,
}

impl Group {
    pub(super) fn new(statement: &Statement, value: Value<'static>, late: Option<Span>) -> Self {
        let frame = |window: &Window| Frame {
            progress: window.initial.clone(),
            aggregates: statement.ast.aggregates.clone(),
            contents: None,
            last_event: EventId::default(),
            span: Span::default(),
            events: 0,
            watchers: Watchers::default(),
        };
        let mut frames = Vec::from_iter(statement.windows.iter().map(frame));
        if let Some(Progress::Time { open, .. }) = frames.first_mut().map(|frame| &mut frame.progress) {
            *open = late;
        }
        Self { value, frames, is_repeat: false, is_late: late.is_some() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.iter().all(|frame| frame.contents.is_none())
    }

    /// The bounds of the first window, if it closes by time.
    pub(super) fn open_span(&self) -> Option<Span> {
        self.frames.first()?.progress.span()
    }

    pub(super) fn contents(&self) -> Option<Contents> {
        let mut contents = None;
        self.frames.iter().rev().filter_map(|frame| frame.contents).for_each(|it| Contents::extend(&mut contents, it));
        contents
    }

    /// When the first frame reaches its window's maximum age. `default` applies while it holds back a source.
    pub(super) fn expiry(&self, windows: &[Window], default: Option<u64>) -> Option<u64> {
        let expiries = windows.iter().zip(&self.frames).filter_map(|(window, frame)| {
            let limit = window.max_age.or(default.filter(|_| self.is_late || frame.watchers.has_max_age()))?;
            Some(frame.contents?.opened_ns.saturating_add(limit))
        });
        expiries.min()
    }
}

/// Applies one event or tick to groups. Its methods return `true` if the group is empty afterwards.
pub(super) struct GroupStep<'a> {
    pub(super) statement: &'a Statement,
    pub(super) recovery: Option<&'a mut Recovery>,
    /// The current number of groups.
    pub(super) cardinality: usize,
    pub(super) event: &'a mut Event,
    /// The time of the event or tick, if the first window closes by time.
    pub(super) time: Option<u64>,
    pub(super) out: &'a mut EmittedEvents,
}

impl GroupStep<'_> {
    pub(super) fn add(&mut self, group: &mut Group, id: RecordId) -> Result<bool> {
        let Some(window) = self.statement.windows.first() else { return self.emit(group, None, None).map(|()| true) };
        let close = window.on_event(&mut group.frames[0].progress, self.event, self.time)?;
        self.feed(group, 0, close, |step, group| step.accumulate(group, id))
    }

    pub(super) fn tick(&mut self, group: &mut Group) -> Result<bool> {
        let window = &self.statement.windows[0];
        Ok(window.on_tick(&mut group.frames[0].progress, self.event)?
            && (self.close(group, 0)? || ((window.is_aligned || group.is_late) && group.is_empty())))
    }

    /// Closes all frames, even incomplete ones. They are empty afterwards, even after an error.
    pub(super) fn flush(&mut self, group: &mut Group) -> Result<bool> {
        let mut result = Ok(());
        for level in 0..group.frames.len() {
            if group.frames[level].contents.is_some() {
                let merged = self.merge_outward(group, level);
                let emitted = self.emit_frame(group, level).and(merged);
                let watchers = group.frames[level].clear();
                result = result.and(emitted.inspect_err(|_| watchers.report(Outcome::Fail)));
            }
        }
        result.map(|()| true)
    }

    /// Fills the frame at `level` with `fill`, and closes it before or after that.
    fn feed(
        &mut self,
        group: &mut Group,
        level: usize,
        close: CloseDecision,
        fill: impl FnOnce(&Self, &mut Group) -> Result<()>,
    ) -> Result<bool> {
        let before = if close == CloseDecision::Before { self.close(group, level) } else { Ok(false) };
        fill(self, group)?;
        before?;
        Ok(close == CloseDecision::After && self.close(group, level)?)
    }

    /// Closes the frame at `level`. It is empty afterwards, even after an error.
    fn close(&mut self, group: &mut Group, level: usize) -> Result<bool> {
        let emitted = if group.frames[level].contents.is_some() { self.emit_frame(group, level) } else { Ok(()) };
        let result = emitted.and(self.feed_outer(group, level));
        let watchers = group.frames[level].clear();
        result.inspect_err(|_| watchers.report(Outcome::Fail))
    }

    /// Passes the closed frame at `level` to the next window.
    fn feed_outer(&mut self, group: &mut Group, level: usize) -> Result<bool> {
        let windows = &self.statement.windows;
        let Some(window) = windows.get(level + 1) else { return Ok(true) };
        let merge = |step: &Self, group: &mut Group| step.merge_outward(group, level);
        let [closed, outer, ..] = &mut group.frames[level..] else { return Ok(true) };
        if !window.contains(&windows[level]) {
            let time = window.time_of(self.event)?;
            let close = window.on_event(&mut outer.progress, self.event, time)?;
            return self.feed(group, level + 1, close, merge);
        }
        if closed.contents.is_some() {
            let close = window.on_event(&mut outer.progress, self.event, Some(closed.span.start))?;
            self.feed(group, level + 1, close, merge)?;
        }
        let now = self.time.unwrap_or_else(|| self.event.time_ns());
        Ok(group.frames[level + 1].progress.expire(now) && self.close(group, level + 1)?)
    }

    /// Adds the current event to the aggregates of the first frame.
    fn accumulate(&self, group: &mut Group, id: RecordId) -> Result<()> {
        let (frame, time_ns) = (&mut group.frames[0], self.event.time_ns());
        let span = frame.progress.span().unwrap_or(Span { start: time_ns, end: time_ns });
        frame.extend(Contents::of(id, time_ns), span, self.event.id, &self.event.watchers);
        frame.events += 1;
        let context = event_context(self.event, self.cardinality);
        let env = self.statement.env(&context, &group.value, &self.statement.windows[0].name);
        for aggregate in &mut frame.aggregates {
            let args = aggregate.args.iter().map(|arg| self.statement.evaluate(arg, &env, self.event.data.parts()));
            let args = args.collect::<Result<Vec<_>>>()?;
            let result = aggregate.invocable.accumulate(&args.iter().collect::<Vec<_>>());
            result.map_err(|error| error.into_err(aggregate, aggregate, None))?;
        }
        Ok(())
    }

    /// Adds the contents of the frame at `level` to the next one.
    fn merge_outward(&self, group: &mut Group, level: usize) -> Result<()> {
        let [closed, outer, ..] = &mut group.frames[level..] else { return Ok(()) };
        let Some(contents) = closed.contents else { return Ok(()) };
        let windows = &self.statement.windows;
        let aligned =
            windows[level + 1].aligned_span(closed.span.start).filter(|_| windows[level + 1].contains(&windows[level]));
        outer.extend(
            contents,
            aligned.or(outer.progress.span()).unwrap_or(closed.span),
            closed.last_event,
            &closed.watchers,
        );
        outer.events += closed.events;
        outer.aggregates.iter_mut().zip(&closed.aggregates).try_for_each(|(own, other)| {
            own.invocable.merge(&other.invocable).map_err(|error| error.into_err(other, other, None))
        })
    }

    fn emit_frame(&mut self, group: &Group, level: usize) -> Result<()> {
        let inner_level = (level + 1 < group.frames.len()).then_some(level as u32);
        let time_ns = self.event.time_ns();
        let closed = self.recovery.as_mut().zip(group.frames[level].contents);
        let trace = closed.map(|(recovery, contents)| recovery.close(contents, inner_level, time_ns, group.is_repeat));
        let Span { start, end } = group.frames[level].span;
        CURRENT_WINDOW.set(Some([start, end]));
        let result = self.emit(group, Some(level), trace);
        CURRENT_WINDOW.set(None);
        result
    }

    /// Evaluates the target expression and `having`, and emits the result if it passes.
    fn emit(&mut self, group: &Group, level: Option<usize>, trace: Option<Trace>) -> Result<()> {
        let Self { statement, event, .. } = self;
        let context = event_context(event, self.cardinality);
        let frame = level.map(|level| &group.frames[level]);
        let aggrs = frame.map_or(&[][..], |frame| &frame.aggregates);
        let window = level.map_or(&NULL, |level| &statement.windows[level].name);
        let env = Env { aggrs, ..statement.env(&context, &group.value, window) };
        let (value, meta) = event.data.parts();
        let result = statement.evaluate(&statement.ast.stmt.target, &env, (value, meta))?;
        if statement.condition_holds(statement.ast.stmt.maybe_having.as_ref(), &env, (&result, meta))? {
            let (id, watchers) = frame.map_or((event.id, &event.watchers), |frame| (frame.last_event, &frame.watchers));
            let mut watchers = watchers.clone();
            watchers.trace = trace.or(watchers.trace);
            let new = Event::new(id, (result.into_static(), meta.clone_static()).into(), event.ingest_ns);
            self.out.push((Port::Out, Box::new(Event { origin: event.origin.clone(), watchers, ..new })));
        }
        Ok(())
    }
}

impl Frame {
    fn extend(&mut self, contents: Contents, span: Span, last_event: EventId, watchers: &Watchers) {
        self.span = if self.contents.is_some() { Span { end: span.end, ..self.span } } else { span };
        Contents::extend(&mut self.contents, contents);
        self.last_event = last_event;
        self.watchers.merge(watchers);
    }

    /// Resets the frame's aggregates and event count, and returns the watchers of its events.
    fn clear(&mut self) -> Watchers {
        for aggregate in &mut self.aggregates {
            aggregate.invocable.init();
        }
        self.contents = None;
        self.events = 0;
        take(&mut self.watchers)
    }
}
