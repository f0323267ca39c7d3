//! Limits the number of event streams that a control node serves.

use crate::consensus::Group;
use longshore_wire::{Code, Failure};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent event readers per control node.
const MAX_READERS: usize = 4096;

/// Counts and limits the concurrent event readers on this node.
#[derive(Debug, Clone)]
pub(crate) struct EventReaders(Arc<Semaphore>);

impl EventReaders {
    pub(crate) fn new(group: &Group) -> Self {
        // Create the metric series now, so that it is exported as 0 before the first increment.
        group.slow_reader_counter("events");
        Self(Arc::new(Semaphore::new(MAX_READERS)))
    }

    /// Returns the number of connected readers.
    pub(crate) fn count(&self) -> usize {
        MAX_READERS - self.0.available_permits()
    }

    /// Reserves a permit for one reader. Fails with `Busy` if the limit is reached.
    pub(crate) fn try_acquire(&self) -> Result<OwnedSemaphorePermit, Failure> {
        Arc::clone(&self.0).try_acquire_owned().map_err(|_| {
            let message = format!(
                "too many event readers on this node (limit {MAX_READERS}); use another node, or try again later"
            );
            Failure::new(Code::Busy, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_readers_is_limited() {
        let readers = EventReaders(Arc::new(Semaphore::new(MAX_READERS)));
        let mut permits: Vec<_> = (0..MAX_READERS).map(|_| readers.try_acquire().unwrap()).collect();
        assert_eq!(readers.try_acquire().unwrap_err().code, Code::Busy);
        permits.pop();
        assert_eq!(readers.count(), MAX_READERS - 1);
        assert!(readers.try_acquire().is_ok());
    }
}
