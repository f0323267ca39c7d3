//! Byte streams within a session, over every carrier.

use crate::harness::with_timeout;
use crate::inbox::{
    Inbox, Incoming, REQUEST_TIMEOUT, authenticated_pair, echo_sessions, in_memory_sessions, inbox_sessions, start,
};
use longshore_transport::{Carrier, Head, RejectAll, SessionOptions, stream_failure};
use longshore_wire::frame::{HEADER_BYTES, Header, Kind};
use longshore_wire::{Code, Failure, Outcome};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

on_every_carrier!(
    streams_carry_bulk_data_in_both_directions,
    a_reset_carries_its_reason,
    dropping_an_unfinished_stream_resets_it,
    a_finished_stream_arrives_intact,
    requests_overtake_bulk_data,
);

/// Returns `length` deterministic pseudo-random bytes.
fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index.wrapping_mul(0x9e37_79b1) >> 13) as u8).collect()
}

async fn streams_carry_bulk_data_in_both_directions(carrier: Carrier) {
    let (worker, _control) = echo_sessions(carrier).await;
    let mut streams = JoinSet::new();
    for _ in 0..4 {
        let stream = worker.open("echo", "").await.unwrap();
        streams.spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(stream);
            let sent = pattern(2_000_000);
            let mut received = Vec::new();
            let write = async {
                writer.write_all(&sent).await.unwrap();
                writer.shutdown().await.unwrap();
            };
            tokio::join!(write, async { reader.read_to_end(&mut received).await.unwrap() });
            assert!(received == sent);
        });
    }
    streams.join_all().await;
}

async fn a_reset_carries_its_reason(carrier: Carrier) {
    let (worker, _control, mut inbox) = inbox_sessions(carrier).await;
    let mut stream = worker.open("logs", "").await.unwrap();
    let reason = Failure::new(Code::NotFound, "no such task");
    inbox.stream().await.reset(reason.clone());
    let error = stream.read_u8().await.unwrap_err();
    assert_eq!(stream_failure(&error), Some(&reason));
    let error = stream.write_all(&[1]).await.unwrap_err();
    assert_eq!(stream_failure(&error), Some(&reason));
}

async fn dropping_an_unfinished_stream_resets_it(carrier: Carrier) {
    let (worker, _control, mut inbox) = inbox_sessions(carrier).await;
    let mut stream = worker.open("half", "").await.unwrap();
    stream.write_all(b"half").await.unwrap();
    let mut other = inbox.stream().await;
    drop(stream);
    let error = other.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(stream_failure(&error).unwrap().outcome, Outcome::Unknown);
}

async fn a_finished_stream_arrives_intact(carrier: Carrier) {
    let (worker, _control, mut inbox) = inbox_sessions(carrier).await;
    let mut stream = worker.open("whole", "").await.unwrap();
    let sent = pattern(300_000);
    stream.write_all(&sent).await.unwrap();
    stream.shutdown().await.unwrap();
    drop(stream);
    let mut other = inbox.stream().await;
    let mut received = Vec::new();
    other.read_to_end(&mut received).await.unwrap();
    assert!(received == sent);
    // The opener has dropped its handle, so writes in the other direction fail.
    let error = loop {
        if let Err(error) = other.write_all(&[0; 1000]).await {
            break error;
        }
    };
    assert_eq!(stream_failure(&error).unwrap().message, "the stream is no longer read");
}

