//! A relayed connection whose caller leaves while its server hangs.

use crate::inbox::{Inbox, in_memory_sessions};
use longshore_transport::{PROBE_INTERVAL, Session, SessionOptions, Stream, splice, splice_connection};
use longshore_wire::{Code, Failure, class};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// More than one stream's window and less than two, so that the rest waits at the relay.
const REQUEST_BYTES: usize = 1536 * 1024;

/// A connection with a request that the server has not read.
struct Stalled {
    caller: Stream,
    server: DuplexStream,
    /// Ends when the relay and the server's side have both released the connection.
    copies: JoinSet<Result<(), Failure>>,
    _sessions: (Session, Session),
}

async fn stall() -> Stalled {
    let (mut inbox, handler) = Inbox::new();
    let sessions = in_memory_sessions(&SessionOptions::default(), handler);
    let mut open = async || (sessions.0.open(class::SERVICE, "").await.unwrap(), inbox.stream().await);
    let (mut caller, from_caller) = open().await;
    let (to_server, from_relay) = open().await;
    let (local, server) = duplex(4096);
    let mut copies = JoinSet::new();
    copies.spawn(async { tokio::join!(splice(from_caller, to_server), splice_connection(from_relay, local, None)).1 });
    timeout(PROBE_INTERVAL, caller.write_all(&vec![1; REQUEST_BYTES])).await.unwrap().unwrap();
    Stalled { caller, server, copies, _sessions: sessions }
}

async fn released(mut copies: JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    timeout(PROBE_INTERVAL * 4, copies.join_next()).await.unwrap().unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_reset_releases_a_stalled_connection() {
    let stalled = stall().await;
    sleep(PROBE_INTERVAL).await;
    stalled.caller.reset(Failure::new(Code::Timeout, "gone"));
    assert_eq!(released(stalled.copies).await.unwrap_err().code, Code::Timeout);
}

#[tokio::test(start_paused = true)]
async fn a_closed_connection_is_released_only_after_its_data_is_delivered() {
    let mut stalled = stall().await;
    stalled.caller.shutdown().await.unwrap();
    stalled.caller.reset(Failure::new(Code::Unavailable, "closed"));
    // The first pause finds data at the relay, and the second only at the server's side.
    for _ in 0..2 {
        sleep(PROBE_INTERVAL * 10).await;
        stalled.server.read_exact(&mut vec![0; REQUEST_BYTES / 2]).await.unwrap();
    }
    released(stalled.copies).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_connection_waits_for_a_late_response() {
    let mut stalled = stall().await;
    stalled.caller.shutdown().await.unwrap();
    stalled.server.read_to_end(&mut Vec::new()).await.unwrap();
    sleep(PROBE_INTERVAL * 100).await;
    stalled.server.write_u8(7).await.unwrap();
    assert_eq!(stalled.caller.read_u8().await.unwrap(), 7);
}
