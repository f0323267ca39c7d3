//! Chooses among several control nodes before a request is sent, so that a write need not be repeated.
//!
//! An open port proves little: the process may be frozen, or cut off from the quorum. So each candidate is asked for `/readyz`.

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

/// The head start of each address over the next one (RFC 8305 §5).
const STAGGER: Duration = Duration::from_millis(250);
/// How long a node that is not ready waits for a better one. It closes a connection without a token after 5 s.
const GRACE: Duration = Duration::from_secs(2);
/// Most bytes of a probe's answer.
const MAX_ANSWER: usize = 64 * 1024;

/// A connection to a node that is ready. Else to one that answers: local reads and requests to workers need no quorum.
pub(super) async fn connect(pool: &Pool) -> Result<Connection, Vec<ConnectError>> {
    let (first, count) = (pool.preferred.load(Ordering::Relaxed), pool.addresses.len());
    let mut waiting = (0..count).map(|step| (first + step) % count);
    let (mut probes, mut errors) = (FuturesUnordered::new(), Vec::new());
    let (mut fallback, mut deadline) = (None, Instant::now());
    let chosen = loop {
        probes.extend(waiting.next().map(|index| probe(pool, index)));
        let result = tokio::select! {
            result = probes.next() => result,
            () = sleep(STAGGER), if waiting.len() > 0 => continue,
            () = sleep_until(deadline), if fallback.is_some() => break fallback,
        };
        match result {
            Some(Ok((connection, true))) => break Some(connection),
            Some(Ok((connection, false))) if fallback.is_none() => {
                (fallback, deadline) = (Some(connection), Instant::now() + GRACE);
            }
            Some(Ok(_)) => (),
            Some(Err(error)) => errors.push(error),
            None => break fallback,
        }
    };
    drop(probes);
    let mut chosen = chosen.ok_or(errors)?;
    pool.preferred.store(chosen.index, Ordering::Relaxed);
    // A proxy may close the connection after each answer.
    if chosen.sender.ready().await.is_ok() {
        Ok(chosen)
    } else {
        pool.open(chosen.index).await.map_err(|error| vec![error])
    }
}

/// Connects, and says whether the node is ready. The probe carries no token.
async fn probe(pool: &Pool, index: usize) -> Result<(Connection, bool), ConnectError> {
    let (address, mut connection) = (&pool.addresses[index], pool.open(index).await?);
    let asking = async {
        let mut request = Request::new(http::Method::GET, crate::health::READY.spec().path.to_owned()).build()?;
        request.headers_mut().insert(HOST, address.authority().try_into()?);
        let (head, body) = connection.sender.send_request(request).await?.into_parts();
        Limited::new(body, MAX_ANSWER).collect().await?;
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(head.status.is_success())
    };
    let is_ready = asking.await.map_err(|error| ConnectError::from_http(address, &*error))?;
    Ok((connection, is_ready))
}
