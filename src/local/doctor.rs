//! `longshore doctor`: tries every endpoint of the cluster, and says how far it got and what to do.
//!
//! It authenticates with a random node id and disconnects before a session begins, so a running node with the same configuration
//! is not disturbed.

mod advice;
mod json;

use super::explain;
use crate::args::local::ConfigFile;
use crate::error::{Exit, Failed};
use crate::output::{self, Format, Table};
use crate::run;
use longshore_config::Config;
use longshore_discovery::{Discovery, DiscoveryError, Step};
use longshore_transport::{
    DialError, DialOptions, HandshakeError, Identity, Keyring, Secret, Stage, client_handshake, dial_traced,
};
use longshore_wire::handshake::VERSION;
use longshore_wire::{ClusterUri, Endpoint, NodeId, Role};
use longshore_worker::{own_secrets, stored_node_id};
use std::time::Instant;
use tokio::task::JoinSet;
use ulid::Ulid;

/// What one URI of the configuration leads to.
struct UriReport {
    uri: ClusterUri,
    steps: Vec<Step>,
    result: Result<Vec<EndpointReport>, DiscoveryError>,
}

/// What happened at one endpoint.
struct EndpointReport {
    endpoint: Endpoint,
    /// What was done, in order; the last one may have failed.
    stages: Vec<Stage>,
    result: Result<(), Problem>,
}

/// Why the node cannot join through an endpoint.
enum Problem {
    Dial(DialError),
    Proof {
        error: HandshakeError,
        /// Whether the proof covered the TLS connection.
        bound: bool,
    },
}

impl Problem {
    /// What went wrong, without the address, which is shown above.
    fn text(&self) -> String {
        match self {
            Self::Dial(error) => error.reason(),
            Self::Proof { error, .. } => error.to_string(),
        }
    }
}

pub(crate) async fn doctor(args: &ConfigFile, format: Format) -> anyhow::Result<()> {
    let config = run::load(args)?;
    match run::check_certificates(&config) {
        Ok(shown) => super::config::warn_of_ca(shown.as_ref()),
        Err(error) => {
            output::say(&format!("certificates: {error}; a running node keeps the old ones, but a new start fails"));
        }
    }
    let discovery = Discovery::new(run::resolver(&config));
    let probe = Probe::new(&config)?;
    let mut reports = Vec::new();
    for uri in &config.cluster.discovery {
        reports.push(probe.check_uri(&discovery, uri).await);
    }
    let can_join = reports.iter().flat_map(UriReport::endpoints).any(|endpoint| endpoint.result.is_ok());
    let mut advice = advice::advice(&reports);
    if !can_join && role(&config) == Role::Control {
        advice.push_str(" If it is the very first control node, start it with `longshore run --bootstrap`.");
    }
    match format {
        Format::Json => output::json(&json::report(&reports, &advice))?,
        _ => print(&reports, format, &advice)?,
    }
    // The advice says why.
    if can_join { Ok(()) } else { Err(Failed::with_code(Exit::Unreachable as u8).into()) }
}

fn print(reports: &[UriReport], format: Format, advice: &str) -> anyhow::Result<()> {
    let mut number = 0;
    for report in reports {
        output::line(&format!("{}\n", report.uri))?;
        if !report.steps.is_empty() {
            explain::table(&report.steps, format).print()?;
            output::line("")?;
        }
        if let Err(error) = &report.result {
            output::line(&format!("No endpoint: {}\n", output::plain(&short(error))))?;
        }
        for endpoint in report.endpoints() {
            number += 1;
            output::line(&format!("{number}. {}", output::plain(&endpoint.endpoint.to_string())))?;
            endpoint.table(format).print_rows("   ")?;
            output::line("")?;
        }
    }
    output::line(advice)
}

/// Why there is no endpoint, without the questions, which are shown above.
fn short(error: &DiscoveryError) -> String {
    match error {
        DiscoveryError::NotFound { .. } => "DNS has no address".to_owned(),
        DiscoveryError::Unreachable { reason, .. } => format!("DNS does not answer ({reason})"),
        other => other.to_string(),
    }
}

impl UriReport {
    fn endpoints(&self) -> &[EndpointReport] {
        self.result.as_deref().unwrap_or_default()
    }
}

