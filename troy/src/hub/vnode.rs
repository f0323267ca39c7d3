//! A vnode is a private copy of every pipeline that the events of some partitions reach. It runs on the topic's time.

use super::health::Work;
use super::{Activity, BusyGuard, Context, Hub};
use crate::event::{Trace, VnodeId, Watchers};
use crate::operators::{DrainMode, Mark, Recoverable, Recovery};
use crate::pipeline::Pipeline;
use longshore_api::topics::NewRecord;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

/// A peer that refuses a request is only judged by the next one, so time cannot wait for it for ever.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Dropping a vnode discards its pipelines, and the events that it has not yet delivered.
pub(crate) struct Vnode<'a> {
    /// The context for this vnode's outlet and ledger.
    pub(crate) context: Context<'a>,
    id: VnodeId,
    /// The indexes of its pipelines, upstream first.
    pipelines: Vec<usize>,
    pub(crate) outputs: Rc<Outputs>,
    now_ns: Cell<u64>,
    /// The time of the next tick that can have an effect.
    due_ns: Cell<u64>,
}

/// The events that have left a vnode's pipelines.
#[derive(Default)]
pub(crate) struct Outputs {
    /// Those at connectors whose replies return to the vnode.
    requests: RefCell<Weak<Flight>>,
    /// Those at other sinks.
    deliveries: RefCell<Weak<Flight>>,
    /// Whether an event has left, or a window may have closed, since the last checkpoint.
    pub(crate) has_changed: Cell<bool>,
    /// Whether an event has reached a sink without passing a window or a batch.
    pub(crate) has_plain_output: Cell<bool>,
    /// If an update has removed the windows: the time of the oldest record that they held.
    unsent_since_ns: Cell<Option<u64>>,
    /// If set, the sinks of topics leave their records here, for the next checkpoint.
    pub(crate) results: RefCell<Option<Results>>,
}

/// The records that a vnode has for topics.
pub(crate) struct Results {
    pub(crate) by_sink: BTreeMap<usize, SinkResults>,
    /// Counts the bytes for all vnodes of the source.
    pub(crate) pending: Rc<PendingResults>,
}

pub(crate) struct SinkResults {
    pub(crate) topic: String,
    pub(crate) records: Vec<NewRecord>,
    /// A stop waits for these records, and the sink shows as blocked if they do not move.
    _busy: BusyGuard,
}

#[derive(Default)]
pub(crate) struct PendingResults {
    pub(crate) bytes: Cell<usize>,
    pub(crate) added: tokio::sync::Notify,
}

impl Results {
    pub(crate) fn push(&mut self, sink: Context<'_>, topic: &str, record: NewRecord, bytes: usize) {
        let new = || SinkResults {
            topic: topic.to_owned(),
            records: Vec::new(),
            _busy: sink.hub.busy_guard(sink.index, Work::ReplayableEvent),
        };
        self.by_sink.entry(sink.index).or_insert_with(new).records.push(record);
        if self.pending.bytes.replace(self.pending.bytes.get() + bytes) == 0 {
            self.pending.added.notify_one();
        }
    }
}

/// Shared by the events that are in flight. Wakes the hub's waiters when the last of them has finished.
struct Flight(Rc<Activity>);

impl Drop for Flight {
    fn drop(&mut self) {
        self.0.changed.notify_waiters();
    }
}

impl Outputs {
    /// Notes that an event has reached a sink. Returns whether the sink has had it before the last checkpoint.
    pub(super) fn has_sent(&self, trace: &Trace) -> bool {
        self.has_plain_output.update(|has_plain_output| has_plain_output || !trace.is_result);
        trace.is_repeat && (trace.is_result || self.unsent_since_ns.get().is_none_or(|since| trace.time_ns < since))
    }

    /// Counts an event as in flight until its watchers are dropped.
    pub(super) fn track(&self, hub: &Hub, watchers: &mut Watchers, is_request: bool) {
        let mut current = if is_request { &self.requests } else { &self.deliveries }.borrow_mut();
        let flight = current.upgrade().unwrap_or_else(|| Rc::new(Flight(hub.activity.clone())));
        *current = Rc::downgrade(&flight);
        watchers.flight = Some(flight);
        self.has_changed.set(true);
    }

