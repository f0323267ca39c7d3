//! Tests against in-memory zones. [`server`] has the tests against real name servers.

mod server;

use super::*;
use crate::rr::{Name, RData, RecordType};
use crate::{Answer, Lookup, Outcome};
use hickory_server::proto::serialize::txt::Parser;
use std::collections::BTreeSet;
use std::time::Duration;

/// The SRV name of the test cluster's TLS transport.
const TLS: &str = "_longshore._tls.c.test";
/// The SRV name of the test cluster's secure WebSocket transport.
const WSS: &str = "_longshore._wss.c.test";

/// A DNS query: the record type and the name.
type Query = (RecordType, String);

/// A resolver that serves a zone file for `test.`, and records the queries.
#[derive(Default)]
struct Zone {
    /// The records, or the simulated failure, for each query.
    answers: Mutex<HashMap<Query, Result<Vec<RData>, String>>>,
    /// The queries received so far, in order.
    queries: Mutex<Vec<Query>>,
}

impl Zone {
    /// Creates a resolver that serves `records`, given in zone file syntax.
    fn new(records: &str) -> Arc<Self> {
        let zone = Arc::new(Self::default());
        zone.put(records);
        zone
    }

    /// Adds records, replacing any with the same name and type.
    fn put(&self, records: &str) {
        let parser = Parser::new(format!("$TTL 60\n{records}\n"), None, Some(Name::from_ascii("test.").unwrap()));
        for set in parser.parse().unwrap().1.into_values() {
            let name = set.name().to_ascii().trim_end_matches('.').to_owned();
            let data = set.records_without_rrsigs().map(|record| record.data.clone()).collect();
            self.answers.lock().unwrap().insert((set.record_type(), name), Ok(data));
        }
    }

    /// Makes this query fail from now on.
    fn fail(&self, kind: RecordType, name: &str) {
        self.answers.lock().unwrap().insert((kind, name.to_owned()), Err("no answer".to_owned()));
    }

    fn query_count(&self, kind: RecordType, name: &str) -> usize {
        self.queries.lock().unwrap().iter().filter(|query| **query == (kind, name.to_owned())).count()
    }
}

impl Resolve for Zone {
    fn lookup<'a>(&'a self, name: &'a str, kind: RecordType) -> Lookup<'a> {
        let query = (kind, name.to_owned());
        self.queries.lock().unwrap().push(query.clone());
        let records = self.answers.lock().unwrap().get(&query).cloned().unwrap_or_else(|| Ok(Vec::new()));
        let answer = records.map(|records| Answer { records, missing_reason: "no such record", ..Answer::default() });
        Box::pin(std::future::ready(answer))
    }
}

/// Resolves the cluster URI `uri` against the in-memory `zone`.
async fn resolve(zone: &Arc<Zone>, uri: &str) -> Result<Resolution, DiscoveryError> {
    Discovery::with_resolver(zone.clone()).resolve(&uri.parse().unwrap()).await
}

