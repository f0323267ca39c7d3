//! Session metrics: rejected handshakes, closed and live sessions, and bytes transferred.

use super::live_sessions::LiveSessions;
use crate::metrics::{Label, write_gauges};
use longshore_transport::{HandshakeError, Traffic};
use longshore_wire::handshake::RejectCode;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;

/// Counters since this node started. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionMetrics {
    /// Handshakes that this node rejected, by reason.
    rejected: Family<Label, Counter>,
    /// Counts closed sessions, by two metric labels: the peer's role and the code of the close reason.
    pub(super) closed: Family<[(&'static str, &'static str); 2], Counter>,
}

impl SessionMetrics {
    pub(super) fn record_rejection(&self, error: &HandshakeError) {
        self.rejected.get_or_create(&[("reason", reason_label(error))]).inc();
    }
}

/// Maps an error to a label value. The set of values must be small and stable.
fn reason_label(error: &HandshakeError) -> &'static str {
    match error {
        HandshakeError::Timeout { .. } => "timeout",
        HandshakeError::Io { .. } | HandshakeError::Closed { .. } => "broken",
        HandshakeError::RejectedLocally { code, .. } => match code {
            RejectCode::Version => "version",
            RejectCode::Cluster => "cluster",
            RejectCode::Credential => "credential",
            RejectCode::Role => "role",
            RejectCode::SelfDialed => "self_dialled",
            RejectCode::Cloned => "cloned",
            RejectCode::Busy => "busy",
            RejectCode::Binding => "binding",
            RejectCode::Revoked => "revoked",
            RejectCode::NotAdmitted => "not_admitted",
            RejectCode::Protocol | RejectCode::Other(_) => "protocol",
        },
        _ => "protocol",
    }
}

/// Collects the metrics that are read at scrape time.
#[derive(Debug)]
struct SessionCollector {
    live_sessions: LiveSessions,
    traffic: Arc<Traffic>,
}

impl Collector for SessionCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let sessions = Some(self.live_sessions.count());
        let help = "Number of authenticated worker and client sessions on this node.";
        write_gauges(&mut encoder, [("longshore_sessions", help, sessions)])?;
        let help = "Bytes transferred over this node's sessions, by direction and kind (bulk is stream data, control is everything else).";
        let mut bytes = encoder.encode_descriptor("longshore_session_bytes", help, None, MetricType::Counter)?;
        for (direction, kind, count) in self.traffic.counts() {
            let labels = [("direction", direction), ("kind", kind)];
            ConstCounter::new(count).encode(bytes.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl LiveSessions {
    /// Registers the metrics of all sessions.
    pub(crate) fn register_metrics(&self, registry: &mut Registry, traffic: Arc<Traffic>) {
        registry.register(
            "longshore_handshakes_refused",
            "Failed inbound handshakes on this node, by reason",
            self.metrics.rejected.clone(),
        );
        registry.register(
            "longshore_sessions_ended",
            "Closed worker and client sessions on this node, by role and reason",
            self.metrics.closed.clone(),
        );
        crate::collector::register(registry, SessionCollector { live_sessions: self.clone(), traffic });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_counted_by_reason() {
        let metrics = SessionMetrics::default();
        let rejection = |code| HandshakeError::RejectedLocally { code, message: String::new() };
        metrics.record_rejection(&rejection(RejectCode::Credential));
        metrics.record_rejection(&rejection(RejectCode::Credential));
        metrics.record_rejection(&HandshakeError::Closed { waiting_for: "the proof" });
        let count = |reason| metrics.rejected.get_or_create(&[("reason", reason)]).get();
        assert_eq!([count("broken"), count("credential")], [1, 2]);
    }
}
