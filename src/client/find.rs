//! Finds the API when the operator names no address.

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

/// Time for a control node of this machine to say which cluster it belongs to.
const ANSWER: Duration = Duration::from_secs(2);
/// Time for one that is starting to answer, and then to write the link to its socket.
const STARTING: Duration = Duration::from_secs(15);
const LINKING: Duration = Duration::from_secs(2);

/// The address of a control node that runs on this machine; `None` if there is none that this user may command.
///
/// # Errors
/// When there are nodes of several clusters.
pub(super) async fn local_node() -> anyhow::Result<Option<String>> {
    one_cluster(running::sockets()).await
}

/// The same for a node that is starting: it has the port of `api` before it can be found.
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

/// The same among the clusters of this user's `longshore dev`.
pub(super) async fn dev_node() -> anyhow::Result<Option<String>> {
    one_cluster(running::dev_sockets()).await
}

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
    let why = "control nodes of several clusters run on this machine; say which one you mean (or set LONGSHORE_API):";
    Err(Failed::usage(format!("{why}{lines}")).into())
}

/// The worker that runs on this machine.
///
/// # Errors
/// When there is none that this user may command, or several.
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
            let why = "no worker of this user runs on this machine; use the user that runs it, or `longshore node drain` on a control node";
            Err(Failed::new(Exit::Unreachable, why).into())
        }
    }
}

/// Where [`local_node`] looks.
pub(super) fn places() -> String {
    let folders = running::folders().into_iter().map(|folder| folder.display().to_string());
    folders.collect::<Vec<_>>().join(" and ")
}
