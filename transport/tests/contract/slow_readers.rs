//! Streams whose readers stall, the budget for their windows, and the negotiation of stream limits.

use crate::harness::with_timeout;
use crate::inbox::{Inbox, REQUEST_TIMEOUT, authenticated_pair, fake_authenticated, start};
use bytes::Bytes;
use longshore_transport::{
    Budget, Carrier, Head, RejectAll, Session, SessionOptions, Stream, StreamBudget, memory_pair, stream_failure,
};
use longshore_wire::frame::{HEADER_BYTES, Header, INITIAL_WINDOW_BYTES, Kind, MIN_WINDOW_BYTES, StreamLimits};
use longshore_wire::{Code, class, encode};
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const WINDOW: usize = MIN_WINDOW_BYTES as usize;

on_every_carrier!(stalled_connections_affect_no_stream_and_no_request);

/// Opens a stream, and returns both of its ends.
async fn open(session: &Session, inbox: &mut Inbox, class: &str) -> (Stream, Stream) {
    (session.open(class, "").await.unwrap(), inbox.stream().await)
}

/// Sends `length` more bytes and finishes, while the other end reads everything. Returns how many bytes that was.
async fn finish((mut sender, mut receiver): (Stream, Stream), length: usize) -> u64 {
    let send = async {
        sender.send(Bytes::from(vec![1; length])).await.unwrap();
        sender.shutdown().await.unwrap();
    };
    tokio::join!(send, async { tokio::io::copy(&mut receiver, &mut tokio::io::sink()).await.unwrap() }).1
}

async fn stalled_connections_affect_no_stream_and_no_request(carrier: Carrier) {
    let (dialed, accepted) = authenticated_pair(carrier).await;
    let (mut inbox, handler) = Inbox::new();
    let client = start(dialed, Arc::new(RejectAll));
    // The unread data is far more than this budget, which requests depend on.
    let options = SessionOptions { memory: Budget::new("test", 1024 * 1024), ..SessionOptions::default() };
    let _server = Session::start(accepted, options, handler);
    let mut stalled = Vec::new();
    for _ in 0..40 {
        let mut ends = open(&client, &mut inbox, class::FORWARD).await;
        ends.0.write_all(&[1; WINDOW]).await.unwrap();
        stalled.push(ends);
    }
    assert_eq!(finish(open(&client, &mut inbox, class::FORWARD).await, 2_000_000).await, 2_000_000);
    let (reply, ()) = tokio::join!(client.request("any", "", REQUEST_TIMEOUT), async {
        inbox.request().await.reply(Ok("fast".into()));
    });
    assert_eq!(reply.unwrap(), "fast");
    for ends in stalled {
        assert_eq!(finish(ends, 1000).await, WINDOW as u64 + 1000);
    }
}

/// Returns a client with the default options, and a server with the given budget and its inbox.
fn sessions(streams: &StreamBudget) -> (Session, Session, Inbox) {
    let (a, b) = memory_pair();
    let (inbox, handler) = Inbox::new();
    let options = SessionOptions { streams: streams.clone(), ..SessionOptions::default() };
    let server = Session::start(fake_authenticated(b, false), options, handler);
    (start(fake_authenticated(a, true), Arc::new(RejectAll)), server, inbox)
}

#[tokio::test]
async fn a_session_carries_the_connections_that_its_peer_announces() {
    let (client, _server, mut inbox) = sessions(&StreamBudget::new(2 * 1024 * WINDOW));
    let mut connections = Vec::new();
    for _ in 0..1024 {
        connections.push(open(&client, &mut inbox, class::FORWARD).await);
    }
    let failure = client.open(class::FORWARD, "").await.unwrap_err();
    assert!(failure.code == Code::Busy && failure.message.contains("1024 are open"), "{failure}");
    assert_eq!(with_timeout(finish(open(&client, &mut inbox, class::BLOB_PUT).await, 1000)).await, 1000);
}

#[tokio::test]
async fn a_full_budget_refuses_only_new_connections() {
    let budget = StreamBudget::new(16 * WINDOW);
    let (first, _first_server, mut first_inbox) = sessions(&budget);
    let (second, _second_server, mut inbox) = sessions(&budget);
    let mut connections = Vec::new();
    for _ in 0..6 {
        connections.push(open(&first, &mut first_inbox, class::FORWARD).await);
        connections.push(open(&second, &mut inbox, class::FORWARD).await);
    }
    let error = with_timeout(second.open(class::FORWARD, "").await.unwrap().chunk()).await.unwrap_err();
    let failure = stream_failure(&error).unwrap();
    assert!(failure.code == Code::Busy && failure.message.contains("all of its 1 MiB"), "{failure}");
    connections.push(open(&second, &mut inbox, class::RAFT_SNAPSHOT).await);
    for ends in connections {
        assert_eq!(with_timeout(finish(ends, 300_000)).await, 300_000);
    }
    drop(open(&second, &mut inbox, class::FORWARD).await);
}

fn frame(kind: Kind, payload: &[u8]) -> Vec<u8> {
    [&Header { kind, id: 0, length: payload.len() as u32 }.encode(), payload].concat()
}

#[tokio::test]
async fn a_peer_that_does_not_negotiate_has_windows_of_one_mib_and_128_streams() {
    let (a, mut raw) = memory_pair();
    let options = SessionOptions::default();
    let session = Session::start(fake_authenticated(a, true), options.clone(), Arc::new(RejectAll));
    let mut early = session.open(class::FORWARD, "").await.unwrap();
    raw.io.write_all(&frame(Kind::Ping, &[0; 8])).await.unwrap();
    let receive = async {
        let mut received = 0;
        while received < INITIAL_WINDOW_BYTES {
            let mut header = [0; HEADER_BYTES];
            raw.io.read_exact(&mut header).await.unwrap();
            let header = Header::decode(header).unwrap();
            raw.io.read_exact(&mut vec![0; header.length as usize]).await.unwrap();
            assert_ne!(header.kind, Kind::Credit);
            if header.kind == Kind::Data {
                received += header.length;
            }
        }
    };
    let send = early.send(Bytes::from(vec![1; INITIAL_WINDOW_BYTES as usize]));
    with_timeout(async { tokio::join!(send, receive) }).await.0.unwrap();
    let mut streams = vec![early];
    while let Ok(stream) = session.open(class::FORWARD, "").await {
        streams.push(stream);
    }
    assert_eq!((streams.len(), options.streams.reserved()), (128, 0));
}

#[tokio::test]
async fn announcing_a_window_below_the_minimum_is_a_violation() {
    let (a, mut raw) = memory_pair();
    let session = start(fake_authenticated(a, true), Arc::new(RejectAll));
    let mut payload = Vec::new();
    Head::from(class::STREAM_LIMITS).encode(&mut payload);
    payload.extend(encode(&StreamLimits { window: 1, max_connections: 1 }));
    raw.io.write_all(&frame(Kind::Notify, &payload)).await.unwrap();
    raw.io.shutdown().await.unwrap();
    assert!(with_timeout(session.closed()).await.reason.message.contains("the minimum is 65536"));
}
