//! Spawns tokio tasks, with the same behaviour as the tokio items of the same names.
//!
//! tokio compiles its task machinery again for each type of future. These wrappers erase that type, so that the
//! binary has a few copies instead of hundreds.

mod join_set;

pub use join_set::JoinSet;

use futures_util::future::BoxFuture;
use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::{JoinError, JoinHandle};

/// The output of a task, without its type.
type Output = Box<dyn Any + Send>;

fn erase<T: Send + 'static>(output: T) -> Output {
    Box::new(output)
}

fn restore<T: 'static>(output: Output) -> T {
    *output.downcast().expect("the handle has the type of its task")
}

/// Runs a function on a thread that may block. It starts at once, and continues if the handle is dropped.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingHandle<T> {
    BlockingHandle(spawn_blocking_boxed(Box::new(|| erase(work()))), PhantomData)
}

fn spawn_blocking_boxed(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}

/// Waits for the result of [`spawn_blocking`].
#[derive(Debug)]
pub struct BlockingHandle<T>(JoinHandle<Output>, PhantomData<fn() -> T>);

impl<T: 'static> Future for BlockingHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(restore)
    }
}

/// Tracks tasks, so that a shutdown can wait for them.
#[derive(Debug, Clone, Default)]
pub struct TaskTracker(tokio_util::task::TaskTracker);

impl TaskTracker {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn spawn<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.0.spawn(Box::pin(future) as BoxFuture<'static, T>)
    }

    pub fn spawn_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> BlockingHandle<T> {
        let token = self.0.token();
        spawn_blocking(move || {
            let _token = token;
            work()
        })
    }
}

impl std::ops::Deref for TaskTracker {
    type Target = tokio_util::task::TaskTracker;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_blocking_task_is_tracked_until_it_returns() {
        let tracker = TaskTracker::new();
        let (sender, receiver) = oneshot::channel();
        let task = tracker.spawn_blocking(|| receiver.blocking_recv());
        assert_eq!(tracker.len(), 1);
        sender.send("done").unwrap();
        assert_eq!(task.await.unwrap(), Ok("done"));
        assert!(tracker.is_empty());
    }

    #[tokio::test]
    async fn a_set_returns_outputs_and_panics_and_aborts_the_rest_when_dropped() {
        let mut set = JoinSet::new();
        let (mut sender, receiver) = oneshot::channel();
        set.spawn(async { receiver.await.unwrap() });
        set.spawn(async { 7 });
        assert_eq!(set.join_next().await.unwrap().unwrap(), 7);
        set.spawn(async { panic!("expected") });
        assert!(set.join_next().await.unwrap().unwrap_err().is_panic());
        drop(set);
        sender.closed().await;
    }
}
