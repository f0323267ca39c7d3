//! Client sessions with a control node.

use crate::bare::{MESSAGE_BYTES, dial_options, endpoint};
use crate::cluster::CLUSTER_NAME;
use crate::figures::Sample;
use bytes::Bytes;
use futures_util::future::try_join_all;
use longshore_transport::{Head, Identity, Keyring, RejectAll, Session, SessionOptions, client_handshake, dial};
use longshore_wire::{NodeId, RequestId, Role, Transport, class};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ulid::Ulid;

/// The release that the benchmarks announce in handshakes.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a session as a client.
pub(crate) async fn open(transport: Transport, address: SocketAddr, keyring: &Keyring) -> anyhow::Result<Session> {
    let identity = Identity::new(NodeId::from(Ulid::generate()), Role::Client, CLUSTER_NAME, RELEASE);
    let link = dial(&endpoint(transport, address), &dial_options()?).await?;
    let authenticated = client_handshake(link, &identity, keyring).await?;
    Ok(Session::start(authenticated, SessionOptions::default(), Arc::new(RejectAll)))
}

/// Keeps `in_flight` `echo` requests to a worker outstanding for `time`.
pub(crate) async fn run_round(
    session: &Session,
    worker: NodeId,
    in_flight: u32,
    time: Duration,
) -> anyhow::Result<Sample> {
    let start = Instant::now();
    // A `FuturesUnordered` with one future yields after each poll, which wakes another thread for every request.
    let latencies = try_join_all((0..in_flight).map(|_| send_requests_until(session, worker, start + time))).await?;
    let elapsed = start.elapsed();
    Ok(Sample::from_latencies(latencies.concat(), elapsed))
}

/// Sends `echo` requests to a worker, one at a time, until `end`. Returns the latency of each.
async fn send_requests_until(session: &Session, worker: NodeId, end: Instant) -> anyhow::Result<Vec<Duration>> {
    let body = Bytes::from_static(&[b'x'; MESSAGE_BYTES]);
    // Each request needs its own id, because a repeated id would return the first request's outcome.
    let mut id = u128::from(Ulid::generate());
    let mut latencies = Vec::new();
    let mut sent_at = Instant::now();
    while sent_at < end {
        id += 1;
        let head = Head { class: class::ECHO, worker: Some(worker), id: RequestId::from_u128(id) };
        let response = session.request(head, body.clone(), REQUEST_TIMEOUT).await?;
        anyhow::ensure!(response == body, "the worker's echo response differs from the request");
        let now = Instant::now();
        latencies.push(now - sent_at);
        sent_at = now;
    }
    Ok(latencies)
}
