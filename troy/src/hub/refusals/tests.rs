//! Runs the refusal policy against simulated peers, on a clock that advances one second per step.

use super::*;
use crate::event::{Event, EventId};
use crate::hub::{BusyGuard, Context, Ledger, Link, Queue};
use crate::prelude::*;
use std::ops::Range;

const SINK: Link = Link::Sink { index: 1, queue: 0 };

fn hub() -> Hub {
    let mut connectors = vec![WiredConnector::default(), WiredConnector::default()];
    connectors[0].out.links.push(SINK);
    connectors[1].queues.push(Queue::default());
    let hub = Hub { connectors, ..Hub::default() };
    hub.enter_phase(Phase::Running);
    hub
}

/// A source of numbers that is connected to one sink.
struct Simulation<'a> {
    hub: &'a Hub,
    ledger: Option<Ledger<'a, ()>>,
    unread: Range<u64>,
    /// Dropped at the end of the input, unless the source has a backlog.
    source_guard: Option<BusyGuard>,
    is_finite: bool,
    padding_bytes: usize,
    /// How the sink reports an event that the peer does not accept.
    report: fn(Delivery, &anyhow::Error),
    /// How many events the sink can send per step.
    attempts_per_step: usize,
    now: Instant,
    attempts: usize,
    delivered: Vec<u64>,
}

impl<'a> Simulation<'a> {
    fn new(hub: &'a Hub, durability: Durability, events: u64) -> Self {
        let context = Context::new(hub, 0);
        let ledger = match durability {
            Durability::Volatile => None,
            Durability::Finite => Some(Ledger::new(context).without_max_age()),
            Durability::Backlog => Some(Ledger::new(context)),
        };
        Self {
            hub,
            ledger,
            unread: 0..events,
            source_guard: context.busy_guard(),
            is_finite: durability != Durability::Backlog,
            padding_bytes: 0,
            report: Delivery::refuse,
            attempts_per_step: 1000,
            now: Instant::now(),
            attempts: 0,
            delivered: Vec::new(),
        }
    }

    fn emit(&mut self) {
        while self.hub.pressure(&[0], None) == Pressure::Open
            && let Some(number) = self.unread.next()
        {
            let data = (Value::from(number), Value::from("x".repeat(self.padding_bytes))).into();
            let mut event = Box::new(Event::new(EventId::default(), data, 0));
            if let Some(ledger) = &self.ledger {
                event.watchers.add(ledger.tracker.hold());
            }
            self.hub.send(&[SINK], None, event);
        }
        if self.is_finite && self.unread.is_empty() {
            self.source_guard = None;
        }
    }

    fn run(&mut self, seconds: u32, accepts: impl Fn(u64) -> bool) {
        for _ in 0..seconds {
            for _ in 0..self.attempts_per_step {
                self.emit();
                let Some(delivery) = self.hub.connectors[1].queues[0].pop() else { break };
                let number = delivery.event.data.parts().0.as_u64().unwrap();
                self.attempts += 1;
                if accepts(number) {
                    self.delivered.push(number);
                    delivery.ticket.ack();
                } else {
                    (self.report)(delivery, &anyhow!("status 404"));
                }
                self.hub.process_failures();
            }
            self.now = self.now.max(Instant::now()) + Duration::from_secs(1);
            self.hub.retry_held_events(self.now);
            self.hub.update_stalls(self.now);
        }
    }

    /// The numbers of delivered and of dropped events.
    fn totals(&self) -> (usize, u64) {
        (self.delivered.len(), self.hub.losses().dropped)
    }
}

#[test]
fn a_peer_that_refuses_everything_blocks_the_sink_and_loses_nothing() {
    for durability in [Durability::Volatile, Durability::Finite, Durability::Backlog] {
        for events in [2, 20, 2000] {
            let hub = hub();
            let mut flow = Simulation::new(&hub, durability, events);
            flow.run(20, |_| false);
            assert!(flow.attempts < 500, "{} attempts", flow.attempts);
            assert_eq!(hub.status()[1].blocked.as_ref().unwrap().cause, "status 404");
            flow.run(20, |_| true);
            assert_eq!((flow.totals(), &hub.status()[1].blocked), ((events as usize, 0), &None));
        }
    }
}

