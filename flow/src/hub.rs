//! Carries events between the connectors and pipelines of this process, all on one thread.
//!
//! ```text
//!   source ── Outlet ──▶ pipeline ──▶ pipeline ──▶ Queue ──▶ sink
//!      ▲                                             │
//!      └─────────── waits while this is full ────────┘
//! ```
//!
//! A source runs its event through the pipelines itself. So events wait only in the queues of sinks.

mod context;
mod metrics;
mod outlet;
mod queue;

pub(crate) use context::Context;
pub(crate) use outlet::{Outlet, READ_SIZE};
pub(crate) use queue::{Delivery, Queue};

use crate::event::{Event, Port, Pressure};
use crate::pipeline::{Pipeline, Results, fan_out, report_unhandled};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::sync::{Notify, watch};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Sources wait. A flow also begins like this, until all its connectors are ready.
    #[default]
    Paused,
    Running,
    /// Sources end. What they have read is still delivered.
    Draining,
    /// Sinks end.
    Closing,
}

#[derive(Default)]
pub(crate) struct Hub {
    pub(crate) pipelines: Vec<WiredPipeline>,
    pub(crate) connectors: Vec<WiredConnector>,
    phase: watch::Sender<Phase>,
    activity: Rc<Activity>,
    ready: Cell<usize>,
}

pub(crate) struct WiredPipeline {
    pub(crate) pipeline: RefCell<Pipeline>,
    /// For each output, where its events go. These links make no cycle of pipelines.
    pub(crate) links: Vec<Vec<Link>>,
    pub(crate) metrics_interval_s: Option<u64>,
    /// Empty; kept for its memory.
    pub(crate) results: Cell<Results>,
}

#[derive(Default)]
pub(crate) struct WiredConnector {
    pub(crate) flow: String,
    pub(crate) alias: String,
    /// Its events are replies to the events that it gets.
    pub(crate) replies: bool,
    pub(crate) queues: Vec<Queue>,
    pub(crate) out: Output,
    pub(crate) err: Output,
    pub(crate) metrics_interval_s: Option<u64>,
    pub(crate) is_down: Cell<bool>,
    pub(crate) received: Cell<u64>,
    pub(crate) streams: Cell<u64>,
}

#[derive(Default)]
pub(crate) struct Output {
    pub(crate) links: Vec<Link>,
    events: Cell<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    Pipeline { index: usize, input: usize },
    Sink { index: usize, queue: usize },
}

#[derive(Default)]
struct Activity {
    /// How many [`Busy`] there are.
    busy: Cell<usize>,
    /// Wakes all that wait in [`Hub::until`].
    changed: Notify,
}

/// Keeps the flow from ending: a source that may still bring events, or an event that is not delivered yet.
pub(crate) struct Busy(Rc<Activity>);

impl Busy {
    fn new(activity: &Rc<Activity>) -> Self {
        activity.busy.update(|busy| busy + 1);
        Self(activity.clone())
    }
}

impl Clone for Busy {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.busy.update(|busy| busy - 1);
        if self.0.busy.get() == 0 {
            self.0.changed.notify_waiters();
        }
    }
}

impl WiredConnector {
    pub(crate) fn name(&self) -> String {
        format!("{}::{}", self.flow, self.alias)
    }
}

impl Hub {
    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// A flow that has begun to stop never goes back.
    pub(crate) fn enter(&self, phase: Phase) {
        if self.phase() < phase.max(Phase::Draining) {
            self.phase.send_replace(phase);
            self.activity.changed.notify_waiters();
        }
        if phase == Phase::Closing {
            self.connectors.iter().flat_map(|connector| &connector.queues).for_each(Queue::close);
        }
    }

    /// Waits for a condition on phase, queues or connectors.
    pub(crate) async fn until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.activity.changed.notified().await;
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready.get() == self.connectors.len()
    }

    /// Whether all sources have ended and all events are delivered.
    pub(crate) fn is_idle(&self) -> bool {
        self.activity.busy.get() == 0
    }

    pub(crate) fn awaits_tick(&self) -> bool {
        self.pipelines.iter().any(|wired| wired.pipeline.borrow().awaits_tick())
    }

    pub(crate) fn tick(&self, now: u64) {
        (0..self.pipelines.len()).for_each(|index| self.run(index, |pipeline, results| pipeline.tick(now, results)));
        self.activity.changed.notify_waiters();
    }

    /// Sends on the batches that are not full.
    pub(crate) fn drain(&self) {
        // A batch may go into one of another pipeline, and so on.
        for _ in &self.pipelines {
            (0..self.pipelines.len()).for_each(|index| self.run(index, Pipeline::drain));
        }
    }

    fn send(&self, links: &[Link], event: Event) {
        fan_out(links, event, |link, event| match *link {
            Link::Pipeline { index, input } => {
                self.run(index, |pipeline, results| pipeline.push(input, event, results))
            }
            Link::Sink { index, queue } => {
                let connector = &self.connectors[index];
                connector.received.update(|events| events + 1);
                if let Err(error) = connector.queues[queue].push(Delivery::new(event, Busy::new(&self.activity))) {
                    Context::new(self, index).report(&error);
                }
            }
        });
    }

    fn run(&self, index: usize, work: impl FnOnce(&mut Pipeline, &mut Results)) {
        let wired = &self.pipelines[index];
        let (mut pipeline, mut results) = (wired.pipeline.borrow_mut(), wired.results.take());
        work(&mut pipeline, &mut results);
        for (output, event) in results.drain(..) {
            if wired.links[output].is_empty() && pipeline.outputs[output].port == Port::Err {
                report_unhandled(&format!("pipeline {}", pipeline.name), &event);
            }
            self.send(&wired.links[output], event);
        }
        wired.results.set(results);
    }

    /// The pressure on the events of the last connector in `path`. The connectors before it have led there.
    fn pressure(&self, path: &[usize]) -> Pressure {
        let connector = &self.connectors[path[path.len() - 1]];
        self.pressure_at(&connector.out.links, path).max(self.pressure_at(&connector.err.links, path))
    }

    fn pressure_at(&self, links: &[Link], path: &[usize]) -> Pressure {
        let each = links.iter().map(|link| match *link {
            Link::Pipeline { index, input } => {
                let wired = &self.pipelines[index];
                let outputs: Vec<_> = wired.links.iter().map(|links| self.pressure_at(links, path)).collect();
                wired.pipeline.borrow_mut().pressure(input, &outputs)
            }
            Link::Sink { index, queue } => match &self.connectors[index] {
                // A reply often leads to the next request. If replies waited for room there, none would ever be
                // made. The sources wait instead, also for the queues that only replies reach.
                sink if sink.replies && self.connectors[path[0]].replies => Pressure::Open,
                sink if sink.is_down.get() => Pressure::Down,
                sink if sink.queues[queue].is_full() => Pressure::Full,
                sink if sink.replies && !path.contains(&index) => self.pressure(&[path, &[index]].concat()),
                _ => Pressure::Open,
            },
        });
        each.max().unwrap_or_default()
    }
}
