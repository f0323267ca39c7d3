//! Metrics of sessions: refused handshakes, ended sessions, live ones, and the bytes of all.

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

/// Counters since the start of this node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionMetrics {
    /// Handshakes that this node refused, by reason.
    refused: Family<Label, Counter>,
    /// Sessions that have ended, by the peer's role and the code of the reason.
    pub(super) ended: Family<[(&'static str, &'static str); 2], Counter>,
}

impl SessionMetrics {
    pub(super) fn refused(&self, error: &HandshakeError) {
        self.refused.get_or_create(&[("reason", reason(error))]).inc();
    }
}

/// Few words, and always the same: they are a label's values.
fn reason(error: &HandshakeError) -> &'static str {
    match error {
        HandshakeError::Timeout { .. } => "timeout",
        HandshakeError::Io { .. } | HandshakeError::Closed { .. } => "broken",
        HandshakeError::Refused { code, .. } => match code {
            RejectCode::Version => "version",
            RejectCode::Cluster => "cluster",
            RejectCode::Credential => "credential",
            RejectCode::Role => "role",
            RejectCode::SelfDialled => "self_dialled",
            RejectCode::Busy => "busy",
            RejectCode::Binding => "binding",
            RejectCode::Revoked => "revoked",
            RejectCode::NotAdmitted => "not_admitted",
            RejectCode::Protocol | RejectCode::Other(_) => "protocol",
        },
        _ => "protocol",
    }
}

/// Values that are looked up.
#[derive(Debug)]
struct Live {
    live_sessions: LiveSessions,
    traffic: Arc<Traffic>,
}

impl Collector for Live {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let sessions = Some(self.live_sessions.count());
        let help = "Authenticated sessions of workers and clients at this node.";
        write_gauges(&mut encoder, [("longshore_sessions", help, sessions)])?;
        let help = "Bytes over this node's sessions: the bulk of streams, and everything else.";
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
    pub(crate) fn register_metrics(&self, to: &mut Registry, traffic: Arc<Traffic>) {
        to.register(
            "longshore_handshakes_refused",
            "Peers that did not authenticate themselves at this node",
            self.metrics.refused.clone(),
        );
        to.register(
            "longshore_sessions_ended",
            "Sessions of workers and clients that have ended at this node, by the code of the reason",
            self.metrics.ended.clone(),
        );
        to.register_collector(Box::new(Live { live_sessions: self.clone(), traffic }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_count() {
        let metrics = SessionMetrics::default();
        let refused = |code| HandshakeError::Refused { code, message: String::new() };
        metrics.refused(&refused(RejectCode::Credential));
        metrics.refused(&refused(RejectCode::Credential));
        metrics.refused(&HandshakeError::Closed { waiting_for: "the proof" });
        let count = |reason| metrics.refused.get_or_create(&[("reason", reason)]).get();
        assert_eq!([count("broken"), count("credential")], [1, 2]);
    }
}
