//! Follows the engine's events about a project's containers.

use super::Project;
use crate::tasks::runtimes::engine::Error;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// The events that can change a container's description. Each health check causes three others. Podman has its own
/// names for two.
const ACTIONS: [&str; 12] = [
    "create",
    "start",
    "kill",
    "die",
    "died",
    "stop",
    "pause",
    "unpause",
    "rename",
    "destroy",
    "remove",
    "health_status",
];

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Event {
    pub(super) action: Action,
    pub(super) actor: Actor,
    #[serde(rename = "timeNano")]
    unix_nanos: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    /// The engine has sent a signal, on request.
    Kill,
    #[serde(alias = "died")]
    Die,
    /// A request to stop the container has finished.
    Stop,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Actor {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(rename = "Attributes")]
    attributes: BTreeMap<String, String>,
}

impl Event {
    pub(super) fn time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.unix_nanos)
    }

    /// Returns the attribute `exitCode` or `signal`.
    pub(super) fn number(&self, name: &str) -> Option<i32> {
        self.actor.attributes.get(name)?.parse().ok()
    }
}

impl Project {
    /// Returns the events from `since` on, as far as the engine remembers them. The stream ends with the engine.
    pub(super) async fn events(&self, since: SystemTime) -> Result<BoxStream<'static, Result<Event, Error>>, Error> {
        let filters = json!({"type": ["container"], "label": [self.label()], "event": ACTIONS});
        let request = self.engine.get("/events").query("filters", &filters.to_string());
        let lines = request.query("since", &timestamp(since)).send().await?.lines();
        Ok(lines.map_ok(|line| serde_json::from_str(&line).unwrap_or_default()).boxed())
    }
}

/// Formats a time for the engine's parameter `since`.
pub(super) fn timestamp(time: SystemTime) -> String {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{}.{:09}", elapsed.as_secs(), elapsed.subsec_nanos())
}
