//! One walk from a URI over NAPTR, SRV and addresses to endpoints. Remembers nothing.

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

/// A cluster has a handful of control nodes; a zone that names more is broken or hostile, and each name costs a question.
const MAX_NAMES: usize = 32;
/// Bounds the whole list for the same reason.
const MAX_ENDPOINTS: usize = 256;
/// NAPTR records that are followed in one walk.
const MAX_RULES: usize = 64;
/// Records of one answer that are shown.
const MAX_SHOWN: usize = 40;
/// For all questions of one walk.
const WALK_DEADLINE: Duration = Duration::from_secs(20);

/// Resolves `uri` once. Also says why the first question without an answer failed; what was found may be incomplete then.
///
/// With `earlier`, an earlier answer is known: when NAPTR or SRV questions fail, that is better than a guess.
pub(crate) async fn walk(resolver: &dyn Resolve, uri: &ClusterUri, earlier: bool) -> (Resolution, Option<String>) {
    let mut walk = Walk { resolver, uri, earlier, failed: None, found: Resolution::default(), rng: rand::make_rng() };
    if tokio::time::timeout(WALK_DEADLINE, walk.run()).await.is_err() {
        walk.failed.get_or_insert_with(|| format!("not finished within {WALK_DEADLINE:?}"));
    }
    (walk.found, walk.failed)
}

struct Walk<'a> {
    resolver: &'a dyn Resolve,
    uri: &'a ClusterUri,
    earlier: bool,
    /// The first question without an answer.
    failed: Option<String>,
    found: Resolution,
    rng: StdRng,
}

