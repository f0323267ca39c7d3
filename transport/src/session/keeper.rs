//! The session driver: spawns the reader and the writer, sends pings, enforces deadlines and closes the link.

use super::keep_alive::KeepAlive;
use super::shared::{Farewell, Shared, TASKS};
use super::{Service, reader, writer};
use crate::link::Io;
use longshore_wire::frame::Kind;
use longshore_wire::{Code, Failure};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Time allowed for flushing the queued messages and the goodbye, and for the peer to close the link.
const CLOSING: Duration = Duration::from_secs(2);
/// Time allowed for the reader to receive the peer's goodbye after a write has failed.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// A new RTT sample has a weight of 1/8 in the moving average, as in TCP (RFC 6298).
const SMOOTHING: u32 = 8;

/// The result of the reader or the writer task.
pub(super) enum Ended {
    /// The link reached EOF or failed.
    Reader(io::Result<()>),
    /// The session closed and everything was written, or the link failed.
    Writer(io::Result<()>),
}

/// Spawns the reader, writer and driver tasks of a session.
pub(super) fn start(shared: Arc<Shared>, io: Box<dyn Io>, service: Arc<dyn Service>) {
    let (read_half, write_half) = tokio::io::split(io);
    let mut tasks = JoinSet::new();
    tasks.spawn(reader::run(Arc::clone(&shared), read_half, service));
    tasks.spawn(writer::run(Arc::clone(&shared), write_half));
    let now = Instant::now();
    let keeper = Keeper { shared, last_ping: None, cut_at: None, woken: now };
    TASKS.spawn(keeper.run(tasks));
}

struct Keeper {
    shared: Arc<Shared>,
    last_ping: Option<Instant>,
    /// When to close the link even if data is still queued.
    cut_at: Option<Instant>,
    /// When the driver was last scheduled to wake up. A much later wake-up means that the process was stalled.
    woken: Instant,
}

/// Finalizes the session even if a callback panics. Otherwise it would never close and its callers would wait forever.
impl Drop for Keeper {
    fn drop(&mut self) {
        self.shared.finish();
    }
}

impl Keeper {
    async fn run(mut self, mut tasks: JoinSet<Ended>) {
        loop {
            let wake = self.check_deadlines();
            if self.shared.with(|state| state.cut) {
                break;
            }
            tokio::select! {
                biased;
                exit = tasks.join_next() => match exit {
                    None => break,
                    Some(exit) => self.ended(exit),
                },
                () = self.shared.keep.notified() => {}
                () = sleep_until(wake) => {}
            }
        }
        tasks.shutdown().await;
    }

