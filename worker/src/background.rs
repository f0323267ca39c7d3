//! The worker's background loops. If one returns or panics, the worker stops.

use futures_util::future::{BoxFuture, FutureExt as _};
use longshore_spawn::TaskTracker;
use tokio_util::sync::CancellationToken;

/// Spawns and tracks the background loops. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Background {
    /// Cancelled when the worker stops.
    pub(crate) stop: CancellationToken,
    /// Tracks all loops and the short-lived Tokio tasks that they spawn.
    pub(crate) tracker: TaskTracker,
}

impl Background {
    /// Spawns a loop that runs until the worker stops.
    pub(crate) fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_guarded(name, future.boxed());
    }

    /// Spawns a finite task, which is dropped when the worker stops.
    pub(crate) fn spawn_task(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(future.boxed()));
    }

    fn spawn_guarded(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        let guard = LoopExitGuard { name, background: self.clone() };
        let stop = self.stop.clone();
        self.tracker.spawn(async move {
            let _guard = guard;
            stop.run_until_cancelled(future).await;
        });
    }
}

/// Stops the worker if a loop exits early, including by a panic.
struct LoopExitGuard {
    name: &'static str,
    background: Background,
}

impl Drop for LoopExitGuard {
    fn drop(&mut self) {
        if !self.background.stop.is_cancelled() {
            tracing::error!(
                name = self.name,
                "background loop exited unexpectedly; stopping the worker (its tasks keep running)"
            );
            self.background.stop.cancel();
        }
    }
}
