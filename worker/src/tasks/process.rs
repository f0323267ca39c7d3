//! What the other layers need of the operating system: processes, and their cgroups and mounts.

pub(super) mod account;
pub(super) mod bind_mounts;
pub(super) mod cgroup;
pub(super) mod foreign_binary;
mod identity;
pub(super) mod launch_spec;
pub(super) mod lifecycle;
pub(super) mod output_tail;
pub(super) mod systemd;

pub(crate) use identity::{
    Process, ProcessTree, descendants, exit_code, group_states, has_env, kill_user_processes, oldest,
    pids_with_argument, pids_with_env, read_live, signal_group, signal_process, stat,
};
pub(crate) use launch_spec::inherited_env;

use std::io;

/// Runs blocking file I/O on Tokio's blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    longshore_spawn::spawn_blocking(work).await.map_err(io::Error::other)?
}
