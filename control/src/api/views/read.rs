//! Helpers shared by handlers: reading the state with a given consistency, and parsing selectors and fields.

use crate::api::Context;
use longshore_api::Consistency;
use longshore_http::Problem;
use longshore_state::{Selector, State};
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use tokio::time::timeout;

/// How long a best-effort read waits for a read index before it falls back to the local state.
const BEST_EFFORT_READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Context {
    /// Returns the state. A linearizable read first waits for a read index; other reads use the local state as it is.
    pub(in crate::api) async fn read(&self, consistency: Consistency) -> Result<Arc<State>, Problem> {
        if consistency == Consistency::Linearizable {
            self.group.read_index().await?;
        }
        Ok(self.group.state())
    }

    /// Returns the latest state if a quorum is reachable. Otherwise returns the local state, after a short wait at
    /// most.
    pub(in crate::api) async fn read_best_effort(&self) -> Arc<State> {
        if self.group.is_fresh() {
            let _ = timeout(BEST_EFFORT_READ_TIMEOUT, self.group.read_index()).await;
        }
        self.group.state()
    }

    /// Returns a state that includes the write that this request has just committed.
    pub(in crate::api) async fn read_after_write(&self) -> Arc<State> {
        // The write has succeeded, so if this read fails, a possibly stale response is better than an error.
        if let Err(failure) = self.group.read_index().await {
            tracing::debug!(%failure, "read after write failed; the response may be stale");
        }
        self.group.state()
    }
}

/// Parses a selector. All routes use this function, so that a list shows exactly the nodes that a command would act on.
pub(crate) fn parse_selector(text: &str) -> Result<Selector, Problem> {
    Ok(Selector::parse(text)?)
}

/// Runs work that reads every task of an instance. In a large fleet that would stall this thread's sessions and writes.
pub(crate) fn scan<T>(work: impl FnOnce() -> T) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread { block_in_place(work) } else { work() }
}

/// Parses a request field. An error message starts with the field's name.
pub(crate) fn parse_field<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Problem> {
    text.parse().map_err(|error| Problem::invalid(format!("{field}: {error}")))
}
