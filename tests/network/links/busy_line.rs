//! A line whose queue a transfer has filled.

use crate::harness::cluster::WSS_PORT;
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

const ROUND_TRIP: Duration = Duration::from_secs(5);

/// Passes bytes on, each half a round trip late.
fn delay(mut from: TcpStream, mut to: TcpStream) {
    let (sender, queue) = std::sync::mpsc::sync_channel(1024);
    spawn(move || {
        let mut bytes = [0; 16 * 1024];
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            let _ = sender.send((Instant::now() + ROUND_TRIP / 2, bytes[..length].to_vec()));
        }
    });
    spawn(move || {
        for (due, bytes) in queue {
            sleep(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&bytes);
        }
    });
}

#[test]
fn a_worker_connects_with_a_round_trip_of_five_seconds() {
    let single = SingleNode::start();
    let line = TcpListener::bind((single.subnet.host(66), 0)).unwrap();
    let uri = format!("longshore://{};transport=wss", line.local_addr().unwrap());
    let control = (single.subnet.host(1), WSS_PORT);
    spawn(move || {
        for near in line.incoming().flatten() {
            let Ok(far) = TcpStream::connect(control) else { return };
            delay(near.try_clone().unwrap(), far.try_clone().unwrap());
            delay(far, near);
        }
    });
    let mut ulm = worker(&single, "ulm", &uri, "");
    ulm.start(&[]);
    wait_responsive(&single, "ulm");
}