#[test]
fn acceptances_before_or_between_outages_blame_no_event() {
    let hub = hub();
    let mut flow = Simulation::new(&hub, Durability::Backlog, 5000);
    flow.run(100, |number| number < 10);
    flow.attempts_per_step = 1;
    flow.run(4, |_| true);
    flow.attempts_per_step = 1000;
    flow.run(100, |_| false);
    flow.run(30, |_| true);
    assert_eq!(flow.totals(), (5000, 0));
}

#[test]
fn bad_events_at_the_head_do_not_look_like_an_outage() {
    for (bad, padding_bytes, attempts_per_step) in [(1, 0, 1000), (300, 0, 1000), (1, 2 << 20, 1000), (8, 0, 1)] {
        let hub = hub();
        let mut flow = Simulation::new(&hub, Durability::Backlog, bad + 5);
        flow.padding_bytes = padding_bytes;
        flow.attempts_per_step = attempts_per_step;
        flow.run(200, |number| number >= bad);
        assert_eq!(flow.totals(), (5, bad));
        assert_eq!(hub.status()[1].last_loss.as_deref(), Some("status 404"));
    }
}

#[test]
fn a_lone_refused_event_waits_until_a_later_one_is_accepted() {
    let hub = hub();
    let mut flow = Simulation::new(&hub, Durability::Backlog, 3);
    flow.run(100, |number| number != 2);
    assert_eq!(flow.totals(), (2, 0));
    flow.unread = 3..4;
    flow.run(20, |number| number != 2);
    assert_eq!(flow.totals(), (3, 1));
}

#[test]
fn a_flow_with_finite_input_terminates() {
    for durability in [Durability::Volatile, Durability::Finite] {
        for (bad, seconds) in [(1, 20), (3, 80)] {
            let hub = hub();
            let mut flow = Simulation::new(&hub, durability, 10);
            flow.run(seconds, |number| number < 10 - bad);
            assert_eq!((flow.totals(), hub.is_idle()), ((10 - bad as usize, bad), true));
        }
    }
    let hub = hub();
    let mut flow = Simulation::new(&hub, Durability::Finite, 10);
    flow.run(80, |_| false);
    hub.process_failures();
    assert!(hub.fatal_error.take().unwrap().to_string().contains("refused every event"));
    assert_eq!((flow.totals(), hub.unfinished_events()), ((0, 0), 10));
}

#[test]
fn a_finite_input_outlasts_a_peer_that_seems_unavailable() {
    for durability in [Durability::Volatile, Durability::Finite] {
        for waiting in [1, 3, 100] {
            let hub = hub();
            let mut flow = Simulation::new(&hub, durability, 100);
            flow.report = Delivery::suspect;
            flow.run(200, |number| number < 100 - waiting);
            flow.run(20, |_| true);
            assert_eq!((flow.totals(), hub.fatal_error.take().is_some()), ((100, 0), false));
        }
    }
}

#[tokio::test]
async fn uploads_that_keep_failing_do_not_hide_that_the_sink_is_blocked() {
    for (failures, is_blocked) in [(1, false), (2, true)] {
        let hub = hub();
        let mut flow = Simulation::new(&hub, Durability::Backlog, 1);
        flow.emit();
        let sink = Context::new(&hub, 1);
        let mut retry = sink.retry();
        for _ in 0..failures {
            sink.record_progress();
            retry.back_off(anyhow!("status 503")).await.unwrap();
        }
        for second in 0..20 {
            sink.record_progress();
            hub.update_stalls(flow.now + Duration::from_secs(second));
        }
        assert_eq!(hub.status()[1].blocked.is_some(), is_blocked);
    }
}

#[test]
fn events_of_an_abandoned_ledger_are_discarded_without_counting() {
    let hub = hub();
    let mut flow = Simulation::new(&hub, Durability::Backlog, 100);
    flow.run(3, |_| false);
    flow.ledger.replace(Ledger::new(Context::new(&hub, 0))).unwrap().abandon();
    flow.unread = 100..102;
    flow.run(5, |_| true);
    assert_eq!((&flow.delivered, hub.losses().dropped), (&vec![100, 101], 0));
}
