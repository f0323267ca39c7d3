//! Routes events between the connectors and pipelines of this process, all on one thread.
//!
//! ```text
//!   source ── Outlet ──▶ pipeline ──▶ pipeline ──▶ Queue ──▶ sink
//!      ▲                                             │
//!      └─────────── waits while this is full ────────┘
//! ```
//!
//! A source runs its events through the pipelines synchronously, so events are queued only at sinks.

mod context;
mod failures;
mod health;
mod in_flight;
mod ledger;
mod metrics;
mod outlet;
mod queue;
mod reach;
mod refusals;
mod retry;
mod stall;
mod ticket;
mod traffic;
mod unacked;
mod vnode;

pub(crate) use context::Context;
pub(crate) use health::{Backlog, Blocked, ConnectorStatus};
pub(crate) use in_flight::InFlight;
pub(crate) use ledger::Ledger;
pub(crate) use outlet::{Outlet, READ_BUFFER_BYTES};
pub(crate) use queue::Queue;
pub(crate) use retry::{Reconnect, Retry};
pub(crate) use stall::StallTimer;
pub(crate) use ticket::{Delivery, Ticket};
pub(crate) use traffic::{SentBytes, Traffic};
pub(crate) use unacked::{SendQueueGauge, TicketBatch, UnackedEvents, attach_gauge};
pub(crate) use vnode::{PendingResults, Results, SinkResults, Vnode};

use crate::event::{Event, Outcome, Port, Pressure, VnodeId};
use crate::operators::DrainMode;
use crate::pipeline::{Pipeline, PipelineOutputs, RejectedEvent, fan_out};
use failures::Failures;
use health::{Health, Work};
use refusals::Refusals;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::{Notify, watch};
use tremor_script::ast::Query;
use vnode::Outputs;

/// The lifecycle phase of the flows in this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Sources wait. This is also the initial phase, until all connectors are ready.
    #[default]
    Paused,
    Running,
    /// Sources stop. Events that they have already read are still delivered.
    Draining,
    /// Sinks stop.
    Closing,
}

/// Owns the pipelines and connectors of this process, and routes events between them.
#[derive(Default)]
pub(crate) struct Hub {
    pub(crate) pipelines: Vec<WiredPipeline>,
    pub(crate) connectors: Vec<WiredConnector>,
    phase: watch::Sender<Phase>,
    /// The in-flight work, which busy guards and deliveries update.
    activity: Rc<Activity>,
    /// The number of connectors that have opened their files and ports.
    ready_connectors: Cell<usize>,
    /// The number of events that are written to output pipes but not yet read. Each holds one [`BusyGuard`].
    unread_events: Cell<usize>,
    /// The open vnodes.
    vnodes: RefCell<BTreeMap<VnodeId, Rc<Outputs>>>,
    /// Whether a source resumes where an earlier run stopped. The source sets this before it is ready.
    pub(crate) is_resuming: Cell<bool>,
    /// Whether the `exit` connector has stopped the flow.
    pub(crate) has_exited: Cell<bool>,
    /// Whether a source, such as a UDP port, loses its input while the flow is not running.
    pub(crate) loses_input_while_stopped: Cell<bool>,
    /// The reason why the hub has given up on a sink. The engine takes it, and stops the flow.
    pub(crate) fatal_error: Cell<Option<anyhow::Error>>,
}

/// A pipeline and the links from its outputs.
pub(crate) struct WiredPipeline {
    pub(crate) pipeline: RefCell<Pipeline>,
    pub(crate) query: Query<'static>,
    /// The private copy of the pipeline for each topic partition (vnode).
    pub(crate) vnode_copies: RefCell<BTreeMap<VnodeId, Pipeline>>,
    /// The targets of each output. Links between pipelines never form a cycle.
    pub(crate) links: Vec<Vec<Link>>,
    pub(crate) metrics_interval_s: Option<u64>,
    /// An empty buffer for the pipeline's output events, retained to reuse its allocation.
    pub(crate) results: Cell<PipelineOutputs>,
}

