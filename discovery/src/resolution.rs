//! The result of resolving a URI: the endpoints, and a trace of the queries that produced them.

use longshore_wire::uri::DEFAULT_WS_PATH;
use longshore_wire::{ClusterUri, Endpoint, Transport};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

/// Endpoints in the order in which to try them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolution {
    /// The endpoints, in the order in which to try them. Never empty in a successful result.
    pub endpoints: Vec<Endpoint>,
    /// The records that led to each endpoint, in the order of `endpoints`: `["NAPTR …", "SRV …", "A …"]`; empty for an
    /// IP address in the URI.
    pub trails: Vec<Vec<String>>,
    /// Every query in order, with its outcome.
    pub steps: Vec<Step>,
    /// Whether DNS failed, in which case endpoints may be missing or come from the cache.
    pub stale: bool,
}

impl Resolution {
    /// Creates a resolution with a single unresolved endpoint, for a proxy to resolve.
    pub(crate) fn deferred_to_proxy(uri: &ClusterUri, reason: String) -> Self {
        let transport = uri.transport.unwrap_or(Transport::Tls);
        let port = uri.port.unwrap_or_else(|| transport.default_port());
        let endpoint = Endpoint {
            transport,
            address: SocketAddr::from(([0, 0, 0, 0], port)),
            host: uri.host.trim_end_matches('.').to_owned(),
            path: uri.path.clone().unwrap_or_else(|| DEFAULT_WS_PATH.to_owned()),
            tls_verify: uri.tls_verify,
        };
        let trails = vec![vec!["the proxy resolves the name".to_owned()]];
        let step = Step {
            query: uri.to_string(),
            outcome: Outcome::Failed(reason),
            aliases: Vec::new(),
            ttl: None,
            note: Some("the proxy will resolve the name"),
        };
        Self { endpoints: vec![endpoint], trails, steps: vec![step], stale: false }
    }

    /// Appends the endpoints of `other` that are not present yet, and all of its steps.
    pub(crate) fn append(&mut self, other: Self) {
        for (endpoint, trail) in other.endpoints.into_iter().zip(other.trails) {
            self.add(endpoint, trail);
        }
        self.steps.extend(other.steps);
        self.stale |= other.stale;
    }

    /// Adds an endpoint with the DNS records that led to it, unless the endpoint is already present.
    pub(crate) fn add(&mut self, endpoint: Endpoint, trail: Vec<String>) {
        if !self.endpoints.contains(&endpoint) {
            self.endpoints.push(endpoint);
            self.trails.push(trail);
        }
    }
}

/// One DNS query and its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The query, for example `SRV _longshore._tls.cluster.test`.
    pub query: String,
    /// The records that the query returned, or the reason why it returned none.
    pub outcome: Outcome,
    /// The aliases (CNAME) of the name, in order.
    pub aliases: Vec<String>,
    /// How long the answer is valid.
    pub ttl: Option<Duration>,
    /// An explanation for the user: how the records are ordered, or what happens next.
    pub note: Option<&'static str>,
}

/// The outcome of a DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The records found, in the order in which they are used.
    Records(Vec<AnnotatedRecord>),
    /// There are no records, for the given reason.
    Missing(String),
    /// No server responded, for the given reason.
    Failed(String),
}

/// A DNS record, and how the resolution used it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnotatedRecord {
    /// The record's data in zone file syntax.
    pub record: String,
    /// What the record is used for, or why it is skipped.
    pub remark: String,
    /// Whether the resolution ignored this record. `remark` then gives the reason.
    pub skipped: bool,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.query)?;
        match &self.outcome {
            Outcome::Records(records) => {
                let descriptions = records.iter().map(|entry| {
                    if entry.skipped { format!("{} ({})", entry.record, entry.remark) } else { entry.record.clone() }
                });
                f.write_str(&descriptions.collect::<Vec<_>>().join(", "))
            }
            Outcome::Missing(reason) => f.write_str(reason),
            Outcome::Failed(reason) => write!(f, "failed: {reason}"),
        }
    }
}
