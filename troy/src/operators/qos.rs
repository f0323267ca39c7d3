//! Operators that react to the health of downstream sinks. Events that they shed are emitted through `overflow`.

use super::{EmittedEvents, Operator, max_pressure};
use crate::event::{Event, Outcome, Port, Pressure, Watcher};
use serde::Deserialize;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tremor_common::time::nanotime;
use tremor_script::Result;

/// The default backoff delays of `qos::backpressure`. The defaults in this file are Tremor's.
const DEFAULT_STEPS_MS: &[u64] = &[50, 100, 250, 500, 1000, 5000, 10_000];
/// The default increase of the shed ratio after a failed or slow delivery.
const DEFAULT_STEP_DOWN: f64 = 0.05;
/// The default decrease of the shed ratio after a timely delivery.
const DEFAULT_STEP_UP: f64 = 0.001;

/// Whether the event was acknowledged within `timeout` nanoseconds.
fn is_timely_ack(outcome: Outcome, timeout: u64) -> bool {
    matches!(outcome, Outcome::Ack(time) if time <= Duration::from_nanos(timeout))
}

/// `qos::roundrobin`: rotates over its outputs, and skips those whose sink is down.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RoundRobin {
    outputs: Vec<String>,
    /// The output ports whose sinks are disconnected.
    #[serde(skip)]
    down: Vec<Port>,
    #[serde(skip)]
    next_index: usize,
}

impl RoundRobin {
    /// The next output that is up, and the index to continue from.
    fn next_output(&self) -> Option<(Port, usize)> {
        let indexes = (0..self.outputs.len()).map(|step| (self.next_index + step) % self.outputs.len());
        indexes
            .map(|next_index| (Port::from(self.outputs[next_index].clone()), next_index + 1))
            .find(|(port, _)| !self.down.contains(port))
    }
}

impl Operator for RoundRobin {
    fn on_event(&mut self, _: &Port, event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let (port, next_index) = self.next_output().unwrap_or((Port::Overflow, self.next_index));
        self.next_index = next_index;
        out.push((port, event));
        Ok(())
    }

    fn on_pressure(&mut self, ports: &[(Port, Pressure)]) -> Pressure {
        let (down, up): (Vec<_>, Vec<_>) = ports.iter().partition(|(_, pressure)| *pressure == Pressure::Down);
        self.down = down.into_iter().map(|(port, _)| port.clone()).collect();
        self.next_output().map_or(Pressure::Down, |_| max_pressure(up.into_iter()))
    }
}

/// `qos::backpressure`: stops forwarding after a failed or slow delivery, with a delay that grows after each one.
#[derive(Deserialize)]
pub(super) struct Backpressure(Rc<Backoff>);

/// The settings and the current delay of `qos::backpressure`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Backoff {
    /// A delivery that takes longer than this many nanoseconds counts as slow.
    timeout: u64,
    /// The successive backoff delays in milliseconds.
    steps: Option<Vec<u64>>,
    #[serde(default)]
    method: Method,
    #[serde(skip)]
    delay_ms: Cell<u64>,
    /// When the next event may pass.
    #[serde(skip)]
    blocked_until_ns: Cell<u64>,
    #[serde(skip)]
    is_down: Cell<bool>,
}

/// Whether `qos::backpressure` sheds events or pauses the sources during a backoff.
#[derive(Deserialize, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Method {
    #[default]
    Discard,
    Pause,
}

impl Backoff {
    /// Blocks events for the current backoff delay, starting at `now` (nanoseconds). A delay of 0 unblocks them.
    fn start_delay(&self, now: u64) {
        let delay_ns = self.delay_ms.get().saturating_mul(1_000_000);
        self.blocked_until_ns.set(if delay_ns == 0 { 0 } else { now.saturating_add(delay_ns) });
    }
}

impl Watcher for Backoff {
    fn report(&self, outcome: Outcome) {
        let steps = self.steps.as_deref().unwrap_or(DEFAULT_STEPS_MS);
        let next_step = steps.iter().copied().find(|step| *step > self.delay_ms.get()).unwrap_or(self.delay_ms.get());
        self.delay_ms.set(if is_timely_ack(outcome, self.timeout) { 0 } else { next_step });
        self.start_delay(nanotime());
    }
}

impl Operator for Backpressure {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        // Use the current time, because the ingest time may be a stored timestamp.
        let backoff = &self.0;
        let now = nanotime();
        if backoff.method == Method::Discard && (backoff.is_down.get() || now < backoff.blocked_until_ns.get()) {
            out.push((Port::Overflow, event));
        } else {
            backoff.start_delay(now);
            event.watchers.add(backoff.clone());
            out.push((Port::Out, event));
        }
        Ok(())
    }

    fn on_pressure(&mut self, ports: &[(Port, Pressure)]) -> Pressure {
        let down = (Port::Out, Pressure::Down);
        self.0.is_down.set(ports.contains(&down));
        match self.0.method {
            Method::Discard => max_pressure(ports.iter().filter(|port| **port != down)),
            Method::Pause if nanotime() < self.0.blocked_until_ns.get() => Pressure::Down,
            Method::Pause => max_pressure(ports.iter()),
        }
    }
}

/// `qos::percentile`: sheds a fraction of the events, which grows with each failed or slow delivery.
#[derive(Deserialize)]
pub(super) struct Percentile(Rc<ShedState>);

/// The settings and the current shed ratio of `qos::percentile`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShedState {
    /// A delivery that takes longer than this many nanoseconds counts as slow.
    timeout: u64,
    /// The increase of the shed ratio after a failed or slow delivery.
    step_down: Option<f64>,
    /// The decrease of the shed ratio after a timely delivery.
    step_up: Option<f64>,
    #[serde(skip)]
    shed_ratio: Cell<f64>,
    /// Accumulates the shed ratio for each event. An event is shed whenever the sum reaches 1.
    #[serde(skip)]
    shed_credit: Cell<f64>,
}

impl Watcher for ShedState {
    fn report(&self, outcome: Outcome) {
        let step = if is_timely_ack(outcome, self.timeout) {
            -self.step_up.unwrap_or(DEFAULT_STEP_UP)
        } else {
            self.step_down.unwrap_or(DEFAULT_STEP_DOWN)
        };
        // Never shed all events, because only a delivery can show that the sink has recovered.
        self.shed_ratio.update(|ratio| (ratio + step).clamp(0.0, 1.0 - DEFAULT_STEP_UP));
    }
}

impl Operator for Percentile {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let shed_credit = self.0.shed_credit.get() + self.0.shed_ratio.get();
        self.0.shed_credit.set(shed_credit.fract());
        if shed_credit >= 1.0 {
            out.push((Port::Overflow, event));
        } else {
            event.watchers.add(self.0.clone());
            out.push((Port::Out, event));
        }
        Ok(())
    }
}