/// The hub's state for one connector: its input queues, output links and counters.
#[derive(Default)]
pub(crate) struct WiredConnector {
    /// The name of the flow that the connector belongs to.
    pub(crate) flow: String,
    /// The connector's name within its flow.
    pub(crate) alias: String,
    /// Whether the connector's output events are replies to its input events.
    pub(crate) emits_replies: bool,
    /// Whether the checkpoint of a vnode writes the events that this sink gets from it.
    pub(crate) is_topic: bool,
    pub(crate) queues: Vec<Queue>,
    pub(crate) out: OutputPort,
    pub(crate) err: OutputPort,
    pub(crate) metrics_interval_s: Option<u64>,
    pub(crate) reconnect: Option<Reconnect>,
    /// The number of the connector's [`Retry`] loops that are waiting for a peer.
    pub(crate) down_count: Cell<usize>,
    /// The last connection error that was logged, and when.
    pub(crate) last_logged_outage: RefCell<Option<(Instant, String)>>,
    /// The events that are waiting to be retried at this sink.
    pub(crate) refusals: Refusals,
    pub(crate) health: Rc<Health>,

    /// The number of events that the connector has dropped.
    pub(crate) dropped: Cell<u64>,
    /// The number of events that were sent to the connector's inputs.
    pub(crate) received_events: Cell<u64>,
    /// The number that identifies the connector's next stream (a file, connection or request).
    pub(crate) next_stream_number: Cell<u64>,
}

/// A connector's `out` or `err` port, with the destinations of its events.
#[derive(Default)]
pub(crate) struct OutputPort {
    pub(crate) links: Vec<Link>,
    /// The number of events that were emitted through the port.
    events: Cell<u64>,
}

/// The destination of events: a pipeline input or a sink's queue, identified by indexes in the hub.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    /// A pipeline input: `index` is the position in `Hub::pipelines`, and `input` the position in that pipeline's
    /// `inputs`.
    Pipeline { index: usize, input: usize },
    /// A sink's input queue: `index` is the position in `Hub::connectors`, and `queue` the position in that connector's
    /// `queues`.
    Sink { index: usize, queue: usize },
}

/// The state that the hub shares with busy guards and tickets, to track in-flight work.
#[derive(Default)]
struct Activity {
    /// The number of live [`BusyGuard`] values.
    busy_count: Cell<usize>,
    /// Wakes all callers of [`Hub::wait_until`].
    changed: Notify,
    /// Counts finished deliveries. A drain continues as long as this increases.
    progress: Cell<u64>,
    failures: Failures,
    id_counter: Cell<u64>,
}

impl Activity {
    fn record_progress(&self) {
        self.progress.update(|progress| progress + 1);
    }

    fn next_id(&self) -> u64 {
        self.id_counter.replace(self.id_counter.get() + 1)
    }
}

/// Keeps the flow running. Held by each source that may still emit events, and by each undelivered event.
pub(crate) struct BusyGuard {
    activity: Rc<Activity>,
    /// The counters of the connector that the work belongs to.
    health: Rc<Health>,
    work: Work,
}

impl BusyGuard {
    fn new(activity: &Rc<Activity>, health: &Rc<Health>, work: Work) -> Self {
        activity.busy_count.update(|busy| busy + 1);
        health.guards[work as usize].update(|guards| guards + 1);
        Self { activity: activity.clone(), health: health.clone(), work }
    }

    /// Records that a delivery has finished.
    fn record_progress(&self) {
        self.health.record_finished_delivery();
        self.activity.record_progress();
    }
}

impl Clone for BusyGuard {
    fn clone(&self) -> Self {
        Self::new(&self.activity, &self.health, self.work)
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.health.guards[self.work as usize].update(|guards| guards - 1);
        self.activity.busy_count.update(|busy| busy - 1);
        if self.activity.busy_count.get() == 0 {
            self.activity.changed.notify_waiters();
        }
    }
}

