//! Limits how many requests of one name run on this worker, whoever has sent them. Waiters are served in order.

use longshore_wire::job::AppRequest;
use std::collections::HashMap;
use std::io;
use std::num::NonZero;
use std::pin::pin;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// How long a job may wait for its caller, while another caller needs its slot.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

static CPU_COUNT: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// The slots in use, by app, request and their number.
#[derive(Default)]
pub(super) struct SlotTable(Mutex<HashMap<(String, String, usize), Weak<Slots>>>);

impl SlotTable {
    /// Each caller holds one strong reference.
    pub(super) fn of(&self, request: &AppRequest) -> Arc<Slots> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, slots| slots.strong_count() > 0);
        let count = Slots::count(request);
        let entry = all.entry((request.app.clone(), request.name.clone(), count)).or_default();
        let slots = entry.upgrade().unwrap_or_else(|| Arc::new(Slots(Arc::new(Semaphore::new(count)))));
        *entry = Arc::downgrade(&slots);
        slots
    }
}

/// The slots of one request.
pub(super) struct Slots(Arc<Semaphore>);

impl Slots {
    pub(super) fn count(request: &AppRequest) -> usize {
        request.slots.map_or(*CPU_COUNT, |slots| usize::from(slots.get()))
    }

    pub(super) fn free_count(&self) -> usize {
        self.0.available_permits()
    }

    pub(super) fn acquire(&self) -> impl Future<Output = OwnedSemaphorePermit> + use<> {
        let semaphore = Arc::clone(&self.0);
        async move { semaphore.acquire_owned().await.expect("the slots are never closed") }
    }
}

/// Awaits something that a job needs from its caller. Fails if that starves another caller.
pub(super) async fn wait_for_caller<T>(slots: &Weak<Slots>, progress: impl Future<Output = T>) -> io::Result<T> {
    let mut progress = pin!(progress);
    loop {
        if let Ok(value) = timeout(STALL_TIMEOUT, &mut progress).await {
            return Ok(value);
        }
        if slots.strong_count() > 1 && slots.upgrade().is_some_and(|slots| slots.free_count() == 0) {
            return Err(io::Error::other("the caller has stalled, and another one needed the slot"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_job_keeps_its_slot_until_another_caller_needs_it() {
        let slots = Arc::new(Slots(Arc::new(Semaphore::new(1))));
        let (_permit, weak) = (slots.acquire().await, Arc::downgrade(&slots));
        let mut stalled = pin!(wait_for_caller(&weak, std::future::pending::<()>()));
        assert!(timeout(10 * STALL_TIMEOUT, &mut stalled).await.is_err());
        let _other_caller = Arc::clone(&slots);
        assert!(timeout(2 * STALL_TIMEOUT, stalled).await.unwrap().is_err());
    }
}
