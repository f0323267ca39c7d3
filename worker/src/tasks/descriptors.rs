//! Prevents tasks from exhausting the file descriptors that the worker needs for connections and commands.
//!
//! The soft limit is raised only as far as the tasks require. Tasks inherit the original limit, because some programs
//! still use select(2).

use longshore_transport::descriptors_for_api;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::sync::LazyLock;

/// Descriptors reserved for sessions, downloads, commands and files.
const RESERVED_FDS: u64 = 96;
/// The descriptors that each task needs: its app socket, guard connection and guard pidfd.
/// Connections to app sockets have a separate budget.
const MIN_FDS_PER_TASK: u64 = 3;
/// The soft limit per task, if the hard limit allows it. A quarter of it is for connections to app sockets.
const TARGET_FDS_PER_TASK: u64 = 16;

/// The soft limit on open files before the worker first raised it.
pub(super) static ORIGINAL_SOFT_LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| getrlimit(Resource::Nofile).current);

/// Raises the soft limit on open files as needed for the given number of running tasks.
///
/// # Errors
/// Fails if the hard limit is too low.
pub(super) fn ensure_capacity(tasks: usize) -> io::Result<()> {
    LazyLock::force(&ORIGINAL_SOFT_LIMIT);
    let tasks = tasks as u64;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let Some(mut limit) = current else { return Ok(()) };
    let desired = (RESERVED_FDS + tasks * TARGET_FDS_PER_TASK).next_power_of_two().min(maximum.unwrap_or(u64::MAX));
    if desired > limit && setrlimit(Resource::Nofile, Rlimit { current: Some(desired), maximum }).is_ok() {
        limit = desired;
    }
    let max_tasks = limit.saturating_sub(RESERVED_FDS.min(limit / 2) + descriptors_for_api() as u64) / MIN_FDS_PER_TASK;
    if tasks > max_tasks {
        return Err(io::Error::other(format!(
            "the worker's limit of {limit} open files allows {max_tasks} tasks; raise it (LimitNOFILE= in the systemd \
             unit, or ulimit -Hn)"
        )));
    }
    Ok(())
}
