//! Dials several endpoints with staggered starts (Happy Eyeballs, RFC 8305). Each attempt starts 250 ms after the
//! previous one, or as soon as an attempt fails. The first link wins and cancels the other attempts, so a dead endpoint
//! costs 250 ms instead of a full timeout.
//!
//! The race does not include the handshake. If that fails, the caller calls [`Race::next`] again, and the race resumes
//! with the remaining endpoints, including the cancelled ones.

use crate::dial::{DialError, DialOptions, dial};
use crate::link::Link;
use longshore_wire::Endpoint;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

/// Delay before the next endpoint is dialed in parallel (RFC 8305 §5).
const NEXT_AFTER: Duration = Duration::from_millis(250);

/// The result of dialing one endpoint.
#[derive(Debug)]
pub struct Dialled {
    pub endpoint: Endpoint,
    pub result: Result<Link, DialError>,
    pub took: Duration,
}

/// A set of concurrent, staggered dials. Dropping it cancels all of them.
#[derive(Debug)]
pub struct Race {
    options: DialOptions,
    /// Endpoints that are not being dialed yet, each with its index in the order of preference.
    waiting: VecDeque<(usize, Endpoint)>,
    running: Vec<(usize, Endpoint)>,
    dials: JoinSet<(usize, Dialled)>,
    next_at: Instant,
}

impl Race {
    /// Creates a race among `endpoints`, which are in order of preference.
    pub fn new(endpoints: impl IntoIterator<Item = Endpoint>, options: &DialOptions) -> Self {
        Self {
            options: options.clone(),
            waiting: endpoints.into_iter().enumerate().collect(),
            running: Vec::new(),
            dials: JoinSet::new(),
            next_at: Instant::now(),
        }
    }

    /// Waits for the next dial to finish. A success cancels all other dials, and the next call resumes with every
    /// endpoint that has no result yet. Returns `None` when all endpoints have a result.
    pub async fn next(&mut self) -> Option<Dialled> {
        loop {
            if self.dials.is_empty() || Instant::now() >= self.next_at {
                self.start_next();
            }
            if self.dials.is_empty() {
                return None;
            }
            let joined = if self.waiting.is_empty() {
                self.dials.join_next().await
            } else {
                match tokio::time::timeout_at(self.next_at, self.dials.join_next()).await {
                    Ok(joined) => joined,
                    Err(_) => continue,
                }
            };
            if let Some(joined) = joined
                && let Some(dialled) = self.ended(joined)
            {
                return Some(dialled);
            }
        }
    }

    fn start_next(&mut self) {
        let Some((place, endpoint)) = self.waiting.pop_front() else { return };
        self.running.push((place, endpoint.clone()));
        self.next_at = Instant::now() + NEXT_AFTER;
        let options = self.options.clone();
        self.dials.spawn(async move {
            let begun = Instant::now();
            let result = dial(&endpoint, &options).await;
            (place, Dialled { endpoint, result, took: begun.elapsed() })
        });
    }

    fn ended(&mut self, joined: Result<(usize, Dialled), JoinError>) -> Option<Dialled> {
        // A dial that panicked yields no result.
        let (place, dialled) = joined.ok()?;
        self.running.retain(|(running, _)| *running != place);
        match dialled.result {
            Ok(_) => self.cancel_others(),
            // Start the next attempt immediately instead of waiting out the delay.
            Err(_) => self.next_at = Instant::now(),
        }
        Some(dialled)
    }

    /// Cancels all other dials and requeues their endpoints in order, in case the winner's handshake fails.
    fn cancel_others(&mut self) {
        self.dials = JoinSet::new();
        self.running.sort_by_key(|(place, _)| *place);
        while let Some(cancelled) = self.running.pop() {
            self.waiting.push_front(cancelled);
        }
    }
}
