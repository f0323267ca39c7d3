//! Operators that react to the health of downstream sinks. Events that they shed are emitted through `overflow`.

use super::{Emitted, Operator, highest};
use crate::event::{Event, Outcome, Port, Pressure, Watcher};
use serde::Deserialize;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tremor_common::time::nanotime;
use tremor_script::Result;

/// Tremor's defaults.
const STEPS_MS: &[u64] = &[50, 100, 250, 500, 1000, 5000, 10_000];
const STEP_DOWN: f64 = 0.05;
const STEP_UP: f64 = 0.001;

fn is_good(outcome: Outcome, timeout: u64) -> bool {
    matches!(outcome, Outcome::Ack(time) if time <= Duration::from_nanos(timeout))
}

/// `qos::roundrobin`: rotates over its outputs, and skips those whose sink is down.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RoundRobin {
    outputs: Vec<String>,
    #[serde(skip)]
    down: Vec<Port>,
    #[serde(skip)]
    turn: usize,
}

impl RoundRobin {
    /// The next output that is up, and the index to continue from.
    fn next(&self) -> Option<(Port, usize)> {
        let turns = (0..self.outputs.len()).map(|step| (self.turn + step) % self.outputs.len());
        turns.map(|turn| (Port::from(self.outputs[turn].clone()), turn + 1)).find(|(port, _)| !self.down.contains(port))
    }
}

impl Operator for RoundRobin {
    fn on_event(&mut self, _: &Port, event: Box<Event>, out: &mut Emitted) -> Result<()> {
        let (port, turn) = self.next().unwrap_or((Port::Overflow, self.turn));
        self.turn = turn;
        out.push((port, event));
        Ok(())
    }

    fn on_pressure(&mut self, ports: &[(Port, Pressure)]) -> Pressure {
        let (down, up): (Vec<_>, Vec<_>) = ports.iter().partition(|(_, pressure)| *pressure == Pressure::Down);
        self.down = down.into_iter().map(|(port, _)| port.clone()).collect();
        self.next().map_or(Pressure::Down, |_| highest(up.into_iter()))
    }
}

/// `qos::backpressure`: stops forwarding after a failed or slow delivery, with a delay that grows after each one.
#[derive(Deserialize)]
pub(super) struct Backpressure(Rc<Backoff>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Backoff {
    timeout: u64,
    steps: Option<Vec<u64>>,
    #[serde(default)]
    method: Method,
    #[serde(skip)]
    pause_ms: Cell<u64>,
    /// When the next event may pass.
    #[serde(skip)]
    until: Cell<u64>,
    #[serde(skip)]
    is_down: Cell<bool>,
}

#[derive(Deserialize, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Method {
    #[default]
    Discard,
    Pause,
}

impl Backoff {
    fn begin_pause(&self, now: u64) {
        let pause = self.pause_ms.get().saturating_mul(1_000_000);
        self.until.set(if pause == 0 { 0 } else { now.saturating_add(pause) });
    }
}

impl Watcher for Backoff {
    fn report(&self, outcome: Outcome) {
        let steps = self.steps.as_deref().unwrap_or(STEPS_MS);
        let longer = steps.iter().copied().find(|step| *step > self.pause_ms.get()).unwrap_or(self.pause_ms.get());
        self.pause_ms.set(if is_good(outcome, self.timeout) { 0 } else { longer });
        self.begin_pause(nanotime());
    }
}

impl Operator for Backpressure {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut Emitted) -> Result<()> {
        // Use the current time, because the ingest time may be a stored timestamp.
        let backoff = &self.0;
        let now = nanotime();
        if backoff.method == Method::Discard && (backoff.is_down.get() || now < backoff.until.get()) {
            out.push((Port::Overflow, event));
        } else {
            backoff.begin_pause(now);
            event.watchers.add(backoff.clone());
            out.push((Port::Out, event));
        }
        Ok(())
    }

    fn on_pressure(&mut self, ports: &[(Port, Pressure)]) -> Pressure {
        let down = (Port::Out, Pressure::Down);
        self.0.is_down.set(ports.contains(&down));
        match self.0.method {
            Method::Discard => highest(ports.iter().filter(|port| **port != down)),
            Method::Pause if nanotime() < self.0.until.get() => Pressure::Down,
            Method::Pause => highest(ports.iter()),
        }
    }
}

/// `qos::percentile`: sheds a fraction of the events, which grows with each failed or slow delivery.
#[derive(Deserialize)]
pub(super) struct Percentile(Rc<Share>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Share {
    timeout: u64,
    step_down: Option<f64>,
    step_up: Option<f64>,
    #[serde(skip)]
    held_back: Cell<f64>,
    /// Accumulates the shed ratio for each event. An event is shed whenever the sum reaches 1.
    #[serde(skip)]
    due: Cell<f64>,
}

impl Watcher for Share {
    fn report(&self, outcome: Outcome) {
        let step = if is_good(outcome, self.timeout) {
            -self.step_up.unwrap_or(STEP_UP)
        } else {
            self.step_down.unwrap_or(STEP_DOWN)
        };
        // Never shed all events, because only a delivery can show that the sink has recovered.
        self.held_back.update(|share| (share + step).clamp(0.0, 1.0 - STEP_UP));
    }
}

impl Operator for Percentile {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut Emitted) -> Result<()> {
        let due = self.0.due.get() + self.0.held_back.get();
        self.0.due.set(due.fract());
        if due >= 1.0 {
            out.push((Port::Overflow, event));
        } else {
            event.watchers.add(self.0.clone());
            out.push((Port::Out, event));
        }
        Ok(())
    }
}
