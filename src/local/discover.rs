//! `longshore discover`: shows the DNS lookups for a cluster URI and the resulting endpoints.

use super::explain;
use longshore_cli::args::local::Discover;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format, Table};
use longshore_discovery::{Discovery, DiscoveryError, Resolution, ResolverOptions, Step};
use longshore_wire::{Endpoint, Transport};
use serde::Serialize;
use std::net::SocketAddr;

/// The JSON output of `longshore discover`.
#[derive(Serialize)]
struct Report<'a> {
    endpoints: Vec<EndpointJson<'a>>,
    steps: Vec<explain::StepJson<'a>>,
    /// How long the DNS result stays valid, and whether it may be incomplete.
    #[serde(flatten)]
    freshness: Option<Freshness>,
    /// A summary with the suggested next step.
    advice: String,
}

/// How long a DNS result stays valid, and whether it may be incomplete.
#[derive(Serialize)]
struct Freshness {
    /// The shortest TTL of all lookups, in seconds.
    ttl_s: Option<u64>,
    /// Whether some name servers did not respond, so that endpoints may be missing.
    stale: bool,
}

/// One resolved endpoint in the JSON output of `longshore discover`.
#[derive(Serialize)]
struct EndpointJson<'a> {
    transport: Transport,
    address: SocketAddr,
    /// The host name that TLS verifies.
    host: &'a str,
    /// The URL path for WebSocket transports.
    path: &'a str,
    /// The DNS records that led to this endpoint.
    records: &'a [String],
}

/// Runs `longshore discover`: resolves a cluster URI, and prints the lookups and endpoints.
pub(crate) async fn discover(args: Discover, format: Format) -> anyhow::Result<()> {
    let options = ResolverOptions { nameservers: args.dns.into_iter().collect(), ..ResolverOptions::default() };
    match Discovery::new(options).resolve(&args.uri).await {
        Ok(resolution) => print(&resolution, format),
        Err(error) => report_failure(&error, format),
    }
}

fn print(resolution: &Resolution, format: Format) -> anyhow::Result<()> {
    let advice = advice(resolution);
    if format == Format::Json {
        let endpoints = resolution.endpoints.iter().zip(&resolution.trails).map(|(endpoint, records)| {
            let Endpoint { transport, address, ref host, ref path, .. } = *endpoint;
            EndpointJson { transport, address, host, path, records }
        });
        let ttl_s = resolution.steps.iter().filter_map(|step| step.ttl).min().map(|ttl| ttl.as_secs());
        return output::json(&Report {
            endpoints: endpoints.collect(),
            steps: resolution.steps.iter().map(explain::json).collect(),
            freshness: Some(Freshness { ttl_s, stale: resolution.stale }),
            advice,
        });
    }
    if !resolution.steps.is_empty() {
        explain::table(&resolution.steps, format).print()?;
        output::line("")?;
    }
    let mut table = Table::new(&["ORDER", "ENDPOINT", "FOUND BY"], format == Format::Wide);
    for (number, (endpoint, trail)) in resolution.endpoints.iter().zip(&resolution.trails).enumerate() {
        table.add_row(vec![(number + 1).to_string(), endpoint.to_string(), format_trail(trail)]);
    }
    table.print()?;
    output::line("")?;
    output::line(&advice)
}

/// Summarizes the DNS records that led to an endpoint. Names are omitted, because the lookup table shows them.
fn format_trail(trail: &[String]) -> String {
    if trail.is_empty() {
        return "the address in the URI".to_owned();
    }
    let abbreviate = |record: &String| {
        let mut words = record.split(' ');
        match (words.next(), words.next(), words.next()) {
            (Some(kind @ ("NAPTR" | "SRV")), Some(first), Some(second)) => format!("{kind} {first} {second}"),
            (Some(kind), ..) => kind.to_owned(),
            (None, ..) => String::new(),
        }
    };
    trail.iter().map(abbreviate).collect::<Vec<_>>().join(" > ")
}

/// Returns a one-line summary with the suggested next step.
fn advice(resolution: &Resolution) -> String {
    let has_plaintext = resolution.endpoints.iter().any(|endpoint| !endpoint.transport.is_encrypted());
    let count = resolution.endpoints.len();
    if resolution.stale {
        return "Some name servers did not respond, so endpoints may be missing. Check them, or choose a name server with --dns IP.".to_owned();
    }
    let hint = if has_plaintext {
        "Some endpoints are not encrypted. To require encryption, remove the LS+D2T and LS+D2W records, or the transport in the URI."
    } else {
        "To check that a node can join, run `longshore doctor -c FILE`."
    };
    match count {
        1 => format!("1 endpoint. {hint}"),
        _ => format!("{count} endpoints; nodes try them in this order. {hint}"),
    }
}

/// Prints the DNS lookups, then returns an error that explains why they yielded no address.
fn report_failure(error: &DiscoveryError, format: Format) -> anyhow::Result<()> {
    let (steps, exit): (&[Step], Exit) = match error {
        DiscoveryError::NotFound { steps, .. } => (steps, Exit::NotFound),
        DiscoveryError::Unreachable { steps, .. } => (steps, Exit::Unreachable),
        _ => (&[], Exit::Failed),
    };
    if format == Format::Json {
        let steps = steps.iter().map(explain::json).collect();
        output::json(&Report { endpoints: Vec::new(), steps, freshness: None, advice: error.to_string() })?;
    } else if !steps.is_empty() {
        explain::table(steps, format).print()?;
        output::line("")?;
    }
    // The table above has the details.
    let message = match error {
        DiscoveryError::NotFound { uri, .. } => {
            format!("{uri}: no address found; check the name, add records to its zone, or use an IP address")
        }
        DiscoveryError::Unreachable { uri, .. } => {
            format!("{uri}: DNS is not responding; check the name servers, or choose one with --dns IP")
        }
        other => other.to_string(),
    };
    Err(CliError::new(exit, message).into())
}
