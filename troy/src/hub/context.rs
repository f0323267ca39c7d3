//! A connector's interface to its flow.

use super::health::Work;
use super::{BusyGuard, Delivery, Hub, Link, Phase, Queue, WiredConnector};
use crate::event::{Event, Pressure, StreamId, VnodeId};
use crate::log::log_line;

/// A connector's handle to its flow: its ports, the flow's phase, and error reporting.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) hub: &'a Hub,
    /// The index of the connector in the hub.
    pub(super) index: usize,
    /// The per-partition pipeline copy that emitted events run through, or `None` for the original pipelines.
    pub(super) vnode: Option<VnodeId>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(hub: &'a Hub, index: usize) -> Self {
        Self { hub, index, vnode: None }
    }

    pub(crate) fn connector(self) -> &'a WiredConnector {
        &self.hub.connectors[self.index]
    }

    /// The queue of the `in` port.
    pub(crate) fn input(self) -> &'a Queue {
        &self.connector().queues[0]
    }

    /// Whether a pipeline is connected to the connector's `in` port.
    pub(crate) fn has_input(self) -> bool {
        let input_link = Link::Sink { index: self.index, queue: 0 };
        self.hub.pipelines.iter().flat_map(|wired| &wired.links).any(|links| links.contains(&input_link))
    }

    /// Whether the connector's `out` port is connected to a pipeline.
    pub(crate) fn has_output(self) -> bool {
        !self.connector().out.links.is_empty()
    }

    /// Whether the connector's `err` port is connected to a pipeline.
    pub(crate) fn has_error_output(self) -> bool {
        !self.connector().err.links.is_empty()
    }

    /// Signals that the connector's files and ports are open. Call this once. Sources start when all connectors have.
    pub(crate) fn mark_ready(self) {
        self.hub.ready_connectors.update(|count| count + 1);
        self.hub.activity.changed.notify_waiters();
    }

    /// Returns the guard that a source holds while it may emit events, or `None` if its output is not connected.
    pub(crate) fn busy_guard(self) -> Option<BusyGuard> {
        if self.has_output() { Some(self.hub.busy_guard(self.index, Work::Source)) } else { None }
    }

    /// Returns the guard that a sink holds while it has to resend events that it has already acknowledged.
    pub(crate) fn resend_guard(self) -> BusyGuard {
        self.hub.busy_guard(self.index, Work::Resend)
    }

    /// Waits until the connector may emit events. Replies belong to in-flight work, so a pause does not apply to them.
    pub(crate) async fn wait_to_emit(self) {
        self.wait_to_emit_if(|| true).await;
    }

    /// Like [`Self::wait_to_emit`], with a further condition.
    pub(super) async fn wait_to_emit_if(self, may_emit: impl Fn() -> bool) {
        let is_unpaused = || self.connector().emits_replies || self.hub.phase() != Phase::Paused;
        let is_open = || self.hub.pressure(&[self.index], self.vnode) == Pressure::Open;
        // When the flow is closing, events that were already read must reach the closed sinks to be counted there.
        self.hub.wait_until(|| self.hub.phase() == Phase::Closing || is_unpaused() && may_emit() && is_open()).await;
    }

    /// Waits until the flow is in this phase or a later one.
    pub(crate) async fn wait_for_phase(self, phase: Phase) {
        let _ = self.hub.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Returns the result of `work`, or cancels it and returns `None` if the flow reaches `phase` first.
    pub(crate) async fn run_until<T>(self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.wait_for_phase(phase) => None,
            result = work => Some(result),
        }
    }

    pub(crate) fn stream_id(self, number: u64) -> StreamId {
        StreamId { source: self.index, number }
    }

    /// Counts and logs dropped events that have no `Ticket` through which their failure could be reported.
    pub(crate) fn count_dropped(self, events: u64, error: &anyhow::Error) {
        self.connector().record_loss(events, &format!("{error:#}"));
        self.log_error(&anyhow::anyhow!("{events} events dropped: {error:#}"));
    }

    /// Retries an event that the peer has refused after its ticket was acknowledged. Its source no longer has it.
    pub(crate) fn refuse_acknowledged(self, event: Event, error: &anyhow::Error) {
        let busy = self.hub.busy_guard(self.index, Work::Event);
        let mut delivery = Delivery::new(Box::new(event), self.index, 0, busy);
        delivery.ticket.start_attempt();
        delivery.refuse(error);
    }

    /// Logs a non-fatal error.
    pub(crate) fn log_error(self, error: &anyhow::Error) {
        log_line(format_args!("error: connector {}: {error:#}", self.connector().name()));
    }
}
