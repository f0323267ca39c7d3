//! The session driver: spawns the reader and the writer, sends pings, enforces deadlines and closes the link.

use super::keep_alive::KeepAlive;
use super::pacer::PROBE_PAYLOAD;
use super::shared::{CloseMode, Shared, TASKS};
use super::{SessionHandler, reader, writer};
use crate::link::Io;
use longshore_spawn::JoinSet;
use longshore_wire::frame::Kind;
use longshore_wire::{Code, Failure};
use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep_until};

/// Time allowed for flushing the queued messages and the goodbye, and for the peer to close the link.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for the reader to receive the peer's goodbye after a write has failed.
const GOODBYE_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A new RTT sample has a weight of 1/8 in the moving average, as in TCP (RFC 6298).
const RTT_SMOOTHING_DIVISOR: u32 = 8;
/// A link is busy once it has carried this many bytes since the last ping. Heartbeats alone stay below that.
const BUSY_LINK_BYTES: u32 = 8 * 1024;
/// How many pings in a row count as write progress, so that a peer which pings and never reads is still disconnected.
/// They last two minutes by default, in which a link of 32 kbit/s drains 480 kB.
const MAX_PINGS_WHILE_STALLED: u8 = 24;

/// The result of the reader or the writer task.
pub(super) enum TaskExit {
    /// The link reached EOF or failed.
    Reader(io::Result<()>),
    /// The session closed and everything was written, or the link failed.
    Writer(io::Result<()>),
}

/// Spawns the reader, writer and driver tasks of a session.
pub(super) fn start(shared: Arc<Shared>, io: Box<dyn Io>, handler: Arc<dyn SessionHandler>) {
    let (read_half, write_half) = tokio::io::split(io);
    let now = Instant::now();
    // Before the writer runs, so that the ping shares a packet with the first frame.
    shared.ping(now);
    let mut tasks = JoinSet::new();
    tasks.spawn(reader::run(Arc::clone(&shared), read_half, handler));
    tasks.spawn(writer::run(Arc::clone(&shared), write_half));
    let driver = SessionDriver { shared, last_ping: now, link_bytes_at_ping: 0, abort_at: None, scheduled_wake: now };
    TASKS.spawn(driver.run(tasks));
}

/// The task that supervises a session's reader and writer, sends pings and enforces deadlines.
struct SessionDriver {
    shared: Arc<Shared>,
    last_ping: Instant,
    link_bytes_at_ping: u32,
    /// When to close the link even if data is still queued.
    abort_at: Option<Instant>,
    /// When the driver was last scheduled to wake up. A much later wake-up means that the process was stalled.
    scheduled_wake: Instant,
}

/// Finalizes the session even if a callback panics. Otherwise it would never close and its callers would wait forever.
impl Drop for SessionDriver {
    fn drop(&mut self) {
        self.shared.finalize();
    }
}

impl SessionDriver {
    async fn run(mut self, mut tasks: JoinSet<TaskExit>) {
        loop {
            let wake_at = self.check_deadlines();
            if self.shared.with_state(|state| state.is_aborted) {
                break;
            }
            tokio::select! {
                biased;
                exit = tasks.join_next() => match exit {
                    None => break,
                    Some(exit) => self.on_task_exit(exit),
                },
                () = self.shared.driver_notify.notified() => {}
                () = sleep_until(wake_at) => {}
            }
        }
        tasks.shutdown().await;
    }

