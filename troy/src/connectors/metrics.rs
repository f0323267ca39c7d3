//! `metrics`: emits the counters of all pipelines and connectors that set `metrics_interval_s`, as events.

use super::shared::local_origin;
use super::{Connector, ConnectorSettings, InputPorts};
use crate::event::Port;
use crate::hub::{Context, Outlet, Phase};
use crate::prelude::*;
use anyhow::Result;
use serde::Deserialize;
use std::time::Duration;

/// The `metrics` connector, which emits the flow's counters as events.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Metrics {}

impl Connector for Metrics {
    fn new(settings: &ConnectorSettings) -> Result<Self> {
        settings.config()
    }

    fn inputs(&self) -> InputPorts {
        &[]
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        context.mark_ready();
        let mut outlet = Outlet::new(context, local_origin("tremor-metrics", None));
        let measure = async {
            for second in 1..=u64::MAX {
                tokio::time::sleep(Duration::from_secs(1)).await;
                for measurement in context.hub.measurements(second) {
                    outlet.emit(Port::Out, measurement, Value::object()).await;
                }
            }
        };
        context.run_until(Phase::Draining, measure).await;
        Ok(())
    }
}
