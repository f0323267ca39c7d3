//! Queries name servers through hickory's resolver. Nothing is cached between queries.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::{Resolver, TokioResolver, system_conf};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The default for [`ResolverOptions::timeout`].
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// A DNS query in progress. An error means that no server responded; a missing record is an empty [`Answer`].
pub type Lookup<'a> = Pin<Box<dyn Future<Output = Result<Answer, String>> + Send + 'a>>;

/// A source of DNS answers. The tests and the fuzzer implement it with in-memory zones.
pub trait Resolve: Send + Sync {
    /// Queries the records of one type for a name.
    fn lookup<'a>(&'a self, name: &'a str, kind: RecordType) -> Lookup<'a>;
}

/// A name server's answer to one query.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answer {
    /// The records of the requested type.
    pub records: Vec<RData>,
    /// The reason to report if `records` is empty.
    pub missing_reason: &'static str,
    /// The aliases (CNAME) that led to the records, in order.
    pub aliases: Vec<String>,
    /// The shortest TTL in the answer, or the negative caching TTL for a missing record (RFC 2308).
    pub ttl: Option<Duration>,
}

/// Which name servers to query, and how long to wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolverOptions {
    /// DNS servers. If empty, the system's are used (`/etc/resolv.conf`).
    pub nameservers: Vec<SocketAddr>,
    /// How long each server may take to answer a query. All servers are asked within this time.
    pub timeout: Duration,
    /// Whether an unresolvable name yields an unresolved endpoint instead of an error, because a proxy will resolve it.
    pub proxy_resolves: bool,
    /// Whether NAPTR records for plaintext transports are ignored from the start.
    pub requires_encryption: bool,
}

impl Default for ResolverOptions {
    fn default() -> Self {
        Self { nameservers: Vec::new(), timeout: DEFAULT_TIMEOUT, proxy_resolves: false, requires_encryption: false }
    }
}

/// A resolver that queries the configured name servers, or else the system's.
pub(crate) struct NameServers(pub(crate) ResolverOptions);

impl Resolve for NameServers {
    fn lookup<'a>(&'a self, name: &'a str, kind: RecordType) -> Lookup<'a> {
        Box::pin(self.query(name, kind))
    }
}

impl NameServers {
    /// Queries the servers in order until one answers. The next server is asked when the previous one fails or has used
    /// up its share of the timeout, and a late answer from an earlier one still counts.
    async fn query(&self, name: &str, kind: RecordType) -> Result<Answer, String> {
        let Ok(mut name) = Name::from_ascii(name) else {
            return Ok(Answer { missing_reason: "not a valid DNS name", ..Answer::default() });
        };
        // No search domains: a cluster's name must mean the same on every machine.
        name.set_fqdn(true);
        let (servers, wait) = self.servers();
        let share = self.0.timeout / u32::try_from(servers.len()).unwrap_or(1).max(1);
        let negative_deadline = Instant::now() + self.0.timeout * 2 / 3;
        let mut servers = servers.into_iter().enumerate();
        let mut pending = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            pending.extend(servers.next().map(|(rank, server)| ask(rank, server, name.clone(), kind, wait)));
            let finished = match timeout(share, pending.next()).await {
                Ok(Some(finished)) => finished,
                Ok(None) => return Err(failures.join(", ")),
                Err(_) => continue,
            };
            match finished {
                (rank, Ok(answer)) if answer.records.is_empty() && rank > failures.len() => {
                    // A slow internal server may know a name that the public one after it does not.
                    while let Ok(Some((_, late))) = timeout_at(negative_deadline, pending.next()).await {
                        if let Some(late) = late.ok().filter(|late| !late.records.is_empty()) {
                            return Ok(late);
                        }
                    }
                    return Ok(answer);
                }
                (_, Ok(answer)) => return Ok(answer),
                (_, Err(failure)) => failures.push(failure),
            }
        }
    }

    /// The servers to query, and how long to wait for each. Rereads `/etc/resolv.conf` each time, so that a machine can
    /// change networks without a restart.
    fn servers(&self) -> (Vec<NameServerConfig>, Duration) {
        let ResolverOptions { nameservers, timeout, .. } = &self.0;
        if !nameservers.is_empty() {
            return (nameservers.iter().copied().map(server_config).collect(), *timeout);
        }
        match system_conf::read_system_conf() {
            Ok((config, _)) if *timeout < DEFAULT_TIMEOUT => (config.name_servers, *timeout),
            // Unless the operator has shortened the timeout, wait as long as other programs on this machine do.
            Ok((config, options)) => (config.name_servers, options.timeout.max(*timeout)),
            // Without the file, fall back to a name server on localhost, as libc does.
            Err(_) => (vec![NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST))], *timeout),
        }
    }
}

/// Queries one server for at most `wait`. Returns `rank`, the server's position in the list, with the result.
async fn ask(
    rank: usize,
    server: NameServerConfig,
    name: Name,
    kind: RecordType,
    wait: Duration,
) -> (usize, Result<Answer, String>) {
    let address = address(&server);
    let result = match timeout(wait, query_server(server, name, kind, wait)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(NetError::Timeout)) | Err(_) => Err(format!("{address}: no answer within {wait:?}")),
        Ok(Err(error)) => Err(format!("{address}: {error}")),
    };
    (rank, result)
}

fn server_config(address: SocketAddr) -> NameServerConfig {
    let mut config = NameServerConfig::udp_and_tcp(address.ip());
    for connection in &mut config.connections {
        connection.port = address.port();
    }
    config
}

/// Returns the socket address of a name server.
fn address(server: &NameServerConfig) -> SocketAddr {
    SocketAddr::new(server.ip, server.connections.first().map_or(53, |connection| connection.port))
}

/// Queries a single server. A hickory resolver with several servers would give up when the first responds with REFUSED,
/// although the next might answer.
async fn query_server(
    server: NameServerConfig,
    name: Name,
    kind: RecordType,
    wait: Duration,
) -> Result<Answer, NetError> {
    let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
    let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.options_mut().timeout = wait;
    lookup(&builder.build()?, name, kind).await
}

/// Looks up the records of type `kind` for `name`, and converts the response to an `Answer`.
async fn lookup(resolver: &TokioResolver, name: Name, kind: RecordType) -> Result<Answer, NetError> {
    let seconds = |ttl: u32| Duration::from_secs(ttl.into());
    let response = match resolver.lookup(name, kind).await {
        Err(NetError::Dns(DnsError::NoRecordsFound(no_records))) => {
            let is_nxdomain = no_records.response_code == ResponseCode::NXDomain;
            let missing = if is_nxdomain { "no such name" } else { "no such record" };
            return Ok(Answer {
                missing_reason: missing,
                ttl: no_records.negative_ttl.map(seconds),
                ..Answer::default()
            });
        }
        result => result?,
    };
    let records = response.answers();
    let alias = |data: &RData| if let RData::CNAME(target) = data { Some(to_hostname(&target.0)) } else { None };
    Ok(Answer {
        records: records.iter().map(|record| &record.data).filter(|data| data.record_type() == kind).cloned().collect(),
        missing_reason: "no such record",
        aliases: records.iter().filter_map(|record| alias(&record.data)).collect(),
        ttl: records.iter().map(|record| seconds(record.ttl)).min(),
    })
}

/// Formats a name as TLS and users expect it: lowercase, without the trailing dot.
pub(crate) fn to_hostname(name: &Name) -> String {
    name.to_ascii().to_ascii_lowercase().trim_end_matches('.').to_owned()
}
