//! `longshore doctor`: probes every endpoint of the cluster, and reports how far each connection got and what to do.
//!
//! The probe disconnects after the handshake, before a session starts, so it does not disturb a running node with the
//! same configuration.

mod advice;
mod flows;
mod issuers;
mod json;

use super::explain;
use crate::run;
use longshore_cli::args::Globals;
use longshore_cli::args::local::ConfigFile;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format, Table};
use longshore_config::Config;
use longshore_discovery::{Discovery, DiscoveryError, Step};
use longshore_spawn::JoinSet;
use longshore_transport::{
    DialError, DialOptions, HandshakeError, Identity, Keyring, Secret, Stage, client_handshake, dial_traced,
};
use longshore_wire::Runtime;
use longshore_wire::handshake::VERSION;
use longshore_wire::{ClusterUri, Endpoint, NodeId, Role};
use longshore_worker::{compose_obstacles, generated_secrets, stored_node_id};
use std::time::Instant;
use ulid::Ulid;

/// The probe results for one URI in `cluster.discovery`.
struct UriReport {
    uri: ClusterUri,
    /// The DNS lookups made to resolve the URI.
    steps: Vec<Step>,
    result: Result<Vec<EndpointReport>, DiscoveryError>,
}

/// The probe result for one endpoint.
struct EndpointReport {
    endpoint: Endpoint,
    /// The connection stages that were attempted, in order. Only the last one can have failed.
    stages: Vec<Stage>,
    result: Result<(), ProbeError>,
}

/// The reason that the node cannot join through an endpoint.
enum ProbeError {
    Dial(DialError),
    Handshake {
        error: HandshakeError,
        /// Whether the handshake used TLS channel binding.
        channel_bound: bool,
    },
}

impl ProbeError {
    /// Returns the error message without the address, which is printed separately.
    fn message(&self) -> String {
        match self {
            Self::Dial(error) => error.reason(),
            Self::Handshake { error, .. } => error.to_string(),
        }
    }
}

/// Runs `longshore doctor`. Fails unless at least one endpoint accepts the configured node, and every issuer responds.
pub(crate) async fn doctor(args: &ConfigFile, globals: &Globals) -> anyhow::Result<()> {
    let format = globals.format();
    let config = run::load(args)?;
    match run::check_certificates(&config) {
        Ok(server_tls) => super::config::warn_if_ca_certificate(server_tls.as_ref()),
        Err(error) => {
            output::message(&format!(
                "cannot load the TLS certificates: {error}; a running node keeps using its old certificates, but would fail to restart"
            ));
        }
    }
    if config.has_role(Role::Worker) && config.worker.runtimes.contains(&Runtime::Compose) {
        for obstacle in longshore_spawn::spawn_blocking(compose_obstacles).await? {
            output::message(&format!("warning: this worker cannot run Compose projects: {obstacle}"));
        }
    }
    let discovery = Discovery::new(run::resolver_options(&config));
    let probe = Probe::new(&config)?;
    let mut reports = Vec::new();
    for uri in &config.cluster.discovery {
        reports.push(probe.check_uri(&discovery, uri).await);
    }
    let can_join = reports.iter().flat_map(UriReport::endpoints).any(|endpoint| endpoint.result.is_ok());
    let mut advice = advice::advice(&reports);
    if !can_join && probe_role(&config) == Role::Control {
        advice.push_str(" If this is the very first control node, start it with `longshore run --bootstrap`.");
    }
    let warnings = if can_join { flows::warnings(&config, globals).await } else { Vec::new() };
    let issuers = issuers::check(&config).await?;
    if format == Format::Json {
        output::json(&json::report(&reports, &advice, &warnings, &issuers))?;
    } else {
        print(&reports, format, &advice)?;
        issuers::print(&issuers)?;
    }
    for warning in &warnings {
        output::message(&format!("warning: {warning}"));
    }
    // The output already explains the failure, so the error has no message.
    let is_ok = can_join && issuers.iter().all(|issuer| issuer.ok);
    if is_ok { Ok(()) } else { Err(CliError::with_code(Exit::Unreachable as u8).into()) }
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
            output::line(&format!("No endpoint: {}\n", output::sanitize(&summarize_error(error))))?;
        }
        for endpoint in report.endpoints() {
            number += 1;
            output::line(&format!("{number}. {}", output::sanitize(&endpoint.endpoint.to_string())))?;
            endpoint.table(format).print_rows("   ")?;
            output::line("")?;
        }
    }
    output::line(advice)
}

/// Describes a discovery error without the DNS lookups, which are printed separately.
fn summarize_error(error: &DiscoveryError) -> String {
    match error {
        DiscoveryError::NotFound { .. } => "DNS has no address for this URI".to_owned(),
        DiscoveryError::Unreachable { reason, .. } => format!("DNS is not responding ({reason})"),
        other => other.to_string(),
    }
}

impl UriReport {
    fn endpoints(&self) -> &[EndpointReport] {
        self.result.as_deref().unwrap_or_default()
    }
}

