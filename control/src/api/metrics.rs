//! `/metrics`: what all rooms have registered, in the text format of OpenMetrics. And the API's own metrics.

mod cluster;

use super::events::Readers;
use super::{Api, Routes};
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::metrics::write_gauges;
use axum::http::{Method, StatusCode, header};
use longshore_api::{Raw, health};
use longshore_http::{Input, Problem, Reply};
use longshore_transport::{Budget, ServerTls};
use longshore_wire::{Code, Failure};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::fmt;
use std::time::Duration;

const FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(health::METRICS, metrics)
}

async fn metrics(api: Api, input: Input<0>) -> Result<Reply<Raw>, Problem> {
    let mut text = String::new();
    text::encode(&mut text, &api.metrics).map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
    // Scrapers name the formats that they accept, and may parse strictly.
    if input.parts.headers.get(header::ACCEPT).is_none_or(|accept| accept == "*/*") {
        text = with_help_for_totals(&text);
    }
    Ok(Reply::stream(text).header(header::CONTENT_TYPE, FORMAT).header(header::VARY, "accept"))
}

/// Repeats each counter's help under the name of its samples, where `promtool` and other readers of the older text format look for it.
fn with_help_for_totals(text: &str) -> String {
    let (mut out, mut help) = (String::with_capacity(text.len()), None);
    for line in text.split_inclusive('\n') {
        out.push_str(line);
        if let Some((name, help)) = help.filter(|_| line.ends_with(" counter\n")) {
            out.extend(["# HELP ", name, "_total ", help]);
        }
        help = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' '));
    }
    out
}

/// The API's requests since the start.
#[derive(Debug)]
pub(crate) struct RequestCounts {
    answered: Family<Answered, Counter>,
    seconds: Histogram,
}

/// Both have few values: methods that are not ours count as one.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Answered {
    method: &'static str,
    status: u16,
}

impl RequestCounts {
    /// Registers the counters, and the values that `own` looks up.
    pub(crate) fn new(registry: &mut Registry, own: ApiMetrics) -> Self {
        let (answered, seconds) = (Family::default(), Histogram::new(exponential_buckets(0.0005, 2.0, 15)));
        registry.register("longshore_api_requests", "Requests to this node's API", answered.clone());
        let help = "How long the API's answers take to begin";
        registry.register("longshore_api_request_seconds", help, seconds.clone());
        registry.register_collector(Box::new(own));
        Self { answered, seconds }
    }

    /// Counts a request.
    pub(super) fn count(&self, method: &Method, status: StatusCode, took: Duration) {
        let known = ["GET", "PUT", "POST", "DELETE", "PATCH", "HEAD"].into_iter().find(|name| *name == method.as_str());
        let answered = Answered { method: known.unwrap_or("other"), status: status.as_u16() };
        self.answered.get_or_create(&answered).inc();
        self.seconds.observe(took.as_secs_f64());
    }
}

/// Values of the API that are looked up.
#[derive(Debug)]
pub(crate) struct ApiMetrics {
    pub(crate) group: Group,
    pub(crate) readers: Readers,
    /// The certificate of this node, where it uses TLS.
    pub(crate) tls: Option<ServerTls>,
    /// What may be kept for callers, of each listener.
    pub(crate) api_memory: Vec<Budget>,
    /// What may be kept for workers and clients.
    pub(crate) session_memory: Budget,
}

impl Collector for ApiMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (state, now) = (self.group.state(), now_ms());
        let next = state.tokens().filter_map(|token| token.expires_ms).filter(|expires| *expires > now).min();
        let certificate = self.tls.as_ref().and_then(ServerTls::not_after).and_then(|end| u64::try_from(end).ok());
        let api_memory = self.api_memory.iter().map(|memory| memory.used() as u64).sum();
        let gauges = [
            ("longshore_api_memory_bytes", "Bytes that are kept for callers of the API.", Some(api_memory)),
            (
                "longshore_session_memory_bytes",
                "Bytes that are kept for workers and clients.",
                Some(self.session_memory.used() as u64),
            ),
            ("longshore_event_readers", "Readers of the events at this node.", Some(self.readers.count() as u64)),
            (
                "longshore_tls_certificate_not_after_seconds",
                "When this node's certificate ends (Unix time).",
                certificate,
            ),
            (
                "longshore_token_expiry_seconds",
                "When the next of the API's tokens expires (Unix time).",
                next.map(|expires| expires / 1000),
            ),
        ];
        write_gauges(&mut encoder, gauges)?;
        // A node that is cut off would report dead workers as up.
        if self.group.is_fresh() { cluster::write(&mut encoder, &state, now) } else { Ok(()) }
    }
}