/// A host and port whose addresses are wanted.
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
            if self.uri.transport.is_none() && self.by_naptr(&host).await || self.must_not_guess() {
                return;
            }
            for service in services(transport) {
                let is_found = self.by_srv(transport, &format!("{service}.{host}"), &[]).await;
                if is_found || self.must_not_guess() {
                    return;
                }
                // A resolver that drops SRV queries must leave time for the addresses.
                if matches!(self.found.steps.last(), Some(Step { outcome: Outcome::Failed(_), .. })) {
                    break;
                }
            }
        }
        let port = self.uri.port.unwrap_or_else(|| transport.default_port());
        self.by_address(vec![Target { transport, host, port, trail: Vec::new() }]).await;
    }

    /// Whether an earlier answer is better than to go on as if there were no NAPTR and SRV records.
    fn must_not_guess(&self) -> bool {
        self.earlier && self.failed.is_some()
    }

    /// Follows the NAPTR records of `host`. False if there are none for us.
    async fn by_naptr(&mut self, host: &str) -> bool {
        // A stack: what a record leads to comes before the next record.
        let mut rules = self.naptr(host, &[]).await;
        let any = !rules.is_empty();
        let mut asked = BTreeSet::from([host.to_owned()]);
        for _ in 0..MAX_RULES {
            let Some(Rule { next, name, trail }) = rules.pop() else { return any };
            match next {
                Next::Naptr if !asked.insert(name.clone()) => {
                    self.skip(format!("NAPTR {name}"), "not asked again: these NAPTR records are a loop");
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
        any
    }

    /// Asks for NAPTR records. The one to follow first is the last.
    async fn naptr(&mut self, name: &str, trail: &[String]) -> Vec<Rule> {
        let data = self.ask(name, RecordType::NAPTR).await;
        let naptr = |data| if let RData::NAPTR(record) = data { Some(record) } else { None };
        let mut records: Vec<_> = data.into_iter().filter_map(naptr).collect();
        order::naptr(&mut records, &mut self.rng);
        let (mut rules, mut used) = (Vec::new(), Vec::new());
        for record in records {
            let next = order::next(&record).and_then(|next| match rules.len() < MAX_NAMES {
                true => Ok(next),
                false => Err("skipped: too many records"),
            });
            used.push(used_record(&record, next.map(leads_to)));
            if let Ok(next) = next {
                rules.push(Rule {
                    next,
                    name: host(&record.replacement),
                    trail: with(trail, format!("NAPTR {record}")),
                });
            }
        }
        self.explain(used, "lowest order first, then lowest preference");
        rules.reverse();
        rules
    }

    /// Asks for SRV records, and for the addresses of their targets. False if there are no such records.
    async fn by_srv(&mut self, transport: Transport, name: &str, trail: &[String]) -> bool {
        let data = self.ask(name, RecordType::SRV).await;
        let srv = |data| if let RData::SRV(record) = data { Some(record) } else { None };
        let mut records: Vec<_> = data.into_iter().filter_map(srv).collect();
        order::srv(&mut records, &mut self.rng);
        let (mut targets, mut used) = (Vec::new(), Vec::new());
        for record in &records {
            let why = order::srv_unusable(record);
            let why = why.or_else(|| (targets.len() == MAX_NAMES).then_some("skipped: too many records"));
            used.push(used_record(record, why.map_or(Ok(String::new()), Err)));
            if why.is_none() {
                let trail = with(trail, format!("SRV {record}"));
                targets.push(Target { transport, host: host(&record.target), port: record.port, trail });
            }
        }
        self.explain(used, "lowest priority first, then at random by weight");
        self.by_address(targets).await;
        !records.is_empty()
    }

    /// Asks for the addresses of all targets at once, and keeps the order of the targets.
    async fn by_address(&mut self, targets: Vec<Target>) {
        let mut hosts: Vec<&str> = Vec::new();
        for target in &targets {
            // Some zones have an IP address as the target of an SRV record.
            if target.host.parse::<IpAddr>().is_err() && !hosts.contains(&target.host.as_str()) {
                hosts.push(&target.host);
            }
        }
        let resolver = self.resolver;
        let both = |host| async move {
            tokio::join!(resolver.lookup(host, RecordType::AAAA), resolver.lookup(host, RecordType::A))
        };
        let answers = join_all(hosts.iter().copied().map(both)).await;
        let found: Vec<Vec<IpAddr>> =
            hosts.iter().zip(answers).map(|(host, (six, four))| self.addresses(host, six, four)).collect();
        for target in &targets {
            if let Ok(ip) = target.host.parse() {
                self.add(target, ip, target.trail.clone());
            } else if let Some(number) = hosts.iter().position(|host| *host == target.host) {
                for ip in order::addresses(found[number].clone(), &mut self.rng) {
                    let kind = if ip.is_ipv4() { "A" } else { "AAAA" };
                    self.add(target, ip, with(&target.trail, format!("{kind} {ip}")));
                }
            }
        }
    }

    /// The usable addresses in the answers for a host. One family is enough: then the other may fail.
    fn addresses(&mut self, host: &str, six: Result<Answer, String>, four: Result<Answer, String>) -> Vec<IpAddr> {
        let failed_before = self.failed.clone();
        let mut usable = Vec::new();
        for (kind, answer) in [(RecordType::AAAA, six), (RecordType::A, four)] {
            let mut used = Vec::new();
            for ip in self.note(host, kind, answer).iter().filter_map(RData::ip_addr) {
                let why = order::address_unusable(ip);
                used.push(used_record(ip, why.map_or(Ok(String::new()), Err)));
                usable.extend(why.is_none().then_some(ip));
            }
            self.explain(used, "IPv6 and IPv4 take turns, in random order");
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

    /// Notes a question and its answer as a step. [`Self::explain`] then says what became of the records.
    fn note(&mut self, name: &str, kind: RecordType, answer: Result<Answer, String>) -> Vec<RData> {
        let question = format!("{kind} {name}");
        let failed = answer.as_ref().err().cloned();
        let answer = answer.unwrap_or_default();
        let outcome = match failed {
            Some(reason) => {
                self.failed.get_or_insert_with(|| format!("{question}: {reason}"));
                Outcome::Failed(reason)
            }
            None if answer.records.is_empty() => Outcome::Missing(answer.missing.to_owned()),
            None => Outcome::Records(Vec::new()),
        };
        self.found.steps.push(Step { question, outcome, aliases: answer.aliases, ttl: answer.ttl, note: None });
        answer.records
    }

    fn explain(&mut self, mut used: Vec<UsedRecord>, rule: &'static str) {
        let Some(Step { outcome: Outcome::Records(records), note, .. }) = self.found.steps.last_mut() else { return };
        *note = (used.iter().filter(|record| !record.skipped).count() > 1).then_some(rule);
        if used.len() > MAX_SHOWN {
            let record = format!("and {} more", used.len() - MAX_SHOWN);
            used.truncate(MAX_SHOWN);
            used.push(UsedRecord { record, remark: String::new(), skipped: false });
        }
        *records = used;
    }

    /// Notes a question that is not asked.
    fn skip(&mut self, question: String, why: &str) {
        let outcome = Outcome::Missing(why.to_owned());
        self.found.steps.push(Step { question, outcome, aliases: Vec::new(), ttl: None, note: None });
    }
}

/// The SRV names of a transport in order: ours, the one in NkCLUSTER's manual, and the one that its code queries.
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
