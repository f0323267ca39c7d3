//! The keeper: starts the reader and the writer, sends pings, ends what takes too long, and closes the link.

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

/// Time for the last messages and the goodbye to leave, and for the peer to close the link.
const CLOSING: Duration = Duration::from_secs(2);
/// Time for the reader to find the peer's goodbye when writing has failed already.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// Weight of a new round trip in the average: one in eight, as TCP's (RFC 6298).
const SMOOTHING: u32 = 8;

/// How a task of the session ended.
pub(super) enum Ended {
    /// The link has ended, or has failed.
    Reader(io::Result<()>),
    /// All is written after the end of the session, or the link has failed.
    Writer(io::Result<()>),
}

/// Starts the tasks of a session.
pub(super) fn start(shared: Arc<Shared>, io: Box<dyn Io>, service: Arc<dyn Service>) {
    let (reading, writing) = tokio::io::split(io);
    let mut tasks = JoinSet::new();
    tasks.spawn(reader::run(Arc::clone(&shared), reading, service));
    tasks.spawn(writer::run(Arc::clone(&shared), writing));
    let now = Instant::now();
    let keeper = Keeper { shared, last_ping: None, cut_at: None, woken: now };
    TASKS.spawn(keeper.run(tasks));
}

struct Keeper {
    shared: Arc<Shared>,
    last_ping: Option<Instant>,
    /// When the link is closed, whatever still waits.
    cut_at: Option<Instant>,
    /// When the keeper last meant to wake up.
    woken: Instant,
}

/// Also after a panic in a callback: without its keeper a session would never end, and its callers would wait for ever.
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
                ended = tasks.join_next() => match ended {
                    None => break,
                    Some(ended) => self.ended(ended),
                },
                () = self.shared.keep.notified() => {}
                () = sleep_until(wake) => {}
            }
        }
        tasks.shutdown().await;
    }

    /// A task has ended.
    fn ended(&mut self, ended: Result<Ended, JoinError>) {
        let peer = &self.shared;
        let reason = match ended {
            Ok(Ended::Writer(Ok(()))) => return,
            Ok(Ended::Writer(Err(error))) => {
                tracing::debug!(%peer, %error, "writing failed");
                return self.cut_within(LAST_WORDS);
            }
            // On TLS the end of the bytes alone proves nothing, and is an error.
            Ok(Ended::Reader(Err(error))) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Failure::new(Code::Unavailable, format!("the connection to {peer} broke: {error}"))
            }
            Ok(Ended::Reader(_)) => {
                Failure::new(Code::Unavailable, format!("{peer} closed the connection without a goodbye"))
            }
            Err(error) => Failure::new(Code::Internal, format!("a task of the session with {peer} failed: {error}")),
        };
        self.shared.end(reason.into(), Farewell::Cut);
    }

    fn cut_within(&mut self, time: Duration) {
        let at = Instant::now() + time;
        self.cut_at = Some(self.cut_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Does all that is due, and says when to look next.
    fn check_deadlines(&mut self) -> Instant {
        let now = Instant::now();
        let keep_alive = KeepAlive::new(&self.shared.options, self.shared.with(|state| state.heartbeat));
        let lost_after = keep_alive.lost_after;
        if now > self.woken + lost_after / 4 {
            // This process was stopped or starved. What the peer sent meanwhile waits in the socket: read that first.
            self.shared.with(|state| {
                state.last_received = now;
                state.last_sent = state.last_sent.map(|_| now);
            });
        }
        let (ending, last_received, last_sent, last_taken) =
            self.shared.with(|state| (state.ending.is_some(), state.last_received, state.last_sent, state.last_taken));
        if ending && self.cut_at.is_none() {
            self.cut_within(CLOSING);
        }
        let silent = now >= last_received + lost_after;
        let stuck = last_sent.is_some_and(|last_sent| now >= last_sent + lost_after);
        let over = self.cut_at.is_some_and(|at| now >= at);
        if silent || stuck || over {
            let peer = &self.shared;
            let message = if silent {
                format!("nothing has arrived from {peer} for {lost_after:?}")
            } else if stuck {
                format!("nothing could be written to {peer} for {lost_after:?}")
            } else {
                format!("the connection to {peer} broke while writing")
            };
            self.shared.end(Failure::new(Code::Unavailable, message).into(), Farewell::Cut);
            return now;
        }
        let after = |last_ping| keep_alive.next_ping(last_ping, last_received.min(last_taken));
        if self.last_ping.is_none_or(|last_ping| now >= after(last_ping)) {
            self.last_ping = Some(now);
            self.shared.ping(now);
        }
        self.shared.end_overdue(now);
        let times = [
            self.last_ping.map(after),
            Some(last_received + lost_after),
            last_sent.map(|at| at + lost_after),
            self.cut_at,
        ];
        let wake = times.into_iter().flatten().min().unwrap_or(now);
        self.woken = self.shared.with(|state| {
            state.keeper_wakes_at =
                state.calls.values().map(|call| call.deadline).min().map_or(wake, |first| first.min(wake));
            state.keeper_wakes_at
        });
        self.woken
    }
}

impl Shared {
    /// Sends a ping, which carries its own time.
    fn ping(&self, now: Instant) {
        let sent = u64::try_from((now - self.started).as_nanos()).unwrap_or(u64::MAX);
        self.with(|state| {
            state.ping_sent = Some(sent);
            state.push(Kind::Ping, 0, &sent.to_be_bytes());
        });
    }

    /// A pong has come. Only the one to the last ping counts.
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
    fn an_idle_session_is_small() {
        fn reading<F: Future>(_: impl Fn(Arc<Shared>, ReadHalf<Box<dyn Io>>, Arc<dyn Service>) -> F) -> usize {
            size_of::<F>()
        }
        fn writing<F: Future>(_: impl Fn(Arc<Shared>, WriteHalf<Box<dyn Io>>) -> F) -> usize {
            size_of::<F>()
        }
        fn keeping<F: Future>(_: impl Fn(Keeper, JoinSet<Ended>) -> F) -> usize {
            size_of::<F>()
        }
        let sizes = [size_of::<Shared>(), reading(reader::run), writing(writer::run), keeping(Keeper::run)];
        assert!(sizes.iter().sum::<usize>() <= 1700, "{sizes:?} bytes: shared, reader, writer, keeper");
    }
}
