//! `exit`: stops the process when it receives its first event.

use super::{Connector, ConnectorSettings};
use crate::hub::{Context, Delivery, Phase};
use crate::prelude::*;
use anyhow::Result;
use serde::Deserialize;
use std::time::Duration;

/// The `exit` connector, which stops the flow. Event fields with the same names override its settings.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Exit {
    /// How long the flow keeps running before it stops, in nanoseconds.
    delay: Option<u64>,
    /// If false, only events that are already queued at a sink are delivered.
    graceful: Option<bool>,
}

impl Connector for Exit {
    fn new(settings: &ConnectorSettings) -> Result<Self> {
        settings.config()
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        context.mark_ready();
        while let Some(Delivery { event, ticket, .. }) = context.input().next().await {
            let overrides = event.elements().next().map(|(value, _)| value);
            if let Some(delay) = overrides.get_u64("delay").or(self.delay) {
                context.run_until(Phase::Draining, wait(context, Duration::from_nanos(delay))).await;
            }
            let is_graceful = overrides.get_bool("graceful").or(self.graceful).unwrap_or(true);
            context.hub.has_exited.set(true);
            context.hub.enter_phase(if is_graceful { Phase::Draining } else { Phase::Closing });
            ticket.ack();
        }
        Ok(())
    }
}

/// Waits for the delay, during which the connector must not appear blocked.
async fn wait(context: Context<'_>, mut remaining: Duration) {
    while !remaining.is_zero() {
        let step = remaining.min(Duration::from_secs(1));
        tokio::time::sleep(step).await;
        context.record_progress();
        remaining -= step;
    }
}
