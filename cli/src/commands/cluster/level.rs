//! `longshore cluster level`: shows, pins and unpins the feature level.

use crate::args::cluster::Level;
use crate::common::{Remote, floor};
use crate::output::{self, cell};
use longshore_api::cluster::{self, ClusterStatus};
use longshore_api::{Code, Error, kv};
use longshore_wire::level::{CURRENT, PIN_KEY};
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The value of the KV key that pins the cluster's feature level. It explains the key to an operator who finds it in a
/// listing.
const PIN_VALUE: &str = "set by `longshore cluster level --hold`";
/// How long `--release` waits for the feature level to rise, so that the next command can use the new features.
const LEVEL_RAISE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The JSON output of `longshore cluster level`.
#[derive(Serialize)]
struct LevelReport<'a> {
    /// The cluster's current feature level.
    level: u32,
    /// Whether an operator has prevented the feature level from rising.
    held: bool,
    /// The control nodes whose release is too old for a higher feature level.
    held_back_by: &'a [String],
}

/// Runs `longshore cluster level`: pins or unpins the level if requested, then prints the feature level.
pub(super) async fn level(remote: &Remote, args: &Level) -> anyhow::Result<()> {
    if args.hold {
        floor::checked_level(&remote.api).await?;
        remote.api.call(kv::PUT, [PIN_KEY]).bytes(PIN_VALUE).await?;
    } else if args.release {
        key_exists(remote.api.call(kv::DELETE, [PIN_KEY]).await)?;
    }
    // This read is linearizable, so the status after it is current too.
    let is_pinned = key_exists(remote.api.call(kv::GET, [PIN_KEY]).send().await)?;
    let mut status = remote.api.call(cluster::STATUS, []).await?;
    let deadline = Instant::now() + LEVEL_RAISE_TIMEOUT;
    while args.release && status.feature_level < CURRENT && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        status = remote.api.call(cluster::STATUS, []).await?;
    }
    status.level_held = is_pinned;
    let report = LevelReport { level: status.feature_level, held: is_pinned, held_back_by: &status.held_back_by };
    remote.print(&report, |_| output::line(&format!("feature level {}", output::sanitize(&describe(&status)))))
}

/// Describes the cluster's feature level, and what prevents it from rising.
pub(super) fn describe(status: &ClusterStatus) -> String {
    let level = cell(&status.feature_level);
    match cell(&status.held_back_by).as_str() {
        _ if status.level_held => {
            format!("{level}, pinned; run `longshore cluster level --release` to allow a higher level")
        }
        "-" => level,
        nodes => format!("{level}; the level will rise once these control nodes run the newest release: {nodes}"),
    }
}

/// Maps success to `true` and a `NotFound` error to `false`.
fn key_exists<T>(result: Result<T, Error>) -> Result<bool, Error> {
    match result {
        Err(error) if error.code() == Code::NotFound => Ok(false),
        other => other.map(|_| true),
    }
}
