//! Byte streams within a session, over every carrier.

use crate::harness::with_timeout;
use crate::inbox::{Arrival, Inbox, PATIENCE, echo, ends, in_memory, session, start};
use longshore_transport::{Carrier, RefuseAll, SessionOptions, failure_of};
use longshore_wire::frame::{HEADER, Header, Kind};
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

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at.wrapping_mul(0x9e37_79b1) >> 13) as u8).collect()
}

async fn streams_carry_bulk_data_in_both_directions(carrier: Carrier) {
    let (worker, _control) = echo(carrier).await;
    let mut streams = JoinSet::new();
    for _ in 0..4 {
        let stream = worker.open("echo", "").await.unwrap();
        streams.spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(stream);
            let sent = pattern(2_000_000);
            let mut got = Vec::new();
            let write = async {
                writer.write_all(&sent).await.unwrap();
                writer.shutdown().await.unwrap();
            };
            tokio::join!(write, async { reader.read_to_end(&mut got).await.unwrap() });
            assert!(got == sent);
        });
    }
    streams.join_all().await;
}

async fn a_reset_carries_its_reason(carrier: Carrier) {
    let (worker, _control, mut inbox) = session(carrier).await;
    let mut stream = worker.open("logs", "").await.unwrap();
    let reason = Failure::new(Code::NotFound, "no such task");
    inbox.stream().await.reset(reason.clone());
    let error = stream.read_u8().await.unwrap_err();
    assert_eq!(failure_of(&error), Some(&reason));
    let error = stream.write_all(&[1]).await.unwrap_err();
    assert_eq!(failure_of(&error), Some(&reason));
}

async fn dropping_an_unfinished_stream_resets_it(carrier: Carrier) {
    let (worker, _control, mut inbox) = session(carrier).await;
    let mut stream = worker.open("half", "").await.unwrap();
    stream.write_all(b"half").await.unwrap();
    let mut other = inbox.stream().await;
    drop(stream);
    let error = other.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(failure_of(&error).unwrap().outcome, Outcome::Unknown);
}

async fn a_finished_stream_arrives_intact(carrier: Carrier) {
    let (worker, _control, mut inbox) = session(carrier).await;
    let mut stream = worker.open("whole", "").await.unwrap();
    let sent = pattern(300_000);
    stream.write_all(&sent).await.unwrap();
    stream.shutdown().await.unwrap();
    drop(stream);
    let mut other = inbox.stream().await;
    let mut got = Vec::new();
    other.read_to_end(&mut got).await.unwrap();
    assert!(got == sent);
    // The opener has dropped its handle, so writes in the other direction fail.
    let error = loop {
        if let Err(error) = other.write_all(&[0; 1000]).await {
            break error;
        }
    };
    assert_eq!(failure_of(&error).unwrap().message, "the stream is no longer read");
}

async fn requests_overtake_bulk_data(carrier: Carrier) {
    let (dialled, accepted) = ends(carrier).await;
    let worker = start(dialled, Arc::new(RefuseAll));
    let mut io = accepted.link.io;
    // The peer does not read yet, so the link fills up and the remaining data stays in the session's queue.
    let mut held = Vec::new();
    let mut queued = 0;
    for _ in 0..32 {
        let mut stream = worker.open("bulk", "").await.unwrap();
        while let Ok(wrote) = timeout(Duration::from_millis(20), stream.write(&[7; 64 * 1024])).await {
            queued += wrote.unwrap();
        }
        held.push(stream);
    }
    worker.notify("first", "").await.unwrap();
    let mut before = 0;
    loop {
        let mut header = [0; HEADER];
        io.read_exact(&mut header).await.unwrap();
        let header = Header::decode(header).unwrap();
        io.read_exact(&mut vec![0; header.length as usize]).await.unwrap();
        match header.kind {
            Kind::Notify => break,
            Kind::Data => before += header.length as usize,
            _ => {}
        }
    }
    assert!(queued - before > 64 * 1024, "{before} bytes of {queued} were sent before the notification");
}

#[tokio::test]
async fn an_unread_stream_does_not_block_others() {
    let (mut inbox, service) = Inbox::new();
    let (here, _there) = in_memory(&SessionOptions::default(), service);
    let mut stalled = here.open("stalled", "").await.unwrap();
    let mut unread = inbox.stream().await;
    let sent = pattern(3_000_000);
    let mut writing = pin!(async {
        stalled.write_all(&sent).await.unwrap();
        stalled.shutdown().await.unwrap();
    });
    assert!(timeout(Duration::from_millis(200), &mut writing).await.is_err(), "the window limits the data in flight");
    let (answer, ()) = tokio::join!(here.request("any", "", PATIENCE), async {
        inbox.request().await.reply(Ok("fast".into()));
    });
    assert_eq!(answer.unwrap(), "fast");
    let mut other = here.open("other", "").await.unwrap();
    other.write_all(b"passes").await.unwrap();
    other.shutdown().await.unwrap();
    let mut got = String::new();
    with_timeout(inbox.stream().await.read_to_string(&mut got)).await.unwrap();
    assert_eq!(got, "passes");
    let mut got = Vec::new();
    with_timeout(async { tokio::join!(writing, unread.read_to_end(&mut got)) }).await.1.unwrap();
    assert!(got == sent);
}

#[tokio::test]
async fn streams_over_the_limit_are_busy_until_one_is_closed() {
    let options = SessionOptions { max_streams: 2, ..SessionOptions::default() };
    let (mut inbox, service) = Inbox::new();
    let (here, _there) = in_memory(&options, service);
    let first = here.open("one", "").await.unwrap();
    let _second = here.open("two", "").await.unwrap();
    assert_eq!(here.open("three", "").await.unwrap_err().code, Code::Busy);
    drop((first, with_timeout(inbox.stream()).await));
    let _third = here.open("three", "").await.unwrap();
    assert!(matches!(with_timeout(inbox.next()).await, Some(Arrival::Stream(class, _)) if class == "two"));
    assert!(matches!(with_timeout(inbox.next()).await, Some(Arrival::Stream(class, _)) if class == "three"));
}

#[tokio::test]
async fn all_bytes_are_counted() {
    let options = SessionOptions::default();
    let (mut inbox, service) = Inbox::new();
    let (here, _there) = in_memory(&options, service);
    let mut stream = here.open("bulk", "").await.unwrap();
    let mut other = inbox.stream().await;
    let sent = pattern(1_000_000);
    let write = async {
        stream.write_all(&sent).await.unwrap();
        stream.shutdown().await.unwrap();
    };
    let mut got = Vec::new();
    tokio::join!(write, async { other.read_to_end(&mut got).await.unwrap() });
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