    fn has_requests(&self) -> bool {
        self.requests.borrow().strong_count() > 0
    }
}

impl<'a> Vnode<'a> {
    pub(crate) fn open(mut context: Context<'a>) -> Self {
        let (hub, outputs) = (context.hub, Rc::<Outputs>::default());
        let id = VnodeId(hub.activity.next_id());
        let pipelines = context.reach().pipelines;
        for wired in pipelines.iter().map(|index| &hub.pipelines[*index]) {
            let copy = Pipeline::build(wired.pipeline.borrow().name.clone(), &wired.query);
            wired.vnode_copies.borrow_mut().insert(id, copy.expect("the same query was built successfully at startup"));
        }
        hub.vnodes.borrow_mut().insert(id, outputs.clone());
        context.vnode = Some(id);
        let vnode = Self { context, id, pipelines, outputs, now_ns: Cell::new(0), due_ns: Cell::new(0) };
        vnode.each_operator(|name, operator| operator.attach(Recovery::new(&name)));
        vnode
    }

    pub(crate) fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    pub(crate) fn due_ns(&self) -> u64 {
        self.due_ns.get()
    }

    /// Whether a window or a batch holds events.
    pub(crate) fn is_open(&self) -> bool {
        self.any_operator(|operator| operator.is_open())
    }

    /// Whether the vnode has a window or a batch.
    pub(crate) fn can_hold_events(&self) -> bool {
        self.any_operator(|_| true)
    }

    /// Whether every event is either delivered, or held by a window or a batch.
    pub(crate) fn is_settled(&self) -> bool {
        let has_deliveries = self.outputs.deliveries.borrow().strong_count() > 0;
        !has_deliveries && !self.outputs.has_requests() && self.now_ns.get() < self.due_ns.get()
    }

    /// Moves the time forward, and ticks at each deadline on the way, as a replay will. Cancel safe.
    pub(crate) async fn advance(&self, time_ns: u64) {
        while self.due_ns.get() <= time_ns {
            self.wait_for_replies().await;
            let is_open = self.is_open();
            let now = if is_open { self.due_ns.get().min(time_ns) } else { time_ns };
            self.now_ns.update(|earlier| earlier.max(now));
            self.outputs.has_changed.update(|has_changed| has_changed || is_open);
            for &index in &self.pipelines {
                self.context.hub.run_pipeline(index, Some(self.id), |pipeline, results| pipeline.advance(now, results));
                self.wait_for_replies().await;
            }
            let mut due = u64::MAX;
            self.each_operator(|_, operator| due = due.min(operator.deadline(now)));
            self.due_ns.set(due);
        }
        self.now_ns.update(|now| now.max(time_ns));
    }

    /// Emits all windows, and forgets the time, because the cluster's clock was set back.
    pub(crate) async fn reset_time(&self) {
        self.drain_in_order(DrainMode::Flush).await;
        self.now_ns.set(0);
        self.due_ns.set(0);
    }

    /// Emits the vnode's partial batches, and leaves its open windows for the next holder to replay.
    pub(crate) fn drain(&self) {
        self.context.hub.drain_copies(Some(self.id), DrainMode::Replay);
    }

    /// Describes the open windows and batches. A replay would read the records from the time `floor_ns`.
    pub(crate) fn marks(&self, floor_ns: u64) -> BTreeMap<String, Mark> {
        let (mut marks, mut needed_ns) = (BTreeMap::new(), None);
        self.each_operator(|name, operator| {
            drop(marks.insert(name, Recovery::mark(operator, &mut needed_ns, floor_ns)))
        });
        marks
    }

