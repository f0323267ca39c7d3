//! What handlers have in common: fresh state and selectors.

use super::Context;
use longshore_api::Consistency;
use longshore_http::Problem;
use longshore_state::{Selector, State};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Longest wait for the newest state where an older one will do.
const NEWEST: Duration = Duration::from_secs(1);

impl Context {
    /// The state, linearizable or as this node has it.
    pub(super) async fn read(&self, consistency: Consistency) -> Result<Arc<State>, Problem> {
        if consistency == Consistency::Linearizable {
            self.group.read_index().await?;
        }
        Ok(self.group.state())
    }

    /// The newest state; without a majority what this node knows, soon.
    pub(super) async fn read_newest(&self) -> Arc<State> {
        if self.group.is_fresh() {
            let _ = timeout(NEWEST, self.group.read_index()).await;
        }
        self.group.state()
    }

    /// The state after a write of this request.
    pub(super) async fn read_after_write(&self) -> Arc<State> {
        // The write has succeeded. If this read fails, an answer that may be stale is better than an error.
        if let Err(failure) = self.group.read_index().await {
            tracing::debug!(%failure, "the answer to a write may be stale");
        }
        self.group.state()
    }
}

/// Parses a caller's selector. All routes use this, so that a list shows exactly the nodes that a command would act on.
pub(super) fn selector(text: &str, state: &State) -> Result<Selector, Problem> {
    Ok(Selector::parse(&longshore_migrate::selector::accept(text, state))?)
}
