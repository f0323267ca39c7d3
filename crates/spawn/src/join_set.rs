//! A set of tasks that are aborted when it is dropped.

use crate::{Output, erase, restore};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::marker::PhantomData;
use tokio::task::{AbortHandle, Id, JoinError};

type Tasks = tokio::task::JoinSet<Output>;

/// See [`tokio::task::JoinSet`].
#[derive(Debug)]
pub struct JoinSet<T>(Tasks, PhantomData<fn(T) -> T>);

impl<T: Send + 'static> JoinSet<T> {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn_boxed(Box::pin(future))
    }

    pub fn spawn_blocking(&mut self, work: impl FnOnce() -> T + Send + 'static) -> AbortHandle {
        self.0.spawn_blocking(Box::new(|| erase(work())) as Box<dyn FnOnce() -> Output + Send>)
    }

    /// Waits for the next task to end. Cancel safe.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.join_next().await?.map(restore))
    }

    pub async fn join_next_with_id(&mut self) -> Option<Result<(Id, T), JoinError>> {
        Some(self.0.join_next_with_id().await?.map(|(id, output)| (id, restore(output))))
    }

    pub fn try_join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.try_join_next()?.map(restore))
    }

    pub fn try_join_next_with_id(&mut self) -> Option<Result<(Id, T), JoinError>> {
        Some(self.0.try_join_next_with_id()?.map(|(id, output)| (id, restore(output))))
    }

    /// Returns all outputs in the order of completion. Panics if a task has panicked.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await.into_iter().map(restore).collect()
    }

    /// Aborts all tasks, and waits for them to end.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }

    fn spawn_boxed(&mut self, future: BoxFuture<'static, T>) -> AbortHandle {
        spawn_erased(&mut self.0, Box::pin(future.map(erase)))
    }
}

fn spawn_erased(tasks: &mut Tasks, future: BoxFuture<'static, Output>) -> AbortHandle {
    tasks.spawn(future)
}

impl<T> Default for JoinSet<T> {
    fn default() -> Self {
        Self(Tasks::new(), PhantomData)
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for JoinSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(futures: I) -> Self {
        let mut set = Self::new();
        for future in futures {
            set.spawn(future);
        }
        set
    }
}
