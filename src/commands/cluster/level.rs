//! `longshore cluster level`. Uses only routes of release 0.1.0, so the hold can be set before any node is upgraded.

use crate::args::cluster::Level;
use crate::client::{Call, bytes};
use crate::commands::Remote;
use crate::error::{Exit, Failed};
use crate::output::{self, cell};
use hyper::Method;
use longshore_wire::level::{CURRENT, HOLD_KEY};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The key's value, for an operator who finds it in a list.
const NOTE: &str = "set by `longshore cluster level --hold`";
/// Time for the control nodes to register their levels after a release, so that the next command can use new features.
const RISE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(200);

pub(super) async fn level(remote: &Remote, args: &Level) -> anyhow::Result<()> {
    let (client, key) = (&remote.client, format!("/v1/kv/{HOLD_KEY}"));
    if args.hold {
        client.write(|| Call::new(Method::PUT, &key).body(bytes(NOTE))).await?;
    } else if args.release {
        exists(client.write(|| Call::new(Method::DELETE, &key)).await)?;
    }
    // This read is linearizable, so the status after it is current too.
    let held = exists(client.open(Call::get(&key)).await)?;
    let mut status = client.json(Call::get("/v1/cluster")).await?;
    let deadline = Instant::now() + RISE;
    while args.release && status["feature_level"].as_u64() < Some(CURRENT.into()) && Instant::now() < deadline {
        sleep(POLL).await;
        status = client.json(Call::get("/v1/cluster")).await?;
    }
    status["level_held"] = held.into();
    let shown = json!({"level": status["feature_level"], "held": held, "held_back_by": status["held_back_by"]});
    remote.print(&shown, |_| output::line(&format!("feature level {}", output::plain(&describe(&status)))))
}

/// The level in a cluster's status, and what keeps it from rising.
pub(super) fn describe(status: &Value) -> String {
    let level = cell(&status["feature_level"]);
    match cell(&status["held_back_by"]).as_str() {
        _ if status["level_held"] == true => format!("{level}, held; `longshore cluster level --release` lets it rise"),
        "-" => level,
        nodes => format!("{level}; it rises when these control nodes run the newest release: {nodes}"),
    }
}

fn exists<T>(result: anyhow::Result<T>) -> anyhow::Result<bool> {
    match result {
        Err(error) if error.downcast_ref().map(Failed::exit) == Some(Exit::NotFound as u8) => Ok(false),
        other => other.map(|_| true),
    }
}
