//! Resolves one URI by walking its NAPTR, SRV and address records. Keeps no state between walks.

use crate::dns::to_hostname;
use crate::order::{self, NextLookup};
use crate::rr::{RData, RecordType};
use crate::{AnnotatedRecord, Answer, Outcome, Resolution, Resolve, Step};
use futures_util::future::join_all;
use longshore_wire::uri::DEFAULT_WS_PATH;
use longshore_wire::{ClusterUri, Endpoint, Transport};
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Maximum number of records used from one NAPTR or SRV answer. A cluster has a handful of control nodes, so a zone
/// that lists more is broken or hostile, and each name costs a query.
const MAX_RECORDS_PER_ANSWER: usize = 32;
/// Maximum number of endpoints in one resolution. A zone that yields more is broken or hostile.
const MAX_ENDPOINTS: usize = 256;
/// Maximum number of NAPTR records that one walk follows.
const MAX_RULES: usize = 64;
/// Maximum number of records of one answer that a [`Step`] lists.
const MAX_LISTED_RECORDS: usize = 40;
/// Timeout for all queries of one walk.
const WALK_TIMEOUT: Duration = Duration::from_secs(20);

/// Resolves `uri` once. Also returns the error of the first failed query, in which case the result may be incomplete.
///
/// `has_cached` means that the caller has an earlier resolution. If a NAPTR or SRV query then fails, the walk stops
/// instead of falling back to default names and ports.
pub(crate) async fn walk(resolver: &dyn Resolve, uri: &ClusterUri, has_cached: bool) -> (Resolution, Option<String>) {
    let mut walk =
        Walk { resolver, uri, has_cached, first_error: None, resolution: Resolution::default(), rng: rand::make_rng() };
    if tokio::time::timeout(WALK_TIMEOUT, walk.run()).await.is_err() {
        walk.first_error.get_or_insert_with(|| format!("DNS resolution timed out after {WALK_TIMEOUT:?}"));
    }
    (walk.resolution, walk.first_error)
}

/// The state of one URI's resolution through its NAPTR, SRV and address records.
struct Walk<'a> {
    resolver: &'a dyn Resolve,
    uri: &'a ClusterUri,
    /// Whether the caller has an earlier resolution to fall back on.
    has_cached: bool,
    /// The error of the first failed query.
    first_error: Option<String>,
    resolution: Resolution,
    rng: StdRng,
}

/// A host to resolve to addresses, with the transport and port of the resulting endpoints.
struct Target {
    transport: Transport,
    host: String,
    port: u16,
    /// The DNS records that led to this target.
    trail: Vec<String>,
}

/// A NAPTR record to follow.
struct Rule {
    /// The kind of DNS lookup that the NAPTR record calls for.
    next: NextLookup,
    /// The DNS name to query next.
    name: String,
    /// The DNS records that led to this rule.
    trail: Vec<String>,
}

