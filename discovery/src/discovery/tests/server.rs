//! Tests against real name servers on loopback.

use super::endpoint_strings;
use crate::{Discovery, DiscoveryError, ResolverOptions};
use hickory_server::Server;
use hickory_server::proto::rr::Name;
use hickory_server::proto::serialize::txt::Parser;
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{AxfrPolicy, Catalog, ZoneType};
use longshore_spawn::JoinSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;

/// The default TTL and the SOA record that start every test zone.
const SOA: &str = "$TTL 60\n@ SOA ns admin 1 60 60 60 1\n";

/// Serves `records` under `test.`, or responds with REFUSED to every query if there are none. Stops when dropped.
async fn serve(address: &str, records: &str) -> (Server<Catalog>, SocketAddr) {
    let origin = Name::from_ascii("test.").unwrap();
    let mut catalog = Catalog::new();
    if !records.is_empty() {
        let (_, parsed) = Parser::new(format!("{SOA}{records}\n"), None, Some(origin.clone())).parse().unwrap();
        let zone: InMemoryZoneHandler =
            InMemoryZoneHandler::new(origin.clone(), parsed, ZoneType::Primary, AxfrPolicy::Deny).unwrap();
        catalog.upsert(origin.into(), vec![Arc::new(zone)]);
    }
    let mut server = Server::new(catalog);
    let socket = UdpSocket::bind(address).await.unwrap();
    let address = socket.local_addr().unwrap();
    server.register_socket(socket);
    (server, address)
}

/// Returns a discovery client that queries these name servers, with a timeout of 2 s.
fn client(nameservers: &[SocketAddr]) -> Discovery {
    let timeout = Duration::from_secs(2);
    Discovery::new(ResolverOptions { nameservers: nameservers.to_vec(), timeout, ..ResolverOptions::default() })
}

#[tokio::test]
async fn aliases_are_followed_at_every_step() {
    let zone = r#"c CNAME d
d NAPTR 1 1 "s" "LSS+D2W" "" s
s CNAME t
t CNAME u
u SRV 0 1 7001 h
h CNAME j
j 20 A 127.0.0.1
loop CNAME pool
pool CNAME loop"#;
    let (_server, address) = serve("127.0.0.1:0", zone).await;
    let found = client(&[address]).resolve(&"longshore://c.test".parse().unwrap()).await.unwrap();
    // The host is the SRV target and not its alias, because certificates are issued for that name.
    assert_eq!(endpoint_strings(&found), ["wss://127.0.0.1:7001/longshore (h.test)"]);
    let aliases: Vec<_> = found.steps.iter().map(|step| step.aliases.clone()).collect();
    assert_eq!(aliases, [vec!["d.test"], vec!["t.test", "u.test"], vec![], vec!["j.test"]]);
    let endless = client(&[address]).resolve(&"longshore://loop.test".parse().unwrap()).await;
    assert!(endless.is_err());
}

#[tokio::test]
async fn next_server_is_tried_after_refused_or_timeout() {
    let (_good, good) = serve("127.0.0.1:0", "c A 127.0.0.7").await;
    let (_refusing, refusing) = serve("127.0.0.1:0", "").await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let uri = "longshore://c.test:1".parse().unwrap();
    for bad in [refusing, silent.local_addr().unwrap()] {
        let found = client(&[bad, good]).resolve(&uri).await.unwrap();
        assert_eq!(endpoint_strings(&found), ["tls://127.0.0.7:1 (c.test)"]);
    }
    let error = client(&[refusing]).resolve(&uri).await.unwrap_err();
    assert!(
        matches!(&error, DiscoveryError::Unreachable { reason, .. } if reason.contains(&refusing.to_string())),
        "{error}"
    );
}

#[tokio::test]
async fn changed_record_takes_effect_immediately() {
    let (server, address) = serve("127.0.0.1:0", "other A 127.0.0.1").await;
    let client = client(&[address]);
    let uri = "longshore://c.test:1".parse().unwrap();
    assert!(matches!(client.resolve(&uri).await, Err(DiscoveryError::NotFound { .. })));
    drop(server);
    for ip in ["127.0.0.7", "127.0.0.8"] {
        // Wait for the previous server's task to exit and release the port.
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        while UdpSocket::bind(address).await.is_err() && tokio::time::Instant::now() < deadline {
            tokio::task::yield_now().await;
        }
        let _server = serve(&address.to_string(), &format!("c A {ip}")).await;
        assert_eq!(endpoint_strings(&client.resolve(&uri).await.unwrap()), [format!("tls://{ip}:1 (c.test)")]);
    }
}

#[tokio::test]
async fn name_too_long_for_srv_still_resolves_to_addresses() {
    let long = format!("{}.test", vec!["x".repeat(60); 4].join("."));
    let (_server, address) = serve("127.0.0.1:0", &format!("{long}. A 127.0.0.7")).await;
    let found =
        client(&[address]).resolve(&format!("longshore://{long};transport=tcp").parse().unwrap()).await.unwrap();
    assert!(!found.stale && found.endpoints.len() == 1);
}

/// Relays queries to the name server `upstream` after `delay`. Stops when the returned tasks are dropped.
async fn delay_queries(upstream: SocketAddr, delay: Duration) -> (JoinSet<()>, SocketAddr) {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let address = socket.local_addr().unwrap();
    let mut relay = JoinSet::new();
    relay.spawn(async move {
        let mut queries = JoinSet::new();
        loop {
            let mut packet = [0; 1500];
            let (length, asker) = socket.recv_from(&mut packet).await.unwrap();
            let socket = Arc::clone(&socket);
            queries.spawn(async move {
                tokio::time::sleep(delay).await;
                let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                client.send_to(&packet[..length], upstream).await.unwrap();
                let length = client.recv(&mut packet).await.unwrap();
                socket.send_to(&packet[..length], asker).await.unwrap();
            });
        }
    });
    (relay, address)
}

#[tokio::test]
async fn answer_counts_after_the_next_server_was_asked() {
    let (_knowing, knowing) = serve("127.0.0.1:0", "c A 127.0.0.7").await;
    let (_unknowing, unknowing) = serve("127.0.0.1:0", "other A 127.0.0.8").await;
    let (_relay, slow) = delay_queries(knowing, Duration::from_millis(1300)).await;
    // Each server's share of the timeout is 1 s. The many servers leave a busy machine time for the late answer.
    for others in [slow, unknowing] {
        let nameservers = [vec![slow], vec![others; 14]].concat();
        let options = ResolverOptions { nameservers, timeout: Duration::from_secs(15), ..ResolverOptions::default() };
        let found = Discovery::new(options).resolve(&"longshore://c.test:1".parse().unwrap()).await.unwrap();
        assert_eq!(endpoint_strings(&found), ["tls://127.0.0.7:1 (c.test)"]);
    }
}