    /// Returns the operators of the checkpoint whose records may count twice, because an update has removed them.
    /// `has_plain_output` is that of [`Outputs`] at the checkpoint.
    pub(crate) fn start_replay(&self, mut orphans: BTreeMap<String, Mark>, has_plain_output: bool) -> Vec<String> {
        let mut own = BTreeMap::new();
        self.each_operator(|name, _| own.extend(orphans.remove_entry(&name)));
        // Whatever is new takes the events of the operators that are gone, preferably of those like it.
        let (mut has_successor, mut inexact) = (false, BTreeSet::new());
        let mut merge = |marks: &[(&String, &Mark)]| {
            let open = marks.iter().filter(|(_, mark)| mark.since_ns.is_some());
            inexact.extend(open.clone().filter(|(_, mark)| mark.begins.is_some()).map(|(name, _)| (*name).clone()));
            open.filter_map(|(_, mark)| mark.since_ns).min()
        };
        self.each_operator(|name, operator| {
            let mark = own.remove(&name).unwrap_or_else(|| {
                has_successor = true;
                let kind = operator.kind();
                let (alike, others): (Vec<_>, Vec<_>) = orphans.iter().partition(|(_, mark)| mark.kind == kind);
                match &(if alike.is_empty() { others } else { alike })[..] {
                    [(_, only)] => (*only).clone(),
                    marks => Mark { kind, since_ns: merge(marks), begins: None },
                }
            });
            operator.recovery().start_replay(mark);
        });
        if !has_successor && !has_plain_output {
            self.outputs.unsent_since_ns.set(merge(&Vec::from_iter(&orphans)));
        }
        Vec::from_iter(inexact)
    }

    /// Ends a replay at the time of its checkpoint. Returns the operators that have not got their events back. Cancel
    /// safe.
    pub(crate) async fn finish_replay(&self, time_ns: u64) -> Vec<String> {
        self.advance(time_ns).await;
        self.drain_in_order(DrainMode::Repeats).await;
        let mut diverged = Vec::new();
        self.each_operator(|name, operator| diverged.extend((!operator.recovery().finish_replay()).then_some(name)));
        diverged
    }

    async fn drain_in_order(&self, mode: DrainMode) {
        self.wait_for_replies().await;
        for &index in &self.pipelines {
            self.context.hub.run_pipeline(index, Some(self.id), |pipeline, results| pipeline.drain(mode, results));
            self.wait_for_replies().await;
        }
    }

    async fn wait_for_replies(&self) {
        if self.outputs.has_requests() {
            let (hub, started) = (self.context.hub, Instant::now());
            let is_refused = || hub.connectors.iter().any(|it| it.emits_replies && it.refusals.is_refusing());
            hub.wait_until(|| !self.outputs.has_requests() || (started.elapsed() > REFUSAL_TIMEOUT && is_refused()))
                .await;
        }
    }

    /// Visits the windows and batches, downstream first.
    fn each_operator(&self, mut visit: impl FnMut(String, &mut dyn Recoverable)) {
        for &index in self.pipelines.iter().rev() {
            self.context.hub.with_pipeline(index, Some(self.id), |pipeline| pipeline.each_recoverable(&mut visit));
        }
    }

    fn any_operator(&self, mut test: impl FnMut(&mut dyn Recoverable) -> bool) -> bool {
        let mut found = false;
        self.each_operator(|_, operator| found |= test(operator));
        found
    }
}

impl Drop for Vnode<'_> {
    fn drop(&mut self) {
        let hub = self.context.hub;
        hub.collect_counts();
        hub.vnodes.borrow_mut().remove(&self.id);
        for wired in &hub.pipelines {
            wired.vnode_copies.borrow_mut().remove(&self.id);
        }
    }
}

impl Hub {
    /// Returns `None` if the vnode has moved to another task.
    pub(crate) fn outputs_of(&self, vnode: VnodeId) -> Option<Rc<Outputs>> {
        self.vnodes.borrow().get(&vnode).cloned()
    }

    /// Runs `work` on a pipeline, or on a vnode's copy of it. Returns `None` if the vnode has moved to another task.
    pub(super) fn with_pipeline<T>(
        &self,
        index: usize,
        vnode: Option<VnodeId>,
        work: impl FnOnce(&mut Pipeline) -> T,
    ) -> Option<T> {
        let wired = &self.pipelines[index];
        match vnode {
            None => Some(work(&mut wired.pipeline.borrow_mut())),
            Some(vnode) => wired.vnode_copies.borrow_mut().get_mut(&vnode).map(work),
        }
    }

    /// Moves the counters of all copies to their originals, which the metrics read.
    pub(super) fn collect_counts(&self) {
        for wired in &self.pipelines {
            for copy in wired.vnode_copies.borrow_mut().values_mut() {
                wired.pipeline.borrow_mut().take_counts(copy);
            }
        }
    }
}