impl Walk<'_> {
    /// Performs the DNS lookups for the URI, and collects the endpoints in `self.resolution`.
    async fn run(&mut self) {
        let host = self.uri.host.trim_end_matches('.').to_owned();
        let transport = self.uri.transport.unwrap_or(Transport::Tls);
        if self.uri.ip().is_none() && self.uri.port.is_none() {
            if self.uri.transport.is_none() && self.follow_naptr(&host).await {
                return;
            }
            if self.prefers_cache() {
                return;
            }
            for service in srv_prefixes(transport) {
                let is_found = self.follow_srv(transport, &format!("{service}.{host}"), &[]).await;
                if is_found || self.prefers_cache() {
                    return;
                }
                // Stop at the first failure, to leave time for the address queries if the resolver drops SRV queries.
                if matches!(self.resolution.steps.last(), Some(Step { outcome: Outcome::Failed(_), .. })) {
                    break;
                }
            }
        }
        let port = self.uri.port.unwrap_or_else(|| transport.default_port());
        self.resolve_targets(vec![Target { transport, host, port, trail: Vec::new() }]).await;
    }

    /// Whether to use the cached resolution instead of continuing as if there were no NAPTR or SRV records.
    fn prefers_cache(&self) -> bool {
        self.has_cached && self.first_error.is_some()
    }

    /// Follows the NAPTR records of `host`. Returns `false` if none of them is usable.
    async fn follow_naptr(&mut self, host: &str) -> bool {
        // The rules form a stack, so that they are followed depth first.
        let mut rules = self.query_naptr(host, &[]).await;
        let has_rules = !rules.is_empty();
        let mut visited = BTreeSet::from([host.to_owned()]);
        for _ in 0..MAX_RULES {
            let Some(Rule { next, name, trail }) = rules.pop() else { return has_rules };
            match next {
                NextLookup::Naptr if !visited.insert(name.clone()) => {
                    self.record_skipped(format!("NAPTR {name}"), "not queried again: these NAPTR records form a loop");
                }
                NextLookup::Naptr => rules.extend(self.query_naptr(&name, &trail).await),
                NextLookup::Srv(transport) => {
                    self.follow_srv(transport, &name, &trail).await;
                }
                NextLookup::Addresses(transport) => {
                    let port = transport.default_port();
                    self.resolve_targets(vec![Target { transport, host: name, port, trail }]).await;
                }
            }
        }
        self.record_skipped("the other NAPTR records".to_owned(), "not followed: there are too many NAPTR records");
        has_rules
    }

    /// Queries NAPTR records. Returns the rules in reverse order, so that the first to follow is on top of the stack.
    async fn query_naptr(&mut self, name: &str, trail: &[String]) -> Vec<Rule> {
        let data = self.query(name, RecordType::NAPTR).await;
        let naptr = |data| if let RData::NAPTR(record) = data { Some(record) } else { None };
        let mut records: Vec<_> = data.into_iter().filter_map(naptr).collect();
        order::sort_naptr(&mut records, &mut self.rng);
        let mut rules = Vec::new();
        let mut annotated = Vec::new();
        for record in records {
            let next = match order::next_lookup(&record) {
                Ok(_) if rules.len() >= MAX_RECORDS_PER_ANSWER => Err("skipped: too many NAPTR records in the answer"),
                result => result,
            };
            annotated.push(annotate(&record, next.map(describe_lookup)));
            if let Ok(next) = next {
                rules.push(Rule {
                    next,
                    name: to_hostname(&record.replacement),
                    trail: extend_trail(trail, format!("NAPTR {record}")),
                });
            }
        }
        self.annotate_last_step(annotated, "lowest order first, then lowest preference");
        rules.reverse();
        rules
    }

    /// Queries SRV records and the addresses of their targets. Returns `false` if there are no SRV records.
    async fn follow_srv(&mut self, transport: Transport, name: &str, trail: &[String]) -> bool {
        let data = self.query(name, RecordType::SRV).await;
        let srv = |data| if let RData::SRV(record) = data { Some(record) } else { None };
        let mut records: Vec<_> = data.into_iter().filter_map(srv).collect();
        order::sort_srv(&mut records, &mut self.rng);
        let mut targets = Vec::new();
        let mut annotated = Vec::new();
        for record in &records {
            let mut skip_reason = order::srv_skip_reason(record);
            if skip_reason.is_none() && targets.len() == MAX_RECORDS_PER_ANSWER {
                skip_reason = Some("skipped: too many SRV records in the answer");
            }
            annotated.push(annotate(record, skip_reason.map_or(Ok(String::new()), Err)));
            if skip_reason.is_none() {
                let trail = extend_trail(trail, format!("SRV {record}"));
                targets.push(Target { transport, host: to_hostname(&record.target), port: record.port, trail });
            }
        }
        self.annotate_last_step(annotated, "lowest priority first, then at random by weight");
        self.resolve_targets(targets).await;
        !records.is_empty()
    }

    /// Resolves the addresses of all targets concurrently, and adds the endpoints in the order of the targets.
    async fn resolve_targets(&mut self, targets: Vec<Target>) {
        let mut hosts: Vec<&str> = Vec::new();
        for target in &targets {
            // Some zones have an IP address as the target of an SRV record.
            if target.host.parse::<IpAddr>().is_err() && !hosts.contains(&target.host.as_str()) {
                hosts.push(&target.host);
            }
        }
        let resolver = self.resolver;
        let lookup_both_families = |host| async move {
            tokio::join!(resolver.lookup(host, RecordType::AAAA), resolver.lookup(host, RecordType::A))
        };
        let answers = join_all(hosts.iter().copied().map(lookup_both_families)).await;
        let addresses: Vec<Vec<IpAddr>> =
            hosts.iter().zip(answers).map(|(host, (ipv6, ipv4))| self.usable_addresses(host, ipv6, ipv4)).collect();
        for target in &targets {
            if let Ok(ip) = target.host.parse() {
                self.add_endpoint(target, ip, target.trail.clone());
            } else if let Some(index) = hosts.iter().position(|host| *host == target.host) {
                for ip in order::interleave_addresses(addresses[index].clone(), &mut self.rng) {
                    let kind = if ip.is_ipv4() { "A" } else { "AAAA" };
                    self.add_endpoint(target, ip, extend_trail(&target.trail, format!("{kind} {ip}")));
                }
            }
        }
    }

    /// Extracts the usable addresses from a host's answers. If one family has any, a failure of the other is ignored.
    fn usable_addresses(
        &mut self,
        host: &str,
        ipv6: Result<Answer, String>,
        ipv4: Result<Answer, String>,
    ) -> Vec<IpAddr> {
        let failed_before = self.first_error.clone();
        let mut usable = Vec::new();
        for (kind, answer) in [(RecordType::AAAA, ipv6), (RecordType::A, ipv4)] {
            let mut annotated = Vec::new();
            for ip in self.record_step(host, kind, answer).iter().filter_map(RData::ip_addr) {
                let skip_reason = order::address_skip_reason(ip);
                annotated.push(annotate(ip, skip_reason.map_or(Ok(String::new()), Err)));
                if skip_reason.is_none() {
                    usable.push(ip);
                }
            }
            self.annotate_last_step(annotated, "IPv6 and IPv4 alternate, in random order");
        }
        if !usable.is_empty() {
            self.first_error = failed_before;
        }
        usable
    }

    fn add_endpoint(&mut self, target: &Target, ip: IpAddr, trail: Vec<String>) {
        if self.resolution.endpoints.len() < MAX_ENDPOINTS {
            let endpoint = Endpoint {
                transport: target.transport,
                address: SocketAddr::new(ip, target.port),
                host: target.host.clone(),
                path: self.uri.path.clone().unwrap_or_else(|| DEFAULT_WS_PATH.to_owned()),
                tls_verify: self.uri.tls_verify,
            };
            self.resolution.add(endpoint, trail);
        }
    }

    /// Sends one DNS query, records it as a step, and returns its records, which are empty on failure.
    async fn query(&mut self, name: &str, kind: RecordType) -> Vec<RData> {
        let answer = self.resolver.lookup(name, kind).await;
        self.record_step(name, kind, answer)
    }

    /// Records a query and its answer as a step. [`Self::annotate_last_step`] then fills in how the records were used.
    fn record_step(&mut self, name: &str, kind: RecordType, answer: Result<Answer, String>) -> Vec<RData> {
        let query = format!("{kind} {name}");
        let error = answer.as_ref().err().cloned();
        let answer = answer.unwrap_or_default();
        let outcome = match error {
            Some(reason) => {
                self.first_error.get_or_insert_with(|| format!("{query}: {reason}"));
                Outcome::Failed(reason)
            }
            None if answer.records.is_empty() => Outcome::Missing(answer.missing_reason.to_owned()),
            None => Outcome::Records(Vec::new()),
        };
        self.resolution.steps.push(Step { query, outcome, aliases: answer.aliases, ttl: answer.ttl, note: None });
        answer.records
    }

    /// Attaches the annotated records to the last step. `rule` explains their order, and is shown if several are used.
    fn annotate_last_step(&mut self, mut annotated: Vec<AnnotatedRecord>, rule: &'static str) {
        let Some(Step { outcome: Outcome::Records(records), note, .. }) = self.resolution.steps.last_mut() else {
            return;
        };
        *note = (annotated.iter().filter(|record| !record.skipped).count() > 1).then_some(rule);
        if annotated.len() > MAX_LISTED_RECORDS {
            let record = format!("and {} more", annotated.len() - MAX_LISTED_RECORDS);
            annotated.truncate(MAX_LISTED_RECORDS);
            annotated.push(AnnotatedRecord { record, remark: String::new(), skipped: false });
        }
        *records = annotated;
    }

    /// Records a step for a query that is skipped.
    fn record_skipped(&mut self, query: String, reason: &str) {
        let outcome = Outcome::Missing(reason.to_owned());
        self.resolution.steps.push(Step { query, outcome, aliases: Vec::new(), ttl: None, note: None });
    }
}

