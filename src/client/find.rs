//! Discovers a local node's API socket when the operator gives no address.

use crate::error::{Exit, Failed};
use crate::output::plain;
use crate::running;
use futures_util::future::join_all;
use longshore_api::{Client, cluster, health};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

/// How long a local control node may take to report which cluster it belongs to.
const ANSWER: Duration = Duration::from_secs(2);
/// How long a control node that is still starting may take to respond.
const STARTING: Duration = Duration::from_secs(15);
/// How long a node that has responded may take to create the link to its socket.
const LINKING: Duration = Duration::from_secs(2);

/// Returns the address of a local control node, or `None` if this user has access to none.
///
/// # Errors
/// Fails if the local control nodes belong to more than one cluster.
pub(super) async fn local_node() -> anyhow::Result<Option<String>> {
    one_cluster(running::sockets()).await
}

/// Like [`local_node`], but waits for a node that is starting. A node binds its API port before its socket is linked.
pub(super) async fn starting_node(api: &Client, timeout: Duration) -> anyhow::Result<Option<String>> {
    let answers = api.call(health::LIVE, []).timeout(timeout.min(STARTING)).send().await.is_ok();
    let deadline = Instant::now() + LINKING;
    loop {
        let found = local_node().await?;
        if found.is_some() || !answers || Instant::now() >= deadline {
            return Ok(found);
        }
        sleep(LINKING / 40).await;
    }
}

/// Like [`local_node`], but considers only the clusters of this user's `longshore dev`.
pub(super) async fn dev_node() -> anyhow::Result<Option<String>> {
    one_cluster(running::dev_sockets()).await
}

/// Returns the address of one live socket. Fails if the live sockets belong to more than one cluster.
async fn one_cluster(sockets: Vec<PathBuf>) -> anyhow::Result<Option<String>> {
    let mut living = Vec::new();
    for socket in sockets {
        if UnixStream::connect(&socket).await.is_ok() {
            living.push(format!("unix://{}", std::path::absolute(socket)?.display()));
        }
    }
    if living.len() < 2 {
        return Ok(living.pop());
    }
    let asking = living.iter().map(|target| async move {
        let status = Client::new(target).ok()?.call(cluster::STATUS, []).timeout(ANSWER).await.ok()?;
        // A node that has not joined yet has no id.
        Some((status.cluster_id?, (status.cluster, target.clone())))
    });
    let mut clusters: BTreeMap<_, _> = join_all(asking).await.into_iter().flatten().collect();
    if clusters.len() < 2 {
        return Ok(clusters.pop_first().map(|(_, (_, target))| target).or_else(|| living.pop()));
    }
    let lines = clusters.values().map(|(name, target)| format!("\n  --api {target}    # cluster {}", plain(name)));
    let lines: String = lines.collect();
    let why = "control nodes of several clusters run on this machine; choose one (or set LONGSHORE_API):";
    Err(Failed::usage(format!("{why}{lines}")).into())
}

/// Returns the socket of the local worker.
///
/// # Errors
/// Fails unless this user has access to exactly one worker.
pub(super) async fn local_worker() -> anyhow::Result<PathBuf> {
    let mut living = Vec::new();
    for socket in running::workers() {
        if UnixStream::connect(&socket).await.is_ok() {
            living.push(socket);
        }
    }
    match living.pop() {
        Some(only) if living.is_empty() => Ok(only),
        Some(last) => {
            let sockets: String =
                living.iter().chain([&last]).map(|socket| format!("\n  {}", socket.display())).collect();
            Err(Failed::usage(format!(
                "several workers run on this machine; name the socket of one with --socket:{sockets}"
            ))
            .into())
        }
        None => {
            let why = "no worker of this user runs on this machine; run this as the worker's user, or use `longshore node drain` on a control node";
            Err(Failed::new(Exit::Unreachable, why).into())
        }
    }
}

/// Lists the directories that [`local_node`] searches, for error messages.
pub(super) fn places() -> String {
    let folders = running::folders().into_iter().map(|folder| folder.display().to_string());
    folders.collect::<Vec<_>>().join(" and ")
}