impl WiredConnector {
    /// Returns the connector's name for logs and metrics, which includes its flow.
    pub(crate) fn name(&self) -> String {
        format!("{}::{}", self.flow, self.alias)
    }

    /// Closes the connector's input queues, and fails the events in them.
    pub(crate) fn abort(&self) {
        self.queues.iter().for_each(Queue::abort);
    }
}

impl Hub {
    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Changes the phase. Once a flow is draining, its phase only advances.
    pub(crate) fn enter_phase(&self, phase: Phase) {
        if self.phase() < phase.max(Phase::Draining) {
            self.phase.send_replace(phase);
            self.activity.changed.notify_waiters();
        }
        if phase == Phase::Closing {
            self.connectors.iter().flat_map(|connector| &connector.queues).for_each(Queue::close);
            self.retry_held_events(Instant::now());
        }
    }

    /// Waits for a condition on the phase, the queues or the connectors.
    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.activity.changed.notified().await;
        }
    }

    /// Makes the callers of [`Self::wait_until`] check their conditions.
    pub(crate) fn wake(&self) {
        self.activity.changed.notify_waiters();
    }

    /// Whether all connectors have opened their files and ports.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready_connectors.get() == self.connectors.len()
    }

    /// Whether all sources are exhausted and all events are delivered.
    pub(crate) fn is_idle(&self) -> bool {
        self.activity.busy_count.get() == 0
    }

    /// Whether a pipeline holds events that a later tick can release.
    pub(crate) fn needs_tick(&self) -> bool {
        self.pipelines.iter().any(|wired| wired.pipeline.borrow().needs_tick())
    }

    fn busy_guard(&self, connector: usize, work: Work) -> BusyGuard {
        BusyGuard::new(&self.activity, &self.connectors[connector].health, work)
    }

    /// Fires the timeouts of windows and batches, and requeues due retries. `now` is in nanoseconds since the epoch.
    pub(crate) fn tick(&self, now: u64) {
        for index in 0..self.pipelines.len() {
            self.run_pipeline(index, None, |pipeline, results| pipeline.tick(now, results));
        }
        self.retry_held_events(Instant::now());
        self.update_stalls(Instant::now());
        self.activity.changed.notify_waiters();
    }

    /// Emits partial batches, and closes open windows. The windows of vnodes are always left for replay.
    pub(crate) fn drain(&self, mode: DrainMode) {
        self.drain_copies(None, mode);
        for vnode in self.vnodes.borrow().keys() {
            self.drain_copies(Some(*vnode), DrainMode::Replay);
        }
    }

    /// Drains the pipeline copies of one vnode, or the original pipelines if `vnode` is `None`.
    fn drain_copies(&self, vnode: Option<VnodeId>, mode: DrainMode) {
        // Upstream first, so that a window has all its events before it is flushed.
        let mut order: Vec<usize> = (0..self.pipelines.len()).collect();
        order.sort_by_cached_key(|index| std::cmp::Reverse(self.downstream_depth(*index)));
        for index in order {
            self.run_pipeline(index, vnode, |pipeline, results| pipeline.drain(mode, results));
        }
    }

    /// The length of the longest chain of pipelines downstream of this one.
    fn downstream_depth(&self, index: usize) -> usize {
        let depths = self.pipelines[index].links.iter().flatten().map(|link| match *link {
            Link::Pipeline { index, .. } => 1 + self.downstream_depth(index),
            Link::Sink { .. } => 0,
        });
        depths.max().unwrap_or(0)
    }

    /// Sends an event over each link: runs it through a pipeline, or queues it at a sink.
    fn send(&self, links: &[Link], vnode: Option<VnodeId>, event: Box<Event>) {
        let outputs = vnode.and_then(|vnode| self.outputs_of(vnode));
        if vnode.is_some() && outputs.is_none() {
            // A late reply for a vnode that has moved. The partition's next holder repeats the request.
            return event.watchers.report(Outcome::Unfinished);
        }
        fan_out(links, event, |link, mut event| match *link {
            Link::Pipeline { index, input } => {
                event.watchers.flight = None;
                self.run_pipeline(index, vnode, |pipeline, results| pipeline.push(input, event, results))
            }
            Link::Sink { index, queue } => {
                let connector = &self.connectors[index];
                if let Some(outputs) = &outputs {
                    let is_request = connector.emits_replies && !connector.out.links.is_empty();
                    // Only a reply can help to rebuild a window.
                    if !is_request && event.watchers.trace.is_some_and(|trace| outputs.has_sent(&trace)) {
                        return;
                    }
                    outputs.track(self, &mut event.watchers, is_request);
                }
                connector.received_events.update(|events| events + 1);
                let is_replayable = event.watchers.has_max_age() && event.watchers.is_recoverable();
                let busy = self.busy_guard(index, if is_replayable { Work::ReplayableEvent } else { Work::Event });
                // Events that a closed sink drops are not logged individually, but summarized at exit.
                if let Err(error) = connector.queues[queue].push(Delivery::new(event, index, queue, busy))
                    && !connector.queues[queue].is_closed()
                {
                    Context::new(self, index).log_error(&error);
                }
            }
        });
    }

    /// Runs `work` on a pipeline, and forwards the events that the pipeline emits or rejects.
    fn run_pipeline(
        &self,
        index: usize,
        vnode: Option<VnodeId>,
        work: impl FnOnce(&mut Pipeline, &mut PipelineOutputs),
    ) {
        let wired = &self.pipelines[index];
        self.with_pipeline(index, vnode, |pipeline| {
            let mut results = wired.results.take();
            work(pipeline, &mut results);
            for (output, event) in results.drain(..) {
                if wired.links[output].is_empty() && pipeline.outputs[output].port == Port::Err {
                    pipeline.report_unhandled_error(&event);
                }
                self.send(&wired.links[output], vnode, event);
            }
            wired.results.set(results);
            while let Some(RejectedEvent { error, data, watchers }) = pipeline.rejected.pop() {
                self.send_dead_letter(&watchers, &error, data.parts());
            }
        });
    }

    /// The back-pressure on the output of the last connector in `path`.
    /// The earlier entries are its upstream connectors.
    fn pressure(&self, path: &[usize], vnode: Option<VnodeId>) -> Pressure {
        let WiredConnector { out, err, .. } = &self.connectors[path[path.len() - 1]];
        self.pressure_at(&out.links, path, vnode).max(self.pressure_at(&err.links, path, vnode))
    }

    /// The highest back-pressure among the targets of `links`.
    fn pressure_at(&self, links: &[Link], path: &[usize], vnode: Option<VnodeId>) -> Pressure {
        let pressures = links.iter().map(|link| match *link {
            Link::Pipeline { index, input } => {
                let links = &self.pipelines[index].links;
                let outputs: Vec<_> = links.iter().map(|links| self.pressure_at(links, path, vnode)).collect();
                self.with_pipeline(index, vnode, |pipeline| pipeline.pressure(input, &outputs)).unwrap_or_default()
            }
            Link::Sink { index, queue } => match &self.connectors[index] {
                // A reply often triggers the next request, so replies that waited for capacity here would deadlock.
                // The sources wait instead, even for queues that only replies reach.
                sink if sink.emits_replies && self.connectors[path[0]].emits_replies => Pressure::Open,
                sink if sink.down_count.get() > 0 => Pressure::Down,
                sink => match sink.refusals.pressure(sink.queues[queue].len()) {
                    Pressure::Open if sink.queues[queue].is_full() => Pressure::Full,
                    Pressure::Open if sink.emits_replies && !path.contains(&index) => {
                        self.pressure(&[path, &[index]].concat(), vnode)
                    }
                    pressure => pressure,
                },
            },
        });
        pressures.max().unwrap_or_default()
    }
}
