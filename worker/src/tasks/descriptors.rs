//! Keeps tasks from using up the file descriptors that the worker needs to connect and to run commands.
//!
//! The soft limit rises only as far as the tasks need it, and tasks get the original one: some programs still use select(2).

use longshore_transport::descriptors_for_api;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::sync::LazyLock;

/// For sessions, downloads, commands and files.
const RESERVED: u64 = 96;
/// The app socket, the connection to the guard, and the guard's pidfd. Connections to app sockets have a share of their own.
const PER_TASK: u64 = 3;
/// The soft limit for each task, where the hard one allows it. A quarter is for connections to app sockets.
const WANTED_PER_TASK: u64 = 16;

/// The soft limit before the first task.
pub(super) static ORIGINAL: LazyLock<Option<u64>> = LazyLock::new(|| getrlimit(Resource::Nofile).current);

/// Makes room for so many running tasks.
///
/// # Errors
/// If the hard limit is too low.
pub(super) fn provide(tasks: usize) -> io::Result<()> {
    LazyLock::force(&ORIGINAL);
    let (tasks, Rlimit { current, maximum }) = (tasks as u64, getrlimit(Resource::Nofile));
    let Some(mut limit) = current else { return Ok(()) };
    let wanted = (RESERVED + tasks * WANTED_PER_TASK).next_power_of_two().min(maximum.unwrap_or(u64::MAX));
    if wanted > limit && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_ok() {
        limit = wanted;
    }
    let most = limit.saturating_sub(RESERVED.min(limit / 2) + descriptors_for_api() as u64) / PER_TASK;
    if tasks > most {
        return Err(io::Error::other(format!(
            "the worker's limit of {limit} open files allows {most} tasks; raise it (LimitNOFILE= in the systemd unit, or ulimit -Hn)"
        )));
    }
    Ok(())
}
