//! Resolves one URI by walking its NAPTR, SRV and address records. Keeps no state between walks.

use crate::dns::host;
use crate::order::{self, Next};
use crate::rr::{RData, RecordType};
use crate::{Answer, Outcome, Resolution, Resolve, Step, UsedRecord};
use futures_util::future::join_all;
use longshore_wire::uri::DEFAULT_WS_PATH;
use longshore_wire::{ClusterUri, Endpoint, Transport};
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Maximum number of records used from one NAPTR or SRV answer. A cluster has a handful of control nodes, so a zone
/// that lists more is broken or hostile, and each name costs a query.
const MAX_NAMES: usize = 32;
/// Maximum number of endpoints in one resolution, for the same reason.
const MAX_ENDPOINTS: usize = 256;
/// Maximum number of NAPTR records that one walk follows.
const MAX_RULES: usize = 64;
/// Maximum number of records of one answer that a [`Step`] lists.
const MAX_SHOWN: usize = 40;
/// Timeout for all queries of one walk.
const WALK_DEADLINE: Duration = Duration::from_secs(20);

/// Resolves `uri` once. Also returns the error of the first failed query, in which case the result may be incomplete.
///
/// `has_cached` means that the caller has an earlier resolution. If a NAPTR or SRV query then fails, the walk stops
/// instead of falling back to default names and ports.
pub(crate) async fn walk(resolver: &dyn Resolve, uri: &ClusterUri, has_cached: bool) -> (Resolution, Option<String>) {
    let mut walk =
        Walk { resolver, uri, has_cached, failed: None, found: Resolution::default(), rng: rand::make_rng() };
    if tokio::time::timeout(WALK_DEADLINE, walk.run()).await.is_err() {
        walk.failed.get_or_insert_with(|| format!("not finished within {WALK_DEADLINE:?}"));
    }
    (walk.found, walk.failed)
}

struct Walk<'a> {
    resolver: &'a dyn Resolve,
    uri: &'a ClusterUri,
    has_cached: bool,
    /// The error of the first failed query.
    failed: Option<String>,
    found: Resolution,
    rng: StdRng,
}

/// A host to resolve to addresses, with the transport and port of the resulting endpoints.
struct Target {
    transport: Transport,
    host: String,
    port: u16,
    trail: Vec<String>,
}

/// A NAPTR record to follow.
struct Rule {
    next: Next,
    name: String,
    trail: Vec<String>,
}

