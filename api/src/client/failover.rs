//! Selects one of several control nodes before a request is sent, so that a write does not have to be retried.
//!
//! An open port is not enough: the process may be frozen or partitioned from the quorum. Each candidate is therefore
//! probed with `/readyz`.

use super::ConnectError;
use super::call::Request;
use super::connection::{Connection, Pool};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::HOST;
use http_body_util::{BodyExt as _, Limited};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The delay before the next address is probed (RFC 8305 §5).
const PROBE_STAGGER: Duration = Duration::from_millis(250);
/// How long to wait for a ready node before falling back to one that is not ready. The server closes an unauthenticated
/// connection after 5 s.
const FALLBACK_DELAY: Duration = Duration::from_secs(2);
const MAX_PROBE_RESPONSE_BYTES: usize = 64 * 1024;

/// Connects to a node that is ready. Falls back to any node that responds, because local reads and requests to workers
/// need no quorum.
pub(super) async fn connect(pool: &Pool) -> Result<Connection, Vec<ConnectError>> {
    let first = pool.preferred.load(Ordering::Relaxed);
    let count = pool.addresses.len();
    let mut untried = (0..count).map(|step| (first + step) % count);
    let mut probes = FuturesUnordered::new();
    let mut errors = Vec::new();
    let mut fallback = None;
    let mut deadline = Instant::now();
    let chosen = loop {
        if let Some(index) = untried.next() {
            probes.push(probe(pool, index));
        }
        let result = tokio::select! {
            result = probes.next() => result,
            () = sleep(PROBE_STAGGER), if untried.len() > 0 => continue,
            () = sleep_until(deadline), if fallback.is_some() => break fallback,
        };
        match result {
            Some(Ok((connection, true))) => break Some(connection),
            Some(Ok((connection, false))) if fallback.is_none() => {
                fallback = Some(connection);
                deadline = Instant::now() + FALLBACK_DELAY;
            }
            Some(Ok(_)) => (),
            Some(Err(error)) => errors.push(error),
            None => break fallback,
        }
    };
    drop(probes);
    let mut chosen = chosen.ok_or(errors)?;
    pool.preferred.store(chosen.index, Ordering::Relaxed);
    // An HTTP proxy may close the connection after each response.
    if chosen.sender.ready().await.is_ok() {
        Ok(chosen)
    } else {
        pool.open(chosen.index).await.map_err(|error| vec![error])
    }
}

/// Connects and returns whether the node is ready. The probe carries no token.
async fn probe(pool: &Pool, index: usize) -> Result<(Connection, bool), ConnectError> {
    let address = &pool.addresses[index];
    let mut connection = pool.open(index).await?;
    let check_ready = async {
        let mut request = Request::new(http::Method::GET, crate::health::READY.spec().path.to_owned()).build()?;
        request.headers_mut().insert(HOST, connection.host.clone());
        let (head, body) = connection.sender.send_request(request).await?.into_parts();
        Limited::new(body, MAX_PROBE_RESPONSE_BYTES).collect().await?;
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(head.status.is_success())
    };
    let is_ready = check_ready.await.map_err(|error| ConnectError::from_http(address, &*error))?;
    Ok((connection, is_ready))
}