fn endpoint_strings(found: &Resolution) -> Vec<String> {
    found.endpoints.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn endpoints_follow_naptr_order_then_preference() {
    let zone = Zone::new(
        r#"c NAPTR 20 1 "s" "LS+D2T" "" d
c NAPTR 10 20 "s" "NKS+D2T" "" b
c NAPTR 10 10 "s" "lss+d2w" "" a
c NAPTR 10 30 "s" "NK+D2W" "" e
c NAPTR 1 1 "s" "SIP+D2U" "" other
a SRV 0 1 4001 h
b SRV 0 1 4002 h
d SRV 0 1 4003 h
e SRV 0 1 4004 h
h A 127.0.0.1"#,
    );
    let found = resolve(&zone, "longshore://c.test;path=/edge").await.unwrap();
    assert_eq!(
        endpoint_strings(&found),
        [
            "wss://127.0.0.1:4001/edge (h.test)",
            "tls://127.0.0.1:4002 (h.test)",
            "ws://127.0.0.1:4004/edge (h.test)",
            "tcp://127.0.0.1:4003 (h.test)"
        ]
    );
    assert_eq!(found.trails[0], ["NAPTR 10 10 \"s\" \"lss+d2w\" \"\" a.test.", "SRV 0 1 4001 h.test.", "A 127.0.0.1"]);
    assert_eq!(found.steps.len(), 13, "NAPTR, then SRV, AAAA and A for each of four services");
    assert!(
        found.steps[0].to_string().contains("other.test. (skipped: not a Longshore service)"),
        "{}",
        found.steps[0]
    );
    assert!(!found.stale);
}

#[tokio::test]
async fn uri_form_determines_which_records_are_queried() {
    let zone = Zone::new(
        r#"c A 127.0.0.7
plain A 127.0.0.8
c NAPTR 1 1 "s" "LS+D2T" "" _longshore._tcp.c
_longshore._tcp.c SRV 0 0 7001 c
_longshore._wss.c SRV 0 0 7003 c"#,
    );
    for (uri, expected) in [
        ("longshore://10.0.0.1", "tls://10.0.0.1:8139"),
        ("longshore://[::1]:9;transport=ws", "ws://[::1]:9/longshore"),
        ("longshore://c.test:443", "tls://127.0.0.7:443 (c.test)"),
        ("longshore://c.test:443;transport=tcp", "tcp://127.0.0.7:443 (c.test)"),
        ("longshore://c.test;transport=wss", "wss://127.0.0.7:7003/longshore (c.test)"),
        ("longshore://c.test;transport=ws", "ws://127.0.0.7:8180/longshore (c.test)"),
        ("longshore://c.test", "tcp://127.0.0.7:7001 (c.test)"),
        ("longshore://plain.test", "tls://127.0.0.8:8139 (plain.test)"),
    ] {
        assert_eq!(endpoint_strings(&resolve(&zone, uri).await.unwrap()), [expected], "{uri}");
    }
    let error = resolve(&zone, "longshore://nowhere.test").await.unwrap_err();
    assert!(
        matches!(&error, DiscoveryError::NotFound { tried, .. } if tried.contains("NAPTR nowhere.test: no such record"))
    );
}

#[tokio::test]
async fn nkcluster_srv_names_resolve_without_naptr_and_longshore_names_take_precedence() {
    for (transport, name) in [("tcp", "_nk._tcp"), ("tls", "_nks._tcp"), ("ws", "_nk._ws"), ("wss", "_nks._ws")] {
        let zone = Zone::new("c A 10.0.0.1");
        for (port, name) in (1..).zip([&format!("_nkcluster._{transport}"), name, &format!("_longshore._{transport}")])
        {
            zone.put(&format!("{name}.c SRV 0 0 {port} c"));
            let found =
                endpoint_strings(&resolve(&zone, &format!("longshore://c.test;transport={transport}")).await.unwrap());
            assert!(found.len() == 1 && found[0].starts_with(&format!("{transport}://10.0.0.1:{port}")), "{found:?}");
        }
    }
}

#[tokio::test]
async fn nkcluster_srv_names_neither_select_plaintext_nor_delay_the_fallback() {
    let zone = Zone::new("c A 10.0.0.1\n_nk._tcp.c SRV 0 0 1972 c\n_nkcluster._tcp.c SRV 0 0 1972 c");
    assert_eq!(
        endpoint_strings(&resolve(&zone, "longshore://c.test").await.unwrap()),
        ["tls://10.0.0.1:8139 (c.test)"]
    );
    zone.fail(RecordType::SRV, TLS);
    assert_eq!(
        endpoint_strings(&resolve(&zone, "longshore://c.test").await.unwrap()),
        ["tls://10.0.0.1:8139 (c.test)"]
    );
    assert_eq!(zone.query_count(RecordType::SRV, "_nks._tcp.c.test"), 1, "not queried after a failed SRV query");
}

#[tokio::test]
async fn root_srv_target_disables_the_address_fallback() {
    let zone = Zone::new("c A 10.0.0.1\n_longshore._tls.c SRV 0 0 0 .");
    let error = resolve(&zone, "longshore://c.test").await.unwrap_err();
    assert!(error.to_string().contains("the service is not available"), "{error}");
    assert_eq!(zone.query_count(RecordType::A, "c.test"), 0);
    // With NAPTR records, resolution continues with the next service.
    zone.put(&format!("c NAPTR 1 1 \"s\" \"LSS+D2T\" \"\" {TLS}.\nc NAPTR 2 1 \"s\" \"LSS+D2W\" \"\" {WSS}."));
    zone.put("_longshore._wss.c SRV 0 0 7003 c");
    assert_eq!(
        endpoint_strings(&resolve(&zone, "longshore://c.test").await.unwrap()),
        ["wss://10.0.0.1:7003/longshore (c.test)"]
    );
}

#[tokio::test]
async fn naptr_records_can_lead_to_addresses_and_to_further_naptr_records() {
    let zone = Zone::new(
        r#"c NAPTR 1 1 "" "" "" d
c NAPTR 2 1 "a" "LSS+D2W" "" edge
d NAPTR 1 1 "s" "NKS+D2W" "" s
d NAPTR 1 2 "" "" "" c
s SRV 0 0 7003 h
h A 10.0.0.1
edge A 10.0.0.2"#,
    );
    let found = resolve(&zone, "longshore://c.test").await.unwrap();
    assert_eq!(
        endpoint_strings(&found),
        ["wss://10.0.0.1:7003/longshore (h.test)", "wss://10.0.0.2:8143/longshore (edge.test)"]
    );
    assert_eq!(found.trails[0].len(), 4, "{:?}", found.trails);
    assert!(found.steps.iter().any(|step| step.to_string().starts_with("NAPTR c.test: not queried again")));
}

#[tokio::test]
async fn hostile_zone_yields_a_bounded_number_of_queries_and_endpoints() {
    let mut tree = "c NAPTR 1 1 \"\" \"\" \"\" n1\n".to_owned();
    for number in 1..500 {
        tree += &format!("n{number} NAPTR 1 1 \"\" \"\" \"\" n{}\n", 2 * number);
        tree += &format!("n{number} NAPTR 1 1 \"\" \"\" \"\" n{}\n", 2 * number + 1);
        tree += &format!("n{number} NAPTR 1 1 \"s\" \"LSS+D2W\" \"\" nowhere\n");
    }
    let zone = Zone::new(&tree);
    let error = resolve(&zone, "longshore://c.test").await.unwrap_err();
    assert!(error.to_string().contains("not followed: there are too many"), "{error}");
    assert!(zone.queries.lock().unwrap().len() <= 70);

    let mut wide = String::new();
    for number in 0..1000 {
        wide += &format!("_longshore._wss.c SRV 0 0 1 h{number}\n");
        for address in 0..10 {
            wide += &format!("h{number} A 10.{address}.{}.{}\n", number / 250, number % 250);
        }
    }
    let zone = Zone::new(&wide);
    let found = resolve(&zone, "longshore://c.test;transport=wss").await.unwrap();
    assert_eq!(found.endpoints.len(), 256);
    assert_eq!(zone.queries.lock().unwrap().len(), 1 + 2 * 32);
    assert!(found.steps.iter().all(|step| step.to_string().len() < 4000), "the displayed steps are bounded too");
}

#[tokio::test]
async fn non_unicast_addresses_are_skipped() {
    let zone = Zone::new("c A 0.0.0.0\nc A 224.0.0.1\nc A 255.255.255.255\nc A 10.0.0.1\nc AAAA ::\nc AAAA ff02::1");
    assert_eq!(endpoint_strings(&resolve(&zone, "longshore://c.test:1").await.unwrap()), ["tls://10.0.0.1:1 (c.test)"]);
}

#[tokio::test]
async fn dns_failure_uses_the_cached_resolution_instead_of_a_fallback() {
    for (kind, name) in [(RecordType::NAPTR, "c.test"), (RecordType::SRV, WSS), (RecordType::A, "a.test")] {
        let zone = Zone::new(&format!("c NAPTR 1 1 \"s\" \"LSS+D2W\" \"\" {WSS}.\nc A 10.0.0.9"));
        zone.put("_longshore._wss.c SRV 0 0 7001 a\na A 10.0.0.1");
        let discovery = Discovery::with_resolver(zone.clone());
        let uri = "longshore://c.test".parse().unwrap();
        let first = discovery.resolve(&uri).await.unwrap();
        zone.fail(kind, name);
        let stale = discovery.resolve(&uri).await.unwrap();
        assert!(stale.stale && !first.stale);
        assert_eq!((&stale.endpoints, &stale.trails), (&first.endpoints, &first.trails), "{kind} fails");
        assert!(
            stale.steps.iter().any(|step| matches!(step.outcome, Outcome::Failed(_))),
            "the steps include the failure"
        );
        zone.put(&format!("c NAPTR 1 1 \"s\" \"LSS+D2W\" \"\" {WSS}.\n_longshore._wss.c SRV 0 0 7002 a\na A 10.0.0.2"));
        let fresh = discovery.resolve(&uri).await.unwrap();
        assert!(!fresh.stale);
        assert_eq!(endpoint_strings(&fresh), ["wss://10.0.0.2:7002/longshore (a.test)"]);
    }
}

#[tokio::test]
async fn only_the_uri_leads_to_plaintext_once_encryption_is_required() {
    let plain = r#"NAPTR 1 1 "a" "LS+D2T" "" a.test."#;
    let zone = Zone::new(&format!("p {plain}\nc {plain}\nc NAPTR 2 1 \"a\" \"LSS+D2T\" \"\" a.test.\na A 10.0.0.1"));
    let discovery = Discovery::with_resolver(zone);
    let transports = async |uri: &str| {
        let found = discovery.resolve(&uri.parse().unwrap()).await?;
        Ok(Vec::from_iter(found.endpoints.iter().map(|endpoint| endpoint.transport.to_string())).join(" "))
    };
    assert_eq!(transports("longshore://c.test").await.unwrap(), "tcp tls");
    assert_eq!(transports("longshore://c.test;tls_verify=pin").await.unwrap(), "tls");
    discovery.clone().require_encryption();
    assert_eq!(transports("longshore://c.test").await.unwrap(), "tls");
    assert!(matches!(transports("longshore://p.test").await, Err(DiscoveryError::OnlyPlaintext(_))));
    assert_eq!(transports("longshore://a.test;transport=tcp").await.unwrap(), "tcp");
}

#[tokio::test]
async fn partial_resolution_is_used_and_marked_stale() {
    let zone = Zone::new("_longshore._tls.c SRV 0 0 1 dead\n_longshore._tls.c SRV 0 0 1 live\nlive A 127.0.0.1");
    zone.fail(RecordType::A, "dead.test");
    let found = resolve(&zone, "longshore://c.test").await.unwrap();
    assert!(found.stale && found.endpoints.len() == 1);
    // One address family is enough for a complete resolution.
    zone.fail(RecordType::AAAA, "live.test");
    assert!(!resolve(&zone, "longshore://live.test:1").await.unwrap().stale);
}

#[tokio::test]
async fn multiple_uris_are_shuffled_and_fail_only_if_all_fail() {
    let discovery = Discovery::with_resolver(Zone::new("a A 127.0.0.1"));
    let uris = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<ClusterUri>>();
    let mixed =
        uris(&["longshore://a.test:1", "longshore://nowhere.test", "longshore://127.0.0.2", "longshore://127.0.0.2"]);
    let mut firsts = BTreeSet::new();
    for _ in 0..40 {
        let found = discovery.resolve_all(&mixed).await.unwrap();
        assert_eq!(found.endpoints.len(), 2, "duplicates are removed");
        firsts.insert(found.endpoints[0].to_string());
    }
    assert_eq!(firsts.len(), 2);
    let error = discovery.resolve_all(&uris(&["longshore://x.test", "longshore://y.test"])).await.unwrap_err();
    assert!(matches!(error, DiscoveryError::AllFailed(_)), "{error}");
    assert_eq!(discovery.resolve_all(&[]).await, Err(DiscoveryError::NoUris));
}

#[tokio::test]
async fn unresolvable_name_is_deferred_to_the_proxy() {
    let nameservers = vec!["127.0.0.1:9".parse().unwrap()];
    let options = ResolverOptions {
        nameservers,
        timeout: Duration::from_millis(300),
        proxy_resolves: true,
        ..ResolverOptions::default()
    };
    let uri = "longshore://inside.example:443;transport=wss;path=/x".parse().unwrap();
    let found = Discovery::new(options).resolve_all(&[uri]).await.unwrap();
    assert!(found.endpoints[0].is_unresolved());
    assert_eq!(endpoint_strings(&found), ["wss://inside.example:443/x"]);
}
