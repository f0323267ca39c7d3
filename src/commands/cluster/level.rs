//! `longshore cluster level`. Uses only routes of release 0.1.0, so the hold can be set before any node is upgraded.

use crate::args::cluster::Level;
use crate::commands::Remote;
use crate::output::{self, cell};
use longshore_api::cluster::{self, ClusterStatus};
use longshore_api::{Code, Consistency, Error, ReadQuery, kv};
use longshore_wire::level::{CURRENT, FLEET, HOLD_KEY};
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The key's value, for an operator who finds it in a list.
const NOTE: &str = "set by `longshore cluster level --hold`";
/// Time for the control nodes to register their levels after a release, so that the next command can use new features.
const RISE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(200);

#[derive(Serialize)]
struct LevelReport<'a> {
    level: u32,
    held: bool,
    held_back_by: &'a [String],
}

pub(super) async fn level(remote: &Remote, args: &Level) -> anyhow::Result<()> {
    if args.hold {
        remote.api.call(kv::PUT, [HOLD_KEY]).bytes(NOTE).await?;
    } else if args.release {
        exists(remote.api.call(kv::DELETE, [HOLD_KEY]).await)?;
    }
    // This read is linearizable, so the status after it is current too.
    let held = exists(remote.api.call(kv::GET, [HOLD_KEY]).send().await)?;
    let mut status = remote.api.call(cluster::STATUS, []).await?;
    let deadline = Instant::now() + RISE;
    while args.release && status.feature_level < CURRENT && Instant::now() < deadline {
        sleep(POLL).await;
        status = remote.api.call(cluster::STATUS, []).await?;
    }
    status.level_held = held;
    let shown = LevelReport { level: status.feature_level, held, held_back_by: &status.held_back_by };
    remote.print(&shown, |_| output::line(&format!("feature level {}", output::plain(&describe(&status)))))
}

/// The status of release 0.1.0 does not tell, so the key is read. A local read works without a quorum.
pub(super) async fn is_held(remote: &Remote, status: &ClusterStatus) -> bool {
    let key = remote.api.call(kv::GET, [HOLD_KEY]).query(&ReadQuery { consistency: Consistency::Local });
    status.level_held || (status.feature_level <= FLEET && key.send().await.is_ok())
}

/// The level in a cluster's status, and what keeps it from rising.
pub(super) fn describe(status: &ClusterStatus) -> String {
    let level = cell(&status.feature_level);
    match cell(&status.held_back_by).as_str() {
        _ if status.level_held => format!("{level}, held; `longshore cluster level --release` lets it rise"),
        "-" => level,
        nodes => format!("{level}; it rises when these control nodes run the newest release: {nodes}"),
    }
}

fn exists<T>(result: Result<T, Error>) -> Result<bool, Error> {
    match result {
        Err(error) if error.code() == Code::NotFound => Ok(false),
        other => other.map(|_| true),
    }
}
