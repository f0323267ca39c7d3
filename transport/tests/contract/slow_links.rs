//! Sessions over a slow link with a large buffer. The clock is paused, so the tests take no real time.

use crate::inbox::{EchoHandler, Inbox, fake_authenticated, start};
use bytes::Bytes;
use longshore_transport::{Link, RejectAll};
use longshore_wire::class;
use longshore_wire::heartbeat::HEARTBEAT_INTERVAL;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Returns both ends of a link, and its tasks. What the first end writes is buffered, and arrives at this rate.
fn slow_link(buffer_bytes: usize, bytes_per_second: u32) -> (Link, Link, JoinSet<std::io::Result<()>>) {
    let (first, near) = duplex(1024);
    let (far, second) = duplex(1024);
    let (mut from_first, mut to_first) = split(near);
    let (mut from_second, mut to_second) = split(far);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { tokio::io::copy(&mut from_second, &mut to_first).await.map(drop) });
    tasks.spawn(async move {
        // Like a socket, the buffer accepts more only after much of it has drained.
        let mut buffer = vec![0; buffer_bytes];
        loop {
            let mut length = from_first.read(&mut buffer).await?;
            let fill = async {
                while let Ok(count @ 1..) = from_first.read(&mut buffer[length..]).await {
                    length += count;
                }
            };
            let _ = tokio::time::timeout(Duration::from_millis(1), fill).await;
            if length == 0 {
                return Ok(());
            }
            for packet in buffer[..length].chunks(1000) {
                sleep(Duration::from_secs(packet.len() as u64) / bytes_per_second).await;
                to_second.write_all(packet).await?;
            }
        }
    });
    (Link::tunnel(first), Link::tunnel(second), tasks)
}

#[tokio::test(start_paused = true)]
async fn a_large_message_passes_although_buffers_hide_its_progress() {
    let (near, far, _link) = slow_link(200_000, 8000);
    let sender = start(fake_authenticated(near, true), Arc::new(RejectAll));
    let receiver = start(fake_authenticated(far, false), Arc::new(EchoHandler::default()));
    sender.expect_heartbeats(HEARTBEAT_INTERVAL);
    receiver.expect_heartbeats(HEARTBEAT_INTERVAL);
    // A receiver that sends something is never idle, which would make it ping anyway.
    let chatter = async {
        while receiver.notify("any", "").await.is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        reply = sender.request("echo", vec![1; 500_000], Duration::from_secs(100)) => {
            assert_eq!(reply.unwrap().len(), 500_000);
        }
        () = chatter => panic!("the session closed: {:?}", sender.close_info()),
    }
}

#[tokio::test(start_paused = true)]
async fn requests_stay_fast_while_one_connection_fills_the_link_and_a_thousand_are_stalled() {
    let (near, far, mut tasks) = slow_link(4_000_000, 64_000);
    let (mut inbox, handler) = Inbox::new();
    let sender = start(fake_authenticated(near, true), Arc::new(RejectAll));
    let _receiver = start(fake_authenticated(far, false), handler);
    let mut bulk = sender.open(class::FORWARD, "").await.unwrap();
    let mut sink = inbox.stream().await;
    let mut stalled = Vec::new();
    for _ in 0..1000 {
        let mut stream = sender.open(class::FORWARD, "").await.unwrap();
        stream.write_all(&[1; 100]).await.unwrap();
        stalled.push((stream, inbox.stream().await));
    }
    tasks.spawn(async move { bulk.send(Bytes::from(vec![1; 10_000_000])).await });
    tasks.spawn(async move { tokio::io::copy(&mut sink, &mut tokio::io::sink()).await.map(drop) });
    let began = Instant::now();
    let bytes_before = sender.link_bytes();
    for _ in 0..20 {
        sleep(Duration::from_secs(1)).await;
        let answer = async { inbox.request().await.reply(Ok(Bytes::new())) };
        tokio::join!(sender.request("heartbeat", "", Duration::from_secs(2)), answer).0.unwrap();
    }
    let rate = f64::from(sender.link_bytes() - bytes_before) / began.elapsed().as_secs_f64();
    assert!(rate > 55_000.0, "{rate} bytes per second");
}

#[tokio::test(start_paused = true)]
async fn an_interactive_connection_stays_fast_while_others_fill_the_link() {
    let (near, far, mut tasks) = slow_link(4_000_000, 32_000);
    let (mut inbox, handler) = Inbox::new();
    let sender = start(fake_authenticated(near, true), Arc::new(RejectAll));
    let _receiver = start(fake_authenticated(far, false), handler);
    for _ in 0..2 {
        let mut bulk = sender.open(class::FORWARD, "").await.unwrap();
        let mut sink = inbox.stream().await;
        tasks.spawn(async move { bulk.send(Bytes::from(vec![1; 10_000_000])).await });
        tasks.spawn(async move { tokio::io::copy(&mut sink, &mut tokio::io::sink()).await.map(drop) });
    }
    sleep(Duration::from_secs(5)).await;
    let mut client = sender.open(class::FORWARD, "").await.unwrap();
    let mut server = inbox.stream().await;
    for _ in 0..10 {
        let began = Instant::now();
        client.write_all(&[1; 2000]).await.unwrap();
        server.read_exact(&mut [0; 2000]).await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    }
}
