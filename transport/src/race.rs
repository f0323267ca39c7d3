//! Dials several endpoints with staggered starts (Happy Eyeballs, RFC 8305). Each attempt starts 250 ms after the
//! previous one, or as soon as an attempt fails. The first link wins and cancels the other attempts, so a dead endpoint
//! costs 250 ms instead of a full timeout.
//!
//! The race does not include the handshake. If that fails, the caller calls [`DialRace::next`] again, and the race
//! resumes with the remaining endpoints, including the cancelled ones. An endpoint that has both a direct and a proxied
//! route is dialed again over the other one.

use crate::dial::{DialError, DialOptions, dial};
use crate::link::Link;
use longshore_spawn::JoinSet;
use longshore_wire::Endpoint;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::task::JoinError;
use tokio::time::Instant;

/// Delay before the next endpoint is dialed in parallel (RFC 8305 §5).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The result of dialing one endpoint.
#[derive(Debug)]
pub struct DialAttempt {
    pub endpoint: Endpoint,
    pub result: Result<Link, DialError>,
    pub elapsed: Duration,
}

/// An endpoint, and the route to it.
#[derive(Debug, Clone)]
struct Candidate {
    /// The endpoint's index in the order of preference.
    index: usize,
    endpoint: Endpoint,
    options: DialOptions,
}

/// A set of concurrent, staggered dials. Dropping it cancels all of them.
#[derive(Debug)]
pub struct DialRace {
    /// Endpoints that are not being dialed yet.
    waiting: VecDeque<Candidate>,
    /// The endpoints being dialed.
    running: Vec<Candidate>,
    /// The running dial tasks. Each returns its endpoint's index in the order of preference, and its result.
    dials: JoinSet<(usize, DialAttempt)>,
    /// When the next waiting endpoint is dialed, unless a running dial fails earlier.
    next_attempt_at: Instant,
}

impl DialRace {
    /// Creates a race among `endpoints`, which are in order of preference.
    pub fn new(endpoints: impl IntoIterator<Item = Endpoint>, options: &DialOptions) -> Self {
        let candidate = |(index, endpoint)| Candidate { index, endpoint, options: options.clone() };
        Self {
            waiting: endpoints.into_iter().enumerate().map(candidate).collect(),
            running: Vec::new(),
            dials: JoinSet::new(),
            next_attempt_at: Instant::now(),
        }
    }

    /// Waits for the next dial to finish. A success cancels all other dials, and the next call resumes with every
    /// endpoint that has no result yet. Returns `None` when all endpoints have a result.
    pub async fn next(&mut self) -> Option<DialAttempt> {
        loop {
            if self.dials.is_empty() || Instant::now() >= self.next_attempt_at {
                self.start_next();
            }
            if self.dials.is_empty() {
                return None;
            }
            let joined = if self.waiting.is_empty() {
                self.dials.join_next().await
            } else {
                match tokio::time::timeout_at(self.next_attempt_at, self.dials.join_next()).await {
                    Ok(joined) => joined,
                    Err(_) => continue,
                }
            };
            if let Some(joined) = joined
                && let Some(attempt) = self.on_dial_finished(joined)
            {
                return Some(attempt);
            }
        }
    }

    /// Starts dialing the most preferred endpoint that is still waiting.
    fn start_next(&mut self) {
        let Some(candidate) = self.waiting.pop_front() else { return };
        self.running.push(candidate.clone());
        self.next_attempt_at = Instant::now() + CONNECTION_ATTEMPT_DELAY;
        let Candidate { index, endpoint, options } = candidate;
        self.dials.spawn(async move {
            let started = Instant::now();
            let result = dial(&endpoint, &options).await;
            (index, DialAttempt { endpoint, result, elapsed: started.elapsed() })
        });
    }

    /// Records a finished dial. A success cancels the other dials, and a failure lets the next one start at once.
    fn on_dial_finished(&mut self, joined: Result<(usize, DialAttempt), JoinError>) -> Option<DialAttempt> {
        // A dial that panicked yields no result.
        let (index, attempt) = joined.ok()?;
        let position = self.running.iter().position(|running| running.index == index)?;
        let finished = self.running.remove(position);
        match &attempt.result {
            Ok(link) => {
                self.cancel_others();
                if let Some(options) = finished.options.other_route(&finished.endpoint, link) {
                    self.waiting.push_front(Candidate { options, ..finished });
                }
            }
            // Start the next attempt immediately instead of waiting out the delay.
            Err(_) => self.next_attempt_at = Instant::now(),
        }
        Some(attempt)
    }

    /// Cancels all other dials and requeues their endpoints in order, in case the winner's handshake fails.
    fn cancel_others(&mut self) {
        self.dials = JoinSet::new();
        self.running.sort_by_key(|candidate| candidate.index);
        while let Some(cancelled) = self.running.pop() {
            self.waiting.push_front(cancelled);
        }
    }
}
