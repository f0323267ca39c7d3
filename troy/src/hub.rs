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
mod failures;
mod ledger;
mod metrics;
mod outlet;
mod queue;
mod retry;
mod ticket;
mod unacked;
mod vnode;

pub(crate) use context::Context;
pub(crate) use ledger::Ledger;
pub(crate) use outlet::{Outlet, READ_SIZE};
pub(crate) use queue::Queue;
pub(crate) use retry::{Reconnect, Retry};
pub(crate) use ticket::{Delivery, Ticket};
pub(crate) use unacked::{Batch, Gauge, Unacked, measure};
pub(crate) use vnode::{Clock, Vnode};

use crate::event::{Event, Outcome, Port, Pressure, VnodeId};
use crate::operators::Drain;
use crate::pipeline::{Pipeline, Rejected, Results, fan_out};
use failures::{Failures, REPEAT_BYTES};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::{Notify, watch};
use tremor_script::ast::Query;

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
    /// Events that lie in the pipes of outputs. Each holds one [`Busy`].
    unread: Cell<usize>,
    vnodes: RefCell<BTreeMap<VnodeId, Rc<Cell<Clock>>>>,
    /// A source continues where an earlier run has stopped. Set before it is ready.
    pub(crate) is_resuming: Cell<bool>,
    /// The connector `exit` has stopped the flow.
    pub(crate) has_exited: Cell<bool>,
}

pub(crate) struct WiredPipeline {
    pub(crate) pipeline: RefCell<Pipeline>,
    pub(crate) query: Query<'static>,
    pub(crate) copies: RefCell<BTreeMap<VnodeId, Pipeline>>,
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
    pub(crate) reconnect: Option<Reconnect>,
    /// How many of its [`Retry`] wait for a peer.
    pub(crate) down: Cell<usize>,
    /// The last such error that was logged.
    pub(crate) last_outage: RefCell<Option<(Instant, String)>>,
    pub(crate) repeat_bytes: Cell<usize>,
    /// How many different events in a row its peer has answered with a server error.
    pub(crate) server_errors: Cell<u64>,
    /// Events that it has lost.
    pub(crate) dropped: Cell<u64>,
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
    /// Counts finished deliveries. A stop goes on while this rises.
    progress: Cell<u64>,
    failures: Failures,
    ids: Cell<u64>,
}

impl Activity {
    fn advance(&self) {
        self.progress.update(|progress| progress + 1);
    }

    fn next_id(&self) -> u64 {
        self.ids.replace(self.ids.get() + 1)
    }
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

    /// It takes no more events, not even those that wait.
    pub(crate) fn abandon(&self) {
        self.queues.iter().for_each(Queue::abandon);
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
            self.repeat();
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

    pub(crate) fn busy(&self) -> Busy {
        Busy::new(&self.activity)
    }

    pub(crate) fn tick(&self, now: u64) {
        let vnodes = self.vnodes.borrow();
        let clocks =
            vnodes.iter().map(|(id, clock)| (Some(*id), if let Clock::Replay(at) = clock.get() { at } else { now }));
        for (vnode, now) in [(None, now)].into_iter().chain(clocks) {
            for index in self.pipelines_of(vnode) {
                self.run(index, vnode, |pipeline, results| pipeline.tick(now, results));
            }
        }
        self.repeat();
        self.activity.changed.notify_waiters();
    }

    /// Sends on the batches that are not full, and ends the open windows. Those of vnodes are always left for replay.
    pub(crate) fn drain(&self, how: Drain) {
        self.drain_copies(None, how);
        self.vnodes.borrow().keys().for_each(|vnode| self.drain_copies(Some(*vnode), Drain::Replay));
    }

    fn drain_copies(&self, vnode: Option<VnodeId>, how: Drain) {
        // Upstream first, so that a window has all its events before it is flushed.
        let mut order: Vec<usize> = self.pipelines_of(vnode).collect();
        order.sort_by_cached_key(|index| std::cmp::Reverse(self.pipelines_after(*index)));
        for index in order {
            self.run(index, vnode, |pipeline, results| pipeline.drain(how, results));
        }
    }

    /// The length of the longest chain of pipelines after this one.
    fn pipelines_after(&self, index: usize) -> usize {
        let each = self.pipelines[index].links.iter().flatten().map(|link| match *link {
            Link::Pipeline { index, .. } => 1 + self.pipelines_after(index),
            Link::Sink { .. } => 0,
        });
        each.max().unwrap_or(0)
    }

    fn send(&self, links: &[Link], vnode: Option<VnodeId>, event: Box<Event>) {
        if vnode.is_some_and(|vnode| !self.vnodes.borrow().contains_key(&vnode)) {
            // A late reply. The partition's next holder asks again.
            return event.watchers.report(Outcome::Unfinished);
        }
        fan_out(links, event, |link, event| match *link {
            Link::Pipeline { index, input } => {
                self.run(index, vnode, |pipeline, results| pipeline.push(input, event, results))
            }
            Link::Sink { index, queue } => {
                let connector = &self.connectors[index];
                connector.received.update(|events| events + 1);
                // What a closed sink loses is summed up at the end.
                if let Err(error) = connector.queues[queue].push(Delivery::new(event, index, queue, self.busy()))
                    && !connector.queues[queue].is_closed()
                {
                    Context::new(self, index).report(&error);
                }
            }
        });
    }

    fn run(&self, index: usize, vnode: Option<VnodeId>, work: impl FnOnce(&mut Pipeline, &mut Results)) {
        let wired = &self.pipelines[index];
        self.with_pipeline(index, vnode, |pipeline| {
            let mut results = wired.results.take();
            work(pipeline, &mut results);
            for (output, event) in results.drain(..) {
                if wired.links[output].is_empty() && pipeline.outputs[output].port == Port::Err {
                    pipeline.unhandled(&event);
                }
                self.send(&wired.links[output], vnode, event);
            }
            wired.results.set(results);
            while let Some(Rejected { error, data, watchers }) = pipeline.rejected.pop() {
                self.dead_letter(&watchers, &error, data.parts());
            }
        });
    }

    /// The pressure on the events of the last connector in `path`. The connectors before it have led there.
    fn pressure(&self, path: &[usize], vnode: Option<VnodeId>) -> Pressure {
        let WiredConnector { out, err, .. } = &self.connectors[path[path.len() - 1]];
        self.pressure_at(&out.links, path, vnode).max(self.pressure_at(&err.links, path, vnode))
    }

    fn pressure_at(&self, links: &[Link], path: &[usize], vnode: Option<VnodeId>) -> Pressure {
        let each = links.iter().map(|link| match *link {
            Link::Pipeline { index, input } => {
                let links = &self.pipelines[index].links;
                let outputs: Vec<_> = links.iter().map(|links| self.pressure_at(links, path, vnode)).collect();
                self.with_pipeline(index, vnode, |pipeline| pipeline.pressure(input, &outputs)).unwrap_or_default()
            }
            Link::Sink { index, queue } => match &self.connectors[index] {
                // A reply often leads to the next request. If replies waited for room there, none would ever be
                // made. The sources wait instead, also for the queues that only replies reach.
                sink if sink.replies && self.connectors[path[0]].replies => Pressure::Open,
                sink if sink.down.get() > 0 => Pressure::Down,
                sink if sink.queues[queue].is_full() || sink.repeat_bytes.get() >= REPEAT_BYTES => Pressure::Full,
                sink if sink.replies && !path.contains(&index) => self.pressure(&[path, &[index]].concat(), vnode),
                _ => Pressure::Open,
            },
        });
        each.max().unwrap_or_default()
    }
}
