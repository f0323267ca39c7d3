//! Discovers a local node's API socket when the operator gives no address.

use crate::error::{CliError, Exit};
use crate::output::sanitize;
use crate::running;
use futures_util::future::join_all;
use longshore_api::{Client, cluster, health};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

/// How long a local control node may take to report which cluster it belongs to.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a control node that is still starting may take to respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node that has responded may take to create the symlink through which the CLI finds its Unix socket.
const SOCKET_LINK_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the address of a local control node, or `None` if this user has access to none.
///
/// # Errors
/// Fails if the local control nodes belong to more than one cluster.
pub(super) async fn local_node() -> anyhow::Result<Option<String>> {
    select_node(running::control_sockets()).await
}

/// Like [`local_node`], but waits for a node that is starting. A node binds its API port before it creates the symlink to its Unix socket.
pub(super) async fn wait_for_starting_node(api: &Client, timeout: Duration) -> anyhow::Result<Option<String>> {
    let is_live = api.call(health::LIVE, []).timeout(timeout.min(STARTUP_TIMEOUT)).send().await.is_ok();
    let deadline = Instant::now() + SOCKET_LINK_TIMEOUT;
    loop {
        let found = local_node().await?;
        if found.is_some() || !is_live || Instant::now() >= deadline {
            return Ok(found);
        }
        sleep(SOCKET_LINK_TIMEOUT / 40).await;
    }
}

/// Like [`local_node`], but considers only the clusters of this user's `longshore dev`.
pub(super) async fn dev_node() -> anyhow::Result<Option<String>> {
    select_node(running::dev_sockets()).await
}

/// Returns the address of one live socket. Fails if the live sockets belong to more than one cluster.
async fn select_node(sockets: Vec<PathBuf>) -> anyhow::Result<Option<String>> {
    let mut live = Vec::new();
    for socket in sockets {
        if UnixStream::connect(&socket).await.is_ok() {
            live.push(format!("unix://{}", std::path::absolute(socket)?.display()));
        }
    }
    if live.len() < 2 {
        return Ok(live.pop());
    }
    let requests = live.iter().map(|target| async move {
        let status = Client::new(target).ok()?.call(cluster::STATUS, []).timeout(STATUS_TIMEOUT).await.ok()?;
        // A node that has not joined yet has no id.
        Some((status.cluster_id?, (status.cluster, target.clone())))
    });
    let mut clusters: BTreeMap<_, _> = join_all(requests).await.into_iter().flatten().collect();
    if clusters.len() < 2 {
        return Ok(clusters.pop_first().map(|(_, (_, target))| target).or_else(|| live.pop()));
    }
    let lines = clusters.values().map(|(name, target)| format!("\n  --api {target}    # cluster {}", sanitize(name)));
    let lines: String = lines.collect();
    let message = "control nodes of several clusters run on this machine; choose one (or set LONGSHORE_API):";
    Err(CliError::usage(format!("{message}{lines}")).into())
}

/// Returns the socket of the local worker.
///
/// # Errors
/// Fails unless this user has access to exactly one worker.
pub(super) async fn local_worker() -> anyhow::Result<PathBuf> {
    let mut live = Vec::new();
    for socket in running::worker_sockets() {
        if UnixStream::connect(&socket).await.is_ok() {
            live.push(socket);
        }
    }
    match live.pop() {
        Some(only) if live.is_empty() => Ok(only),
        Some(last) => {
            let sockets: String =
                live.iter().chain([&last]).map(|socket| format!("\n  {}", socket.display())).collect();
            Err(CliError::usage(format!("several workers run on this machine; select one with --socket:{sockets}"))
                .into())
        }
        None => {
            let message = "no worker of this user runs on this machine; run this as the worker's user, or use `longshore node drain` on a control node";
            Err(CliError::new(Exit::Unreachable, message).into())
        }
    }
}

/// Lists the directories that [`local_node`] searches, for error messages.
pub(super) fn searched_dirs() -> String {
    let dirs = running::registry_dirs().into_iter().map(|dir| dir.display().to_string());
    dirs.collect::<Vec<_>>().join(" and ")
}