async fn requests_overtake_bulk_data(carrier: Carrier) {
    let (dialed, accepted) = authenticated_pair(carrier).await;
    let worker = start(dialed, Arc::new(RejectAll));
    let mut io = accepted.link.io;
    // A peer that does not negotiate has large windows, with which few streams fill the link.
    io.write_all(&[&Header { kind: Kind::Ping, id: 0, length: 8 }.encode()[..], &[0; 8]].concat()).await.unwrap();
    io.flush().await.unwrap();
    // The peer does not read yet, so the link fills up and the remaining data stays in the session's queue.
    let mut held = Vec::new();
    let mut queued = 0;
    for _ in 0..32 {
        let mut stream = worker.open("bulk", "").await.unwrap();
        while let Ok(written) = timeout(Duration::from_millis(20), stream.write(&[7; 64 * 1024])).await {
            queued += written.unwrap();
        }
        held.push(stream);
    }
    worker.notify("first", "").await.unwrap();
    let mut bytes_ahead = 0;
    loop {
        let mut header = [0; HEADER_BYTES];
        io.read_exact(&mut header).await.unwrap();
        let header = Header::decode(header).unwrap();
        let mut payload = vec![0; header.length as usize];
        io.read_exact(&mut payload).await.unwrap();
        match header.kind {
            Kind::Notify if Head::decode(&payload).unwrap().class == "first" => break,
            Kind::Data => bytes_ahead += header.length as usize,
            _ => {}
        }
    }
    assert!(queued - bytes_ahead > 64 * 1024, "{bytes_ahead} bytes of {queued} were sent before the notification");
}

#[tokio::test]
async fn an_unread_stream_does_not_block_others() {
    let (mut inbox, handler) = Inbox::new();
    let (client, _server) = in_memory_sessions(&SessionOptions::default(), handler);
    let mut stalled = client.open("stalled", "").await.unwrap();
    let mut unread = inbox.stream().await;
    let sent = pattern(3_000_000);
    let mut writing = pin!(async {
        stalled.write_all(&sent).await.unwrap();
        stalled.shutdown().await.unwrap();
    });
    assert!(timeout(Duration::from_millis(200), &mut writing).await.is_err(), "the window limits the data in flight");
    let (reply, ()) = tokio::join!(client.request("any", "", REQUEST_TIMEOUT), async {
        inbox.request().await.reply(Ok("fast".into()));
    });
    assert_eq!(reply.unwrap(), "fast");
    let mut other = client.open("other", "").await.unwrap();
    other.write_all(b"passes").await.unwrap();
    other.shutdown().await.unwrap();
    let mut received = String::new();
    with_timeout(inbox.stream().await.read_to_string(&mut received)).await.unwrap();
    assert_eq!(received, "passes");
    let mut received = Vec::new();
    with_timeout(async { tokio::join!(writing, unread.read_to_end(&mut received)) }).await.1.unwrap();
    assert!(received == sent);
}

#[tokio::test]
async fn streams_over_the_limit_are_busy_until_one_is_closed() {
    let options = SessionOptions { max_streams: 2, ..SessionOptions::default() };
    let (mut inbox, handler) = Inbox::new();
    let (client, _server) = in_memory_sessions(&options, handler);
    let first = client.open("one", "").await.unwrap();
    let _second = client.open("two", "").await.unwrap();
    assert_eq!(client.open("three", "").await.unwrap_err().code, Code::Busy);
    drop((first, with_timeout(inbox.stream()).await));
    let _third = client.open("three", "").await.unwrap();
    assert!(matches!(with_timeout(inbox.next()).await, Some(Incoming::Stream(class, _)) if class == "two"));
    assert!(matches!(with_timeout(inbox.next()).await, Some(Incoming::Stream(class, _)) if class == "three"));
}

#[tokio::test]
async fn all_bytes_are_counted() {
    let options = SessionOptions::default();
    let (mut inbox, handler) = Inbox::new();
    let (client, _server) = in_memory_sessions(&options, handler);
    let mut stream = client.open("bulk", "").await.unwrap();
    let mut other = inbox.stream().await;
    let sent = pattern(1_000_000);
    let write = async {
        stream.write_all(&sent).await.unwrap();
        stream.shutdown().await.unwrap();
    };
    let mut received = Vec::new();
    tokio::join!(write, async { other.read_to_end(&mut received).await.unwrap() });
    let counted = async {
        loop {
            let [received, bulk_received, sent, bulk_sent] = options.traffic.counts().map(|(_, _, bytes)| bytes);
            if (received, bulk_received) == (sent, bulk_sent) && bulk_sent == 1_000_000 {
                return sent;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let control = with_timeout(counted).await;
    assert!((100..10_000).contains(&control), "{control} bytes of headers, credit and pings");
}
