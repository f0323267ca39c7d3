//! File helpers for connectors: path resolution, and running blocking calls off the flow's thread.

pub(crate) use longshore_wal::is_disk_full;

use crate::hub::Context;
use longshore_util::atomic_file::{self, DEFAULT_MODE};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::{env, io, panic};

const DATA_DIR_ENV: &str = "LONGSHORE_DATA";

/// Resolves a path relative to the data directory, because a task's working directory is the read-only archive.
pub(crate) fn writable_path(path: impl AsRef<Path>) -> PathBuf {
    PathBuf::from(env::var_os(DATA_DIR_ENV).unwrap_or_default()).join(path)
}

/// The file in which a connector stores state across the runs of a task. `None` outside a task.
pub(crate) fn state_file(context: Context<'_>, extension: &str) -> Option<PathBuf> {
    let name = context.connector().name();
    let name = format!(".{}.{extension}", utf8_percent_encode(&name, NON_ALPHANUMERIC));
    env::var_os(DATA_DIR_ENV).map(|data| Path::new(&data).join(name))
}

/// Replaces a small file atomically and durably.
pub(crate) async fn replace_file(path: PathBuf, content: Vec<u8>) -> io::Result<()> {
    run_blocking(move || atomic_file::replace(&path, &path.with_added_extension("new"), DEFAULT_MODE, &content)).await
}

/// Retries `write` while the disk is full, as far as `reconnect` allows. The connector's sources wait meanwhile.
pub(crate) async fn retry_while_full<T>(
    context: Context<'_>,
    path: &str,
    mut write: impl AsyncFnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut retry = context.retry();
    loop {
        match write().await {
            Err(error) if is_disk_full(&error) => {
                if retry.back_off(anyhow::anyhow!("cannot write to {path}: {error}")).await.is_err() {
                    return Err(error);
                }
            }
            result => return result,
        }
    }
}

pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| panic::resume_unwind(error.into_panic()))
}

/// Wraps a value whose methods block, and runs them on the blocking thread pool.
pub(crate) struct Blocking<T>(Arc<Mutex<T>>);

impl<T: Send + 'static> Blocking<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Arc::new(Mutex::new(value)))
    }

    pub(crate) async fn call<R: Send + 'static>(&self, work: impl FnOnce(&mut T) -> R + Send + 'static) -> R {
        let value = self.0.clone();
        run_blocking(move || work(&mut value.lock().unwrap_or_else(PoisonError::into_inner))).await
    }
}