    /// Handles the exit of the reader or the writer.
    fn ended(&mut self, exit: Result<Ended, JoinError>) {
        let peer = &self.shared;
        let reason = match exit {
            Ok(Ended::Writer(Ok(()))) => return,
            Ok(Ended::Writer(Err(error))) => {
                tracing::debug!(%peer, %error, "failed to write to the session's link");
                return self.cut_within(LAST_WORDS);
            }
            // TLS reports EOF without a close_notify as `UnexpectedEof`. The next arm treats that as a plain EOF.
            Ok(Ended::Reader(Err(error))) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Failure::new(Code::Unavailable, format!("the connection to {peer} failed: {error}"))
            }
            Ok(Ended::Reader(_)) => {
                Failure::new(Code::Unavailable, format!("{peer} closed the connection without a goodbye"))
            }
            Err(error) => Failure::new(Code::Internal, format!("a task of the session with {peer} failed: {error}")),
        };
        self.shared.end(reason.into(), Farewell::Cut);
    }

    fn cut_within(&mut self, delay: Duration) {
        let at = Instant::now() + delay;
        self.cut_at = Some(self.cut_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Handles everything that is due, and returns the time of the next check.
    fn check_deadlines(&mut self) -> Instant {
        let now = Instant::now();
        let keep_alive = KeepAlive::new(&self.shared.options, self.shared.with(|state| state.heartbeat));
        let lost_after = keep_alive.lost_after;
        if now > self.woken + lost_after / 4 {
            // This process was suspended or starved of CPU. The peer's data may be waiting in the socket, so restart
            // the timers instead of declaring the peer dead.
            self.shared.with(|state| {
                state.last_received = now;
                if state.last_sent.is_some() {
                    state.last_sent = Some(now);
                }
            });
        }
        let (is_closing, last_received, last_sent, last_taken) =
            self.shared.with(|state| (state.ending.is_some(), state.last_received, state.last_sent, state.last_taken));
        if is_closing && self.cut_at.is_none() {
            self.cut_within(CLOSING);
        }
        let silent = now >= last_received + lost_after;
        let stuck = last_sent.is_some_and(|last_sent| now >= last_sent + lost_after);
        let over = self.cut_at.is_some_and(|at| now >= at);
        if silent || stuck || over {
            let peer = &self.shared;
            let message = if silent {
                format!("no data received from {peer} for {lost_after:?}")
            } else if stuck {
                format!("nothing could be written to {peer} for {lost_after:?}")
            } else {
                format!("the connection to {peer} failed while writing")
            };
            self.shared.end(Failure::new(Code::Unavailable, message).into(), Farewell::Cut);
            return now;
        }
        let next_ping = |last_ping| keep_alive.next_ping(last_ping, last_received.min(last_taken));
        if self.last_ping.is_none_or(|last_ping| now >= next_ping(last_ping)) {
            self.last_ping = Some(now);
            self.shared.ping(now);
        }
        self.shared.end_overdue(now);
        let deadlines = [
            self.last_ping.map(next_ping),
            Some(last_received + lost_after),
            last_sent.map(|at| at + lost_after),
            self.cut_at,
        ];
        let wake = deadlines.into_iter().flatten().min().unwrap_or(now);
        self.woken = self.shared.with(|state| {
            let first_call_deadline = state.calls.values().map(|call| call.deadline).min();
            state.keeper_wakes_at = first_call_deadline.map_or(wake, |deadline| deadline.min(wake));
            state.keeper_wakes_at
        });
        self.woken
    }
}

impl Shared {
    /// Sends a ping whose payload is its send time.
    fn ping(&self, now: Instant) {
        let sent = u64::try_from((now - self.started).as_nanos()).unwrap_or(u64::MAX);
        self.with(|state| {
            state.ping_sent = Some(sent);
            state.push(Kind::Ping, 0, &sent.to_be_bytes());
        });
    }

    /// Updates the RTT estimate from a pong. Pongs that do not match the latest ping are ignored.
    pub(super) fn on_pong(&self, payload: &[u8], now: Instant) {
        let sent = payload.try_into().map(u64::from_be_bytes).ok();
        self.with(|state| {
            if let Some(sent) = state.ping_sent.take_if(|ping_sent| Some(*ping_sent) == sent) {
                let trip = now.saturating_duration_since(self.started + Duration::from_nanos(sent));
                let smoothed = |rtt: Duration| rtt - rtt / SMOOTHING + trip / SMOOTHING;
                state.rtt = Some(state.rtt.map_or(trip, smoothed).max(Duration::from_nanos(1)));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{ReadHalf, WriteHalf};

    #[test]
    fn an_idle_session_uses_little_memory() {
        fn reader_size<F: Future>(_: impl Fn(Arc<Shared>, ReadHalf<Box<dyn Io>>, Arc<dyn Service>) -> F) -> usize {
            size_of::<F>()
        }
        fn writer_size<F: Future>(_: impl Fn(Arc<Shared>, WriteHalf<Box<dyn Io>>) -> F) -> usize {
            size_of::<F>()
        }
        fn driver_size<F: Future>(_: impl Fn(Keeper, JoinSet<Ended>) -> F) -> usize {
            size_of::<F>()
        }
        let sizes = [size_of::<Shared>(), reader_size(reader::run), writer_size(writer::run), driver_size(Keeper::run)];
        assert!(sizes.iter().sum::<usize>() <= 1700, "{sizes:?} bytes: shared, reader, writer, driver");
    }
}