/// A transport's SRV names in lookup order: Longshore's, the one in NkCLUSTER's manual, and the one that NkCLUSTER's
/// code queries.
const fn srv_prefixes(transport: Transport) -> &'static [&'static str] {
    match transport {
        Transport::Tcp => &["_longshore._tcp", "_nk._tcp", "_nkcluster._tcp"],
        Transport::Tls => &["_longshore._tls", "_nks._tcp", "_nkcluster._tls"],
        Transport::Ws => &["_longshore._ws", "_nk._ws", "_nkcluster._ws"],
        Transport::Wss => &["_longshore._wss", "_nks._ws", "_nkcluster._wss"],
        Transport::Quic => &["_longshore._quic"],
    }
}

/// Returns a copy of `trail`, the list of DNS records followed so far, with `record` appended.
fn extend_trail(trail: &[String], record: String) -> Vec<String> {
    [trail, &[record]].concat()
}

fn describe_lookup(next: NextLookup) -> String {
    match next {
        NextLookup::Srv(transport) => format!("{transport}, by SRV"),
        NextLookup::Addresses(transport) => {
            format!("{transport} on port {}, via A/AAAA records", transport.default_port())
        }
        NextLookup::Naptr => "further NAPTR records".to_owned(),
    }
}

/// Pairs a record with its remark. An `Err` remark is the reason why the record is skipped.
fn annotate(record: impl ToString, remark: Result<String, &'static str>) -> AnnotatedRecord {
    let skipped = remark.is_err();
    AnnotatedRecord { record: record.to_string(), remark: remark.unwrap_or_else(str::to_owned), skipped }
}