impl EndpointReport {
    fn failed(&self, stage: &Stage) -> Option<String> {
        let last = self.stages.last() == Some(stage);
        self.result.as_ref().err().filter(|_| last).map(Problem::text)
    }

    fn table(&self, format: Format) -> Table {
        let mut table = Table::new(&["", "", "", ""], format == Format::Wide);
        for stage in &self.stages {
            let failed = self.failed(stage);
            let verdict = if failed.is_some() { "FAILED" } else { "ok" };
            let detail = failed.unwrap_or_else(|| stage.detail.clone());
            table.row(vec![stage.name.to_owned(), verdict.to_owned(), explain::took(stage.took), detail]);
        }
        table
    }
}

/// The role to check. A node with both roles joins as a control node.
fn role(config: &Config) -> Role {
    if config.has_role(Role::Control) { Role::Control } else { Role::Worker }
}

/// Connects as the node would.
#[derive(Clone)]
struct Probe {
    identity: Identity,
    keyring: Keyring,
    dial: DialOptions,
}

impl Probe {
    fn new(config: &Config) -> anyhow::Result<Self> {
        let role = role(config);
        let configured = Secret::from_file(&config.auth.secret_file)?;
        // After a rotation a worker proves a secret that it has made itself.
        let own = (role == Role::Worker).then(|| own_secrets(&config.node.data_dir, &config.auth.credential));
        let secret = own.into_iter().flatten().next().unwrap_or(configured);
        // A worker's credential may belong to its node id. A control node's id would end the session of the one that runs.
        let known = stored_node_id(&config.node.data_dir).filter(|_| role == Role::Worker);
        let node = known.unwrap_or_else(|| NodeId::from(Ulid::generate()));
        Ok(Self {
            identity: Identity::new(node, role, config.cluster.name.clone(), crate::run::RELEASE),
            keyring: Keyring::new(secret, config.auth.credential.clone()),
            dial: run::dial_options(config)?,
        })
    }

    async fn check_uri(&self, discovery: &Discovery, uri: &ClusterUri) -> UriReport {
        let (steps, result) = match discovery.resolve(uri).await {
            Ok(found) => (found.steps, Ok(self.check_endpoints(found.endpoints).await)),
            Err(mut error) => {
                let steps = match &mut error {
                    DiscoveryError::NotFound { steps, .. } | DiscoveryError::Unreachable { steps, .. } => {
                        std::mem::take(steps)
                    }
                    _ => Vec::new(),
                };
                (steps, Err(error))
            }
        };
        UriReport { uri: uri.clone(), steps, result }
    }

    /// Checks all endpoints at once, so that dead ones cost only one timeout.
    async fn check_endpoints(&self, endpoints: Vec<Endpoint>) -> Vec<EndpointReport> {
        let mut checking = JoinSet::new();
        for (number, endpoint) in endpoints.into_iter().enumerate() {
            let probe = self.clone();
            checking.spawn(async move { (number, probe.check_endpoint(endpoint).await) });
        }
        let mut reports = checking.join_all().await;
        reports.sort_by_key(|(number, _)| *number);
        reports.into_iter().map(|(_, report)| report).collect()
    }

    async fn check_endpoint(&self, endpoint: Endpoint) -> EndpointReport {
        let report = self.try_endpoint(endpoint).await;
        match report.result {
            Err(Problem::Proof { error: HandshakeError::SlowDerivation(_), .. }) => {
                self.try_endpoint(report.endpoint).await
            }
            _ => report,
        }
    }

    async fn try_endpoint(&self, endpoint: Endpoint) -> EndpointReport {
        let (dialled, mut stages) = dial_traced(&endpoint, &self.dial).await;
        let link = match dialled {
            Ok(link) => link,
            Err(error) => return EndpointReport { endpoint, stages, result: Err(Problem::Dial(error)) },
        };
        let begun = Instant::now();
        let bound = link.info.exporter.is_some() && !link.info.certified;
        let proven = client_handshake(link, &self.identity, &self.keyring).await;
        let (detail, result) = match proven {
            Ok(proven) => {
                let peer = &proven.peer;
                let who = format!("control node {}, version {}, protocol {VERSION}", peer.node, peer.release);
                (who, Ok(()))
            }
            Err(error) => (String::new(), Err(Problem::Proof { error, bound })),
        };
        stages.push(Stage { name: "proof", took: begun.elapsed(), detail });
        EndpointReport { endpoint, stages, result }
    }
}
