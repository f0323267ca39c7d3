//! `metronome`: emits an event at a fixed interval. Ticks that are missed during a pause are skipped.

use super::shared::local_origin;
use super::{Connector, ConnectorSettings, InputPorts};
use crate::event::Port;
use crate::hub::{Context, Outlet, Phase};
use crate::prelude::*;
use anyhow::Result;
use serde::Deserialize;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tremor_common::time::nanotime;

/// The `metronome` connector, which emits an event at a fixed interval.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Metronome {
    /// The interval in nanoseconds.
    interval: NonZeroU64,
}

impl Connector for Metronome {
    fn new(settings: &ConnectorSettings) -> Result<Self> {
        settings.config()
    }

    fn inputs(&self) -> InputPorts {
        &[]
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let _busy = context.busy_guard();
        context.mark_ready();
        let mut outlet = Outlet::new(context, local_origin("tremor-metronome", Some(self.interval.to_string())));
        let mut timer = interval(Duration::from_nanos(self.interval.get()));
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        timer.reset();
        let emit_ticks = async {
            for id in 0..=u64::MAX {
                timer.tick().await;
                context.wait_to_emit().await;
                let value = literal!({"connector": "metronome", "ingest_ns": nanotime(), "id": id});
                outlet.emit(Port::Out, value, Value::object()).await;
            }
        };
        context.run_until(Phase::Draining, emit_ticks).await;
        Ok(())
    }
}
