//! Queries name servers through hickory's resolver. Nothing is cached between queries.

use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::{Resolver, TokioResolver, system_conf};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

/// Maximum length of a CNAME chain. A longer one is treated as a loop.
const MAX_ALIASES: usize = 8;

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
    /// Timeout for one query, divided among all servers.
    pub timeout: Duration,
    /// Whether an unresolvable name yields an unresolved endpoint instead of an error, because a proxy will resolve it.
    pub proxy_resolves: bool,
}

impl Default for ResolverOptions {
    fn default() -> Self {
        Self { nameservers: Vec::new(), timeout: Duration::from_secs(3), proxy_resolves: false }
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
    /// Queries the servers in turn until one answers.
    async fn query(&self, name: &str, kind: RecordType) -> Result<Answer, String> {
        let Ok(mut name) = Name::from_ascii(name) else {
            return Ok(Answer { missing_reason: "not a valid DNS name", ..Answer::default() });
        };
        // No search domains: a cluster's name must mean the same on every machine.
        name.set_fqdn(true);
        let servers = self.servers();
        let server_timeout = self.0.timeout / u32::try_from(servers.len()).unwrap_or(1).max(1);
        let mut failures = Vec::new();
        for server in servers {
            let address = address(&server);
            match tokio::time::timeout(server_timeout, query_server(server, name.clone(), kind)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => failures.push(format!("{address}: {error}")),
                Err(_) => failures.push(format!("{address}: no answer within {server_timeout:?}")),
            }
        }
        Err(failures.join(", "))
    }

    /// The servers to query. Rereads `/etc/resolv.conf` each time, so that a machine can change networks without a
    /// restart.
    fn servers(&self) -> Vec<NameServerConfig> {
        if self.0.nameservers.is_empty() {
            // Without the file, fall back to a name server on localhost, as libc does.
            let localhost = || vec![NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST))];
            return system_conf::read_system_conf().map_or_else(|_| localhost(), |(config, _)| config.name_servers);
        }
        self.0.nameservers.iter().copied().map(server_config).collect()
    }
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
async fn query_server(server: NameServerConfig, mut name: Name, kind: RecordType) -> Result<Answer, NetError> {
    let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
    let resolver = Resolver::builder_with_config(config, TokioRuntimeProvider::default()).build()?;
    let mut answer = lookup(&resolver, &name, kind).await?;
    // hickory 0.26 does not find SRV records behind an alias, so follow the alias here.
    while kind == RecordType::SRV && answer.records.is_empty() && answer.aliases.len() < MAX_ALIASES {
        let alias = lookup(&resolver, &name, RecordType::CNAME).await?;
        let Some(RData::CNAME(target)) = alias.records.first() else { break };
        name = target.0.clone();
        let mut aliases = answer.aliases;
        aliases.push(to_hostname(&name));
        answer = Answer { aliases, ..lookup(&resolver, &name, kind).await? };
    }
    Ok(answer)
}

/// Looks up the records of type `kind` for `name`, and converts the response to an `Answer`.
async fn lookup(resolver: &TokioResolver, name: &Name, kind: RecordType) -> Result<Answer, NetError> {
    let seconds = |ttl: u32| Duration::from_secs(ttl.into());
    let response = match resolver.lookup(name.clone(), kind).await {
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
