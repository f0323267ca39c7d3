//! `longshore discover`: the DNS questions and answers for a cluster URI, and the endpoints that they lead to.

use super::explain;
use crate::args::local::Discover;
use crate::error::{Exit, Failed};
use crate::output::{self, Format, Table};
use longshore_discovery::{Discovery, DiscoveryError, Resolution, ResolverOptions, Step};
use longshore_wire::{Endpoint, Transport};
use serde::Serialize;
use std::net::SocketAddr;

#[derive(Serialize)]
struct Report<'a> {
    endpoints: Vec<EndpointJson<'a>>,
    steps: Vec<explain::StepJson<'a>>,
    #[serde(flatten)]
    freshness: Option<Freshness>,
    advice: String,
}

#[derive(Serialize)]
struct Freshness {
    ttl_s: Option<u64>,
    stale: bool,
}

#[derive(Serialize)]
struct EndpointJson<'a> {
    transport: Transport,
    address: SocketAddr,
    host: &'a str,
    path: &'a str,
    records: &'a [String],
}

pub(crate) async fn discover(args: Discover, format: Format) -> anyhow::Result<()> {
    let options = ResolverOptions { nameservers: args.dns.into_iter().collect(), ..ResolverOptions::default() };
    match Discovery::new(options).resolve(&args.uri).await {
        Ok(found) => print(&found, format),
        Err(error) => fail(&error, format),
    }
}

fn print(found: &Resolution, format: Format) -> anyhow::Result<()> {
    let advice = advice(found);
    if format == Format::Json {
        let endpoints = found.endpoints.iter().zip(&found.trails).map(|(endpoint, records)| {
            let Endpoint { transport, address, ref host, ref path, .. } = *endpoint;
            EndpointJson { transport, address, host, path, records }
        });
        let ttl_s = found.steps.iter().filter_map(|step| step.ttl).min().map(|ttl| ttl.as_secs());
        return output::json(&Report {
            endpoints: endpoints.collect(),
            steps: found.steps.iter().map(explain::json).collect(),
            freshness: Some(Freshness { ttl_s, stale: found.stale }),
            advice,
        });
    }
    if !found.steps.is_empty() {
        explain::table(&found.steps, format).print()?;
        output::line("")?;
    }
    let mut table = Table::new(&["ORDER", "ENDPOINT", "FOUND BY"], format == Format::Wide);
    for (number, (endpoint, trail)) in found.endpoints.iter().zip(&found.trails).enumerate() {
        table.row(vec![(number + 1).to_string(), endpoint.to_string(), because(trail)]);
    }
    table.print()?;
    output::line("")?;
    output::line(&advice)
}

/// The records that led to an endpoint. Names are left out: the table of questions shows them.
fn because(trail: &[String]) -> String {
    if trail.is_empty() {
        return "the address in the URI".to_owned();
    }
    let short = |record: &String| {
        let mut words = record.split(' ');
        match (words.next(), words.next(), words.next()) {
            (Some(kind @ ("NAPTR" | "SRV")), Some(first), Some(second)) => format!("{kind} {first} {second}"),
            (Some(kind), ..) => kind.to_owned(),
            (None, ..) => String::new(),
        }
    };
    trail.iter().map(short).collect::<Vec<_>>().join(" > ")
}

/// One line: what to do next.
fn advice(found: &Resolution) -> String {
    let plain = found.endpoints.iter().any(|endpoint| !endpoint.transport.is_encrypted());
    let count = found.endpoints.len();
    if found.stale {
        return "Some name servers did not answer, so endpoints may be missing. Check them, or choose a name server with --dns IP.".to_owned();
    }
    let rest = match plain {
        true => {
            "Some are NOT encrypted: to forbid that, remove LS+D2T and LS+D2W records, or the transport in the URI."
        }
        false => "To check that a node can join there, run `longshore doctor -c FILE`.",
    };
    match count {
        1 => format!("1 endpoint. {rest}"),
        _ => format!("{count} endpoints; nodes try them in this order. {rest}"),
    }
}

/// The questions, then why they led to no address.
fn fail(error: &DiscoveryError, format: Format) -> anyhow::Result<()> {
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
    let why = match error {
        DiscoveryError::NotFound { uri, .. } => {
            format!("{uri}: no address found; check the name, add records to its zone, or give an IP address")
        }
        DiscoveryError::Unreachable { uri, .. } => {
            format!("{uri}: DNS does not answer; check the name servers, or choose one with --dns IP")
        }
        other => other.to_string(),
    };
    Err(Failed::new(exit, why).into())
}