    /// Handles the exit of the reader or the writer.
    fn on_task_exit(&mut self, exit: Result<TaskExit, JoinError>) {
        let peer = &self.shared;
        let reason = match exit {
            Ok(TaskExit::Writer(Ok(()))) => return,
            Ok(TaskExit::Writer(Err(error))) => {
                tracing::debug!(%peer, %error, "failed to write to the session's link");
                return self.abort_within(GOODBYE_READ_TIMEOUT);
            }
            // TLS reports EOF without a close_notify as `UnexpectedEof`. The next arm treats that as a plain EOF.
            Ok(TaskExit::Reader(Err(error))) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Failure::new(Code::Unavailable, format!("the connection to {peer} failed: {error}"))
            }
            Ok(TaskExit::Reader(_)) => {
                Failure::new(Code::Unavailable, format!("{peer} closed the connection without a goodbye frame"))
            }
            Err(error) => Failure::new(
                Code::Internal,
                format!("the reader or writer task of the session with {peer} failed: {error}"),
            ),
        };
        self.shared.close(reason.into(), CloseMode::Abort);
    }

    /// Schedules the link to be closed after `delay`, unless an earlier time is already set.
    fn abort_within(&mut self, delay: Duration) {
        let at = Instant::now() + delay;
        self.abort_at = Some(self.abort_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Handles everything that is due, and returns the time of the next check.
    fn check_deadlines(&mut self) -> Instant {
        let now = Instant::now();
        let keep_alive = KeepAlive::new(&self.shared.options, self.shared.with_state(|state| state.heartbeat));
        let liveness_timeout = keep_alive.liveness_timeout;
        if now > self.scheduled_wake + liveness_timeout / 4 {
            // This process was suspended or starved of CPU. The peer's data may be waiting in the socket, so restart
            // the timers instead of declaring the peer dead.
            self.shared.with_state(|state| {
                state.last_received = now;
                if state.last_write_progress.is_some() {
                    state.last_write_progress = Some(now);
                }
            });
        }
        let (is_closing, last_received, last_sent, last_taken) = self.shared.with_state(|state| {
            (state.close_info.is_some(), state.last_received, state.last_write_progress, state.last_dequeued)
        });
        if is_closing && self.abort_at.is_none() {
            self.abort_within(CLOSE_TIMEOUT);
        }
        let read_timed_out = now >= last_received + liveness_timeout;
        let write_timed_out = last_sent.is_some_and(|last_sent| now >= last_sent + liveness_timeout);
        let abort_due = self.abort_at.is_some_and(|at| now >= at);
        if read_timed_out || write_timed_out || abort_due {
            let peer = &self.shared;
            let message = if read_timed_out {
                format!("no data received from {peer} for {liveness_timeout:?}")
            } else if write_timed_out {
                format!("nothing could be written to {peer} for {liveness_timeout:?}")
            } else {
                format!("failed to write to the connection to {peer}")
            };
            self.shared.close(Failure::new(Code::Unavailable, message).into(), CloseMode::Abort);
            return now;
        }
        let link_bytes = self.shared.link_bytes.load(Relaxed);
        let is_busy = link_bytes.wrapping_sub(self.link_bytes_at_ping) >= BUSY_LINK_BYTES;
        let keep_alive = if is_busy { keep_alive.while_busy() } else { keep_alive };
        let next_ping = |last_ping| keep_alive.next_ping(last_ping, last_received.min(last_taken));
        if now >= next_ping(self.last_ping) {
            self.last_ping = now;
            self.link_bytes_at_ping = link_bytes;
            self.shared.ping(now);
        }
        self.shared.expire_overdue_calls(now);
        let deadlines = [
            Some(next_ping(self.last_ping)),
            Some(last_received + liveness_timeout),
            last_sent.map(|at| at + liveness_timeout),
            self.abort_at,
        ];
        let wake_at = deadlines.into_iter().flatten().min().unwrap_or(now);
        self.scheduled_wake = self.shared.with_state(|state| {
            // The tables keep the size of the last burst until now.
            state.calls.shrink_to_fit();
            state.inbound_requests.shrink_to_fit();
            let first_call_deadline = state.calls.values().map(|call| call.deadline).min();
            state.driver_wakes_at = first_call_deadline.map_or(wake_at, |deadline| deadline.min(wake_at));
            state.driver_wakes_at
        });
        self.scheduled_wake
    }
}

impl Shared {
    /// Sends a ping whose payload is its send time.
    fn ping(&self, now: Instant) {
        let sent = u64::try_from((now - self.started).as_nanos()).unwrap_or(u64::MAX).max(1);
        self.with_state(|state| {
            state.ping_sent = NonZeroU64::new(sent);
            state.push(Kind::Ping, 0, &sent.to_be_bytes());
        });
    }

    /// Answers a ping, and counts it as write progress.
    ///
    /// On a slow link, the buffers of TLS, the kernel and proxies can refuse writes for longer than the liveness timeout
    /// while they drain. A peer closes a session on which it receives nothing, so its ping shows that bytes still move.
    pub(super) fn on_ping(&self, payload: &[u8], now: Instant) {
        self.with_state(|state| {
            let is_writing = state.last_write_progress.is_some();
            if is_writing && payload != PROBE_PAYLOAD && state.pings_while_stalled < MAX_PINGS_WHILE_STALLED {
                state.pings_while_stalled += 1;
                state.last_write_progress = Some(now);
            }
            state.push(Kind::Pong, 0, payload);
        });
    }

    /// Updates the pacer or the RTT estimate from a pong. Pongs that match no probe and not the latest ping are ignored.
    pub(super) fn on_pong(&self, payload: &[u8], now: Instant) {
        let sent = payload.try_into().map(u64::from_be_bytes).ok();
        self.with_state(|state| {
            if payload == PROBE_PAYLOAD
                && let Some(pacer) = &mut state.pacer
            {
                pacer.on_pong(now);
            } else if let Some(sent) = state.ping_sent.take_if(|ping_sent| Some(ping_sent.get()) == sent) {
                let sample = now.saturating_duration_since(self.started + Duration::from_nanos(sent.get()));
                let smoothed = |rtt: Duration| rtt - rtt / RTT_SMOOTHING_DIVISOR + sample / RTT_SMOOTHING_DIVISOR;
                state.rtt = Some(state.rtt.map_or(sample, smoothed).max(Duration::from_nanos(1)));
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
        /// Returns the size in bytes of the reader task's future.
        fn reader_size<F: Future>(
            _: impl Fn(Arc<Shared>, ReadHalf<Box<dyn Io>>, Arc<dyn SessionHandler>) -> F,
        ) -> usize {
            size_of::<F>()
        }
        /// Returns the size in bytes of the writer task's future.
        fn writer_size<F: Future>(_: impl Fn(Arc<Shared>, WriteHalf<Box<dyn Io>>) -> F) -> usize {
            size_of::<F>()
        }
        /// Returns the size in bytes of the driver task's future.
        fn driver_size<F: Future>(_: impl Fn(SessionDriver, JoinSet<TaskExit>) -> F) -> usize {
            size_of::<F>()
        }
        let sizes =
            [size_of::<Shared>(), reader_size(reader::run), writer_size(writer::run), driver_size(SessionDriver::run)];
        assert!(sizes.iter().sum::<usize>() <= 1720, "{sizes:?} bytes: shared, reader, writer, driver");
    }
}
