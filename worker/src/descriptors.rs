//! Prevents tasks and forwarded connections from exhausting the file descriptors that the worker itself needs.
//!
//! The soft limit is raised only as far as they require. Tasks inherit the original limit, because some programs
//! still use select(2).

use longshore_transport::descriptors_for_api;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

/// Descriptors reserved for sessions, downloads, commands and files.
const RESERVED_FDS: u64 = 96;
/// The descriptors that each task needs: its app socket, guard connection and guard pidfd.
/// Connections to app sockets have a separate budget.
const MIN_FDS_PER_TASK: u64 = 3;
/// The soft limit per task, if the hard limit allows it. A quarter of it is for connections to app sockets.
const TARGET_FDS_PER_TASK: u64 = 16;
/// The soft limit per forwarded connection. It needs one descriptor, and connections may take half of the limit.
const TARGET_FDS_PER_CONNECTION: u64 = 2;

/// The soft limit on open files before the worker first raised it.
pub(super) static ORIGINAL_SOFT_LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| getrlimit(Resource::Nofile).current);

/// The limit applies to the whole process, and so does this count of its users.
static USAGE: Mutex<Usage> = Mutex::new(Usage { tasks: 0, connections: 0 });

#[derive(Debug, Clone, Copy)]
struct Usage {
    /// The number of running tasks when one was last started.
    tasks: u64,
    /// The number of forwarded connections.
    connections: u64,
}

impl Usage {
    fn lock() -> MutexGuard<'static, Self> {
        USAGE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Raises the soft limit as far as needed and allowed, and returns it. `None` means unlimited.
    fn raise_limit(self) -> Option<u64> {
        LazyLock::force(&ORIGINAL_SOFT_LIMIT);
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let limit = current?;
        let needed = RESERVED_FDS + self.tasks * TARGET_FDS_PER_TASK + self.connections * TARGET_FDS_PER_CONNECTION;
        let desired = needed.next_power_of_two().min(maximum.unwrap_or(u64::MAX));
        if desired > limit && setrlimit(Resource::Nofile, Rlimit { current: Some(desired), maximum }).is_ok() {
            return Some(desired);
        }
        Some(limit)
    }

    /// Returns how many tasks fit within `limit` beside the forwarded connections.
    fn max_tasks(self, limit: u64) -> u64 {
        let others = RESERVED_FDS.min(limit / 2) + descriptors_for_api() as u64 + self.connections;
        limit.saturating_sub(others) / MIN_FDS_PER_TASK
    }
}

/// Raises the soft limit on open files as needed for the given number of running tasks.
///
/// # Errors
/// Fails if the hard limit is too low.
pub(super) fn ensure_capacity(tasks: usize) -> io::Result<()> {
    let mut usage = Usage::lock();
    usage.tasks = tasks as u64;
    let Some(limit) = usage.raise_limit() else { return Ok(()) };
    let max_tasks = usage.max_tasks(limit);
    if usage.tasks > max_tasks {
        usage.tasks = max_tasks;
        return Err(io::Error::other(format!(
            "the worker's limit of {limit} open files allows {max_tasks} tasks; raise it (LimitNOFILE= in the systemd \
             unit, or ulimit -Hn)"
        )));
    }
    Ok(())
}

/// Counts the descriptor of one forwarded connection until it is dropped.
pub(crate) struct ConnectionDescriptor(());

impl ConnectionDescriptor {
    /// Raises the soft limit as needed. Returns `None` if connections would take more than half of the hard limit, or
    /// descriptors that the running tasks need.
    pub(crate) fn reserve() -> Option<Self> {
        let mut usage = Usage::lock();
        let next = Usage { connections: usage.connections + 1, ..*usage };
        if let Some(limit) = next.raise_limit()
            && (next.connections > limit / 2 || next.tasks > next.max_tasks(limit))
        {
            return None;
        }
        *usage = next;
        Some(Self(()))
    }
}

impl Drop for ConnectionDescriptor {
    fn drop(&mut self) {
        Usage::lock().connections -= 1;
    }
}