impl Walk<'_> {
    async fn run(&mut self) {
        let host = self.uri.host.trim_end_matches('.').to_owned();
        let transport = self.uri.transport.unwrap_or(Transport::Tls);
        if self.uri.ip().is_none() && self.uri.port.is_none() {
            if self.uri.transport.is_none() && self.by_naptr(&host).await {
                return;
            }
            if self.must_not_guess() {
                return;
            }
            for service in services(transport) {
                let is_found = self.by_srv(transport, &format!("{service}.{host}"), &[]).await;
                if is_found || self.must_not_guess() {
                    return;
                }
                // Stop at the first failure, to leave time for the address queries if the resolver drops SRV queries.
                if matches!(self.found.steps.last(), Some(Step { outcome: Outcome::Failed(_), .. })) {
                    break;
                }
            }
        }
        let port = self.uri.port.unwrap_or_else(|| transport.default_port());
        self.by_address(vec![Target { transport, host, port, trail: Vec::new() }]).await;
    }

    /// Whether to use the cached resolution instead of continuing as if there were no NAPTR or SRV records.
    fn must_not_guess(&self) -> bool {
        self.has_cached && self.failed.is_some()
    }

    /// Follows the NAPTR records of `host`. Returns `false` if none of them is usable.
    async fn by_naptr(&mut self, host: &str) -> bool {
        // The rules form a stack, so that they are followed depth first.
        let mut rules = self.naptr(host, &[]).await;
        let has_rules = !rules.is_empty();
        let mut visited = BTreeSet::from([host.to_owned()]);
        for _ in 0..MAX_RULES {
            let Some(Rule { next, name, trail }) = rules.pop() else { return has_rules };
            match next {
                Next::Naptr if !visited.insert(name.clone()) => {
                    self.skip(format!("NAPTR {name}"), "not queried again: these NAPTR records form a loop");
                }
                Next::Naptr => rules.extend(self.naptr(&name, &trail).await),
                Next::Srv(transport) => {
                    self.by_srv(transport, &name, &trail).await;
                }
                Next::Addresses(transport) => {
                    let port = transport.default_port();
                    self.by_address(vec![Target { transport, host: name, port, trail }]).await;
                }
            }
        }
        self.skip("the other NAPTR records".to_owned(), "not followed: there are too many");
        has_rules
    }

    /// Queries NAPTR records. Returns the rules in reverse order, so that the first to follow is on top of the stack.
    async fn naptr(&mut self, name: &str, trail: &[String]) -> Vec<Rule> {
        let data = self.ask(name, RecordType::NAPTR).await;
        let naptr = |data| if let RData::NAPTR(record) = data { Some(record) } else { None };
        let mut records: Vec<_> = data.into_iter().filter_map(naptr).collect();
        order::naptr(&mut records, &mut self.rng);
        let mut rules = Vec::new();
        let mut annotated = Vec::new();
        for record in records {
            let next = match order::next(&record) {
                Ok(_) if rules.len() >= MAX_NAMES => Err("skipped: too many records"),
                result => result,
            };
            annotated.push(used_record(&record, next.map(leads_to)));
            if let Ok(next) = next {
                rules.push(Rule {
                    next,
                    name: host(&record.replacement),
                    trail: with(trail, format!("NAPTR {record}")),
                });
            }
        }
        self.explain(annotated, "lowest order first, then lowest preference");
        rules.reverse();
        rules
    }

    /// Queries SRV records and the addresses of their targets. Returns `false` if there are no SRV records.
    async fn by_srv(&mut self, transport: Transport, name: &str, trail: &[String]) -> bool {
        let data = self.ask(name, RecordType::SRV).await;
        let srv = |data| if let RData::SRV(record) = data { Some(record) } else { None };
        let mut records: Vec<_> = data.into_iter().filter_map(srv).collect();
        order::srv(&mut records, &mut self.rng);
        let mut targets = Vec::new();
        let mut annotated = Vec::new();
        for record in &records {
            let mut skip_reason = order::srv_unusable(record);
            if skip_reason.is_none() && targets.len() == MAX_NAMES {
                skip_reason = Some("skipped: too many records");
            }
            annotated.push(used_record(record, skip_reason.map_or(Ok(String::new()), Err)));
            if skip_reason.is_none() {
                let trail = with(trail, format!("SRV {record}"));
                targets.push(Target { transport, host: host(&record.target), port: record.port, trail });
            }
        }
        self.explain(annotated, "lowest priority first, then at random by weight");
        self.by_address(targets).await;
        !records.is_empty()
    }

    /// Resolves the addresses of all targets concurrently, and adds the endpoints in the order of the targets.
    async fn by_address(&mut self, targets: Vec<Target>) {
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
            hosts.iter().zip(answers).map(|(host, (ipv6, ipv4))| self.addresses(host, ipv6, ipv4)).collect();
        for target in &targets {
            if let Ok(ip) = target.host.parse() {
                self.add(target, ip, target.trail.clone());
            } else if let Some(index) = hosts.iter().position(|host| *host == target.host) {
                for ip in order::addresses(addresses[index].clone(), &mut self.rng) {
                    let kind = if ip.is_ipv4() { "A" } else { "AAAA" };
                    self.add(target, ip, with(&target.trail, format!("{kind} {ip}")));
                }
            }
        }
    }

    /// Extracts the usable addresses from a host's answers. If one family has any, a failure of the other is ignored.
    fn addresses(&mut self, host: &str, ipv6: Result<Answer, String>, ipv4: Result<Answer, String>) -> Vec<IpAddr> {
        let failed_before = self.failed.clone();
        let mut usable = Vec::new();
        for (kind, answer) in [(RecordType::AAAA, ipv6), (RecordType::A, ipv4)] {
            let mut annotated = Vec::new();
            for ip in self.note(host, kind, answer).iter().filter_map(RData::ip_addr) {
                let skip_reason = order::address_unusable(ip);
                annotated.push(used_record(ip, skip_reason.map_or(Ok(String::new()), Err)));
                if skip_reason.is_none() {
                    usable.push(ip);
                }
            }
            self.explain(annotated, "IPv6 and IPv4 alternate, in random order");
        }
        if !usable.is_empty() {
            self.failed = failed_before;
        }
        usable
    }

    fn add(&mut self, target: &Target, ip: IpAddr, trail: Vec<String>) {
        if self.found.endpoints.len() < MAX_ENDPOINTS {
            let endpoint = Endpoint {
                transport: target.transport,
                address: SocketAddr::new(ip, target.port),
                host: target.host.clone(),
                path: self.uri.path.clone().unwrap_or_else(|| DEFAULT_WS_PATH.to_owned()),
                tls_verify: self.uri.tls_verify,
            };
            self.found.add(endpoint, trail);
        }
    }

    async fn ask(&mut self, name: &str, kind: RecordType) -> Vec<RData> {
        let answer = self.resolver.lookup(name, kind).await;
        self.note(name, kind, answer)
    }

    /// Records a query and its answer as a step. [`Self::explain`] then fills in how the records were used.
    fn note(&mut self, name: &str, kind: RecordType, answer: Result<Answer, String>) -> Vec<RData> {
        let query = format!("{kind} {name}");
        let error = answer.as_ref().err().cloned();
        let answer = answer.unwrap_or_default();
        let outcome = match error {
            Some(reason) => {
                self.failed.get_or_insert_with(|| format!("{query}: {reason}"));
                Outcome::Failed(reason)
            }
            None if answer.records.is_empty() => Outcome::Missing(answer.missing.to_owned()),
            None => Outcome::Records(Vec::new()),
        };
        self.found.steps.push(Step { question: query, outcome, aliases: answer.aliases, ttl: answer.ttl, note: None });
        answer.records
    }

    fn explain(&mut self, mut annotated: Vec<UsedRecord>, rule: &'static str) {
        let Some(Step { outcome: Outcome::Records(records), note, .. }) = self.found.steps.last_mut() else { return };
        *note = (annotated.iter().filter(|record| !record.skipped).count() > 1).then_some(rule);
        if annotated.len() > MAX_SHOWN {
            let record = format!("and {} more", annotated.len() - MAX_SHOWN);
            annotated.truncate(MAX_SHOWN);
            annotated.push(UsedRecord { record, remark: String::new(), skipped: false });
        }
        *records = annotated;
    }

    /// Records a step for a query that is skipped.
    fn skip(&mut self, query: String, reason: &str) {
        let outcome = Outcome::Missing(reason.to_owned());
        self.found.steps.push(Step { question: query, outcome, aliases: Vec::new(), ttl: None, note: None });
    }
}

