//! The byte stream semantics of a link, over every carrier.

use crate::harness::{link_pair, transport_of};
use longshore_transport::{Carrier, Io};
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

on_every_carrier!(
    bulk_data_arrives_intact_in_both_directions,
    a_flush_sends_buffered_data,
    a_shutdown_causes_eof_after_the_last_byte,
    a_dropped_peer_is_detected,
    a_slow_reader_applies_backpressure,
    both_ends_report_matching_link_info,
);

/// The number of bytes that the bulk transfer tests send.
const BULK_BYTES: usize = 8 * 1024 * 1024;

/// Returns a byte pattern that reveals lost, duplicated or reordered data, except in whole megabytes.
fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index.wrapping_mul(0x9e37_79b1) >> 13) as u8).collect()
}

async fn bulk_data_arrives_intact_in_both_directions(carrier: Carrier) {
    let (a, b) = link_pair(carrier).await;
    let sent = pattern(BULK_BYTES);
    let (one, other) = tokio::join!(exchange(a.io), exchange(b.io));
    assert!(one == sent && other == sent);
}

/// Writes the pattern in odd-sized chunks while another task reads as many bytes. Each task must keep its own waker.
async fn exchange(io: Box<dyn Io>) -> Vec<u8> {
    let (mut reader, mut writer) = tokio::io::split(io);
    let mut writing = JoinSet::new();
    writing.spawn(async move {
        let bytes = pattern(BULK_BYTES);
        let mut rest = &bytes[..];
        let mut size = 1;
        while !rest.is_empty() {
            let (chunk, tail) = rest.split_at(size.min(rest.len()));
            writer.write_all(chunk).await.unwrap();
            rest = tail;
            size = size * 7 % 300_007 + 1;
        }
        writer.flush().await.unwrap();
        writer
    });
    let mut received = vec![0; BULK_BYTES];
    reader.read_exact(&mut received).await.unwrap();
    writing.join_all().await;
    received
}

async fn a_flush_sends_buffered_data(carrier: Carrier) {
    let (mut a, mut b) = link_pair(carrier).await;
    let echo = async {
        let mut byte = [0];
        while b.io.read_exact(&mut byte).await.is_ok() {
            b.io.write_all(&byte).await.unwrap();
            b.io.flush().await.unwrap();
        }
    };
    let ping = async move {
        for number in 0..100_u8 {
            let mut response = [0];
            a.io.write_all(&[number]).await.unwrap();
            a.io.flush().await.unwrap();
            a.io.read_exact(&mut response).await.unwrap();
            assert_eq!(response, [number]);
        }
    };
    tokio::join!(echo, ping);
}

async fn a_shutdown_causes_eof_after_the_last_byte(carrier: Carrier) {
    let (mut a, mut b) = link_pair(carrier).await;
    let payload = pattern(300_000);
    let send = async {
        a.io.write_all(&payload).await.unwrap();
        a.io.shutdown().await.unwrap();
        let mut response = Vec::new();
        let end = a.io.read_to_end(&mut response).await;
        (response, end)
    };
    let receive = async {
        let mut received = Vec::new();
        b.io.read_to_end(&mut received).await.unwrap();
        let _ = b.io.shutdown().await;
        drop(b);
        received
    };
    let ((response, _), received) = tokio::join!(send, receive);
    assert!(received == payload);
    assert!(response.is_empty());
}

async fn a_dropped_peer_is_detected(carrier: Carrier) {
    let (mut a, b) = link_pair(carrier).await;
    drop(b);
    let mut rest = Vec::new();
    let _ = a.io.read_to_end(&mut rest).await;
    assert!(rest.is_empty());
    while a.io.write_all(&[0; 1000]).await.is_ok() && a.io.flush().await.is_ok() {
        tokio::task::yield_now().await;
    }
}

async fn a_slow_reader_applies_backpressure(carrier: Carrier) {
    let (mut a, mut b) = link_pair(carrier).await;
    // More than the loopback socket buffers of both ends can hold.
    let payload = vec![7; 24 * 1024 * 1024];
    let mut write = pin!(async {
        a.io.write_all(&payload).await.unwrap();
        a.io.flush().await.unwrap();
    });
    let stalled = tokio::time::timeout(Duration::from_millis(700), &mut write).await;
    assert!(stalled.is_err(), "the carrier accepted 24 MiB that were not read");
    let mut received = vec![0; payload.len()];
    tokio::join!(write, async { b.io.read_exact(&mut received).await.unwrap() });
    assert!(received == payload);
}

async fn both_ends_report_matching_link_info(carrier: Carrier) {
    let (a, b) = link_pair(carrier).await;
    assert_eq!((a.info.carrier, b.info.carrier), (carrier, carrier));
    assert_eq!(a.info.exporter, b.info.exporter);
    let encrypted = transport_of(carrier).is_some_and(longshore_wire::Transport::is_encrypted);
    assert_eq!(a.info.exporter.is_some(), encrypted);
    assert_eq!(a.info.remote.is_some(), carrier != Carrier::Memory);
    assert!(!a.info.cert_verified && !b.info.cert_verified);
    let second_pair = link_pair(carrier).await;
    assert!(a.info.exporter.is_none() || a.info.exporter != second_pair.0.info.exporter);
}
