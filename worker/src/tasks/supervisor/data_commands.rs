//! Serves `data list`, `data remove` and `data restore`.

use super::{Supervisor, janitor};
use crate::tasks::data::io_failure;
use crate::tasks::process::blocking;
use longshore_wire::Failure;
use longshore_wire::data::{DataCopy, DataRequest};
use std::sync::Arc;
use std::time::Duration;

/// How long a reply waits for the disk space to be freed. That continues afterwards, and the cluster must learn of the
/// removal before its request times out.
const TRASH_WAIT: Duration = Duration::from_secs(5);

impl Supervisor {
    /// Executes an operator's data request, and returns the copies that it listed, deleted or restored.
    ///
    /// # Errors
    /// `Conflict` if the data is in use or the filter is ambiguous; `Internal` on an I/O error.
    pub(crate) async fn handle_data_request(&self, request: DataRequest) -> Result<Vec<DataCopy>, Failure> {
        // Apply pending removals first, because the janitor may not have fetched the latest `app remove` yet.
        let removals = if let DataRequest::Apply(removal) = &request { Some(vec![removal.clone()]) } else { None };
        let is_required = removals.is_some();
        match janitor::apply_removals(&self.context, &self.sender, removals).await {
            Err(error) if is_required => return Err(io_failure(error)),
            Err(error) => tracing::warn!(%error, "cannot move the data of a removed app to the aside/ directory"),
            Ok(()) => {}
        }
        let context = Arc::clone(&self.context);
        let deletes = matches!(request, DataRequest::Remove(_) | DataRequest::Apply(_));
        let work = move || match request {
            DataRequest::List => context.data.list().map_err(io_failure),
            DataRequest::Restore { filter, revision } => context.data.restore(&filter, revision),
            DataRequest::Remove(filter) => context.data.remove(&filter),
            DataRequest::Apply(_) => Ok(Vec::new()),
        };
        let copies = blocking(move || Ok(work())).await.map_err(io_failure)??;
        if deletes {
            let context = Arc::clone(&self.context);
            let emptied = blocking(move || janitor::empty_trash(&context.data_dir));
            tokio::time::timeout(TRASH_WAIT, emptied).await.unwrap_or(Ok(())).map_err(io_failure)?;
        }
        Ok(copies)
    }
}