/// A transport's SRV names in lookup order: Longshore's, the one in NkCLUSTER's manual, and the one that NkCLUSTER's
/// code queries.
const fn services(transport: Transport) -> &'static [&'static str] {
    match transport {
        Transport::Tcp => &["_longshore._tcp", "_nk._tcp", "_nkcluster._tcp"],
        Transport::Tls => &["_longshore._tls", "_nks._tcp", "_nkcluster._tls"],
        Transport::Ws => &["_longshore._ws", "_nk._ws", "_nkcluster._ws"],
        Transport::Wss => &["_longshore._wss", "_nks._ws", "_nkcluster._wss"],
        Transport::Quic => &["_longshore._quic"],
    }
}

fn with(trail: &[String], record: String) -> Vec<String> {
    [trail, &[record]].concat()
}

fn leads_to(next: Next) -> String {
    match next {
        Next::Srv(transport) => format!("{transport}, by SRV"),
        Next::Addresses(transport) => format!("{transport} on port {}, by address", transport.default_port()),
        Next::Naptr => "further NAPTR records".to_owned(),
    }
}

fn used_record(record: impl ToString, remark: Result<String, &'static str>) -> UsedRecord {
    let skipped = remark.is_err();
    UsedRecord { record: record.to_string(), remark: remark.unwrap_or_else(str::to_owned), skipped }
}
