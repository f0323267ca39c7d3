//! The output of `longshore doctor -o json`.

use super::issuers::IssuerReport;
use super::{EndpointReport, UriReport};
use crate::local::explain::{self, StepJson};
use longshore_wire::{ClusterUri, Transport};
use serde::Serialize;
use std::net::SocketAddr;

/// The top-level object of the `doctor` JSON output.
#[derive(Serialize)]
pub(super) struct Report<'a> {
    uris: Vec<Uri<'a>>,
    advice: &'a str,
    /// Advice on the cluster's flows.
    warnings: &'a [String],
    /// The result for each `[[login]]`.
    issuers: &'a [IssuerReport],
}

/// The DNS lookups and probe results for one URI in `cluster.discovery`.
#[derive(Serialize)]
struct Uri<'a> {
    uri: &'a ClusterUri,
    steps: Vec<StepJson<'a>>,
    /// The reason why the URI could not be resolved, if any.
    error: Option<String>,
    /// The probe result for each endpoint that the URI resolved to.
    candidates: Vec<Candidate>,
}

/// The probe result for one endpoint.
#[derive(Serialize)]
struct Candidate {
    endpoint: String,
    transport: Transport,
    address: SocketAddr,
    /// Whether the endpoint accepted this node's handshake.
    #[serde(rename = "lets_in")]
    accepted: bool,
    stages: Vec<Stage>,
}

/// The result of one connection stage, such as the TLS handshake.
#[derive(Serialize)]
struct Stage {
    /// The name of the connection stage.
    stage: &'static str,
    ok: bool,
    /// The duration of the stage in milliseconds.
    ms: f64,
    detail: String,
}

/// Converts the probe results and the advice to the JSON output of `longshore doctor`.
pub(super) fn report<'a>(
    reports: &'a [UriReport],
    advice: &'a str,
    warnings: &'a [String],
    issuers: &'a [IssuerReport],
) -> Report<'a> {
    let uris = reports.iter().map(|report| Uri {
        uri: &report.uri,
        steps: report.steps.iter().map(explain::json).collect(),
        error: report.result.as_ref().err().map(ToString::to_string),
        candidates: report.endpoints().iter().map(candidate).collect(),
    });
    Report { uris: uris.collect(), advice, warnings, issuers }
}

/// Converts an endpoint's probe result to its JSON form.
fn candidate(report: &EndpointReport) -> Candidate {
    let stages = report.stages.iter().map(|stage| {
        let error = report.error_at(stage);
        let ok = error.is_none();
        let detail = error.unwrap_or_else(|| stage.detail.clone());
        Stage { stage: stage.name, ok, ms: stage.duration.as_secs_f64() * 1e3, detail }
    });
    Candidate {
        endpoint: report.endpoint.to_string(),
        transport: report.endpoint.transport,
        address: report.endpoint.address,
        accepted: report.result.is_ok(),
        stages: stages.collect(),
    }
}