impl EndpointReport {
    /// Returns the error message if the probe failed at `stage`.
    fn error_at(&self, stage: &Stage) -> Option<String> {
        if self.stages.last() != Some(stage) {
            return None;
        }
        self.result.as_ref().err().map(ProbeError::message)
    }

    /// Formats the connection stages of this endpoint as a table.
    fn table(&self, format: Format) -> Table {
        let mut table = Table::new(&["", "", "", ""], format == Format::Wide);
        for stage in &self.stages {
            let error = self.error_at(stage);
            let verdict = if error.is_some() { "FAILED" } else { "ok" };
            let detail = error.unwrap_or_else(|| stage.detail.clone());
            table.add_row(vec![
                stage.name.to_owned(),
                verdict.to_owned(),
                explain::format_elapsed(stage.duration),
                detail,
            ]);
        }
        table
    }
}

/// Returns the role to probe with. A node with both roles joins as a control node.
fn probe_role(config: &Config) -> Role {
    if config.has_role(Role::Control) { Role::Control } else { Role::Worker }
}

/// The connection check of `longshore doctor`, which dials and authenticates in the same way as the configured node.
#[derive(Clone)]
struct Probe {
    identity: Identity,
    keyring: Keyring,
    dial: DialOptions,
}

impl Probe {
    fn new(config: &Config) -> anyhow::Result<Self> {
        let role = probe_role(config);
        let configured = Secret::from_file(&config.auth.secret_file)?;
        let mut secret = configured;
        let mut stored_id = None;
        if role == Role::Worker {
            // After a rotation, a worker authenticates with a secret that it generated itself.
            if let Some(rotated) = generated_secrets(&config.node.data_dir, &config.auth.credential).into_iter().next()
            {
                secret = rotated;
            }
            // A worker's credential may be bound to its node id. A control node is probed with a random id instead,
            // because reusing its id would close the running node's session.
            stored_id = stored_node_id(&config.node.data_dir);
        }
        let node = stored_id.unwrap_or_else(|| NodeId::from(Ulid::generate()));
        Ok(Self {
            identity: Identity::new(node, role, config.cluster.name.clone(), crate::run::RELEASE),
            keyring: Keyring::new(secret, config.auth.credential.clone()),
            dial: run::dial_options(config)?,
        })
    }

    async fn check_uri(&self, discovery: &Discovery, uri: &ClusterUri) -> UriReport {
        let (steps, result) = match discovery.resolve(uri).await {
            Ok(resolution) => (resolution.steps, Ok(self.check_endpoints(resolution.endpoints).await)),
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

    /// Probes all endpoints concurrently, so that unreachable ones cost only one timeout in total.
    async fn check_endpoints(&self, endpoints: Vec<Endpoint>) -> Vec<EndpointReport> {
        let mut probes = JoinSet::new();
        for (number, endpoint) in endpoints.into_iter().enumerate() {
            let probe = self.clone();
            probes.spawn(async move { (number, probe.check_endpoint(endpoint).await) });
        }
        let mut reports = probes.join_all().await;
        reports.sort_by_key(|(number, _)| *number);
        reports.into_iter().map(|(_, report)| report).collect()
    }

    /// Probes an endpoint. Retries once if the handshake failed because key derivation was too slow, or if the endpoint
    /// has another route.
    async fn check_endpoint(&self, endpoint: Endpoint) -> EndpointReport {
        let (mut report, other_route) = self.try_endpoint(endpoint, &self.dial).await;
        if matches!(report.result, Err(ProbeError::Handshake { error: HandshakeError::SlowDerivation(_), .. })) {
            (report, _) = self.try_endpoint(report.endpoint, &self.dial).await;
        }
        if report.result.is_err()
            && let Some(options) = other_route
        {
            let (second, _) = self.try_endpoint(report.endpoint.clone(), &options).await;
            if second.result.is_ok() {
                return second;
            }
        }
        report
    }

    /// Dials an endpoint and performs the handshake once, recording each stage. Also returns the options for the route
    /// that the connection did not take, if there is one.
    async fn try_endpoint(&self, endpoint: Endpoint, options: &DialOptions) -> (EndpointReport, Option<DialOptions>) {
        let (dialed, mut stages) = dial_traced(&endpoint, options).await;
        let link = match dialed {
            Ok(link) => link,
            Err(error) => return (EndpointReport { endpoint, stages, result: Err(ProbeError::Dial(error)) }, None),
        };
        let other_route = options.other_route(&endpoint, &link);
        let started = Instant::now();
        let bound = link.info.exporter.is_some() && !link.info.cert_verified;
        let handshake = client_handshake(link, &self.identity, &self.keyring).await;
        let (detail, result) = match handshake {
            Ok(authenticated) => {
                let peer = &authenticated.peer;
                let detail = format!("control node {}, version {}, protocol {VERSION}", peer.node, peer.release);
                (detail, Ok(()))
            }
            Err(error) => (String::new(), Err(ProbeError::Handshake { error, channel_bound: bound })),
        };
        stages.push(Stage { name: "proof", duration: started.elapsed(), detail });
        (EndpointReport { endpoint, stages, result }, other_route)
    }
}
