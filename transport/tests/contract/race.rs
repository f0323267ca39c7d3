//! Racing dials to several endpoints.

use crate::harness::{accept, client_tls, endpoint, listen, with_timeout};
use longshore_transport::{DialError, DialOptions, Dialled, Race};
use longshore_wire::{Endpoint, Transport};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

/// Accepts connections and never responds, so that the TLS handshake hangs.
struct Silent(TcpListener);

impl Silent {
    async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    fn endpoint(&self) -> Endpoint {
        endpoint(Transport::Tls, self.0.local_addr().unwrap())
    }
}

/// Returns an endpoint on which nothing listens.
async fn closed() -> Endpoint {
    Silent::start().await.endpoint()
}

/// Returns options whose timeout never expires during a test.
fn options() -> DialOptions {
    DialOptions { connect_timeout: Duration::from_secs(600), ..DialOptions::new(client_tls()) }
}

fn won(dialled: Option<Dialled>) -> Endpoint {
    let dialled = dialled.expect("the race has an endpoint left");
    assert!(dialled.result.is_ok(), "{:?}", dialled.result);
    dialled.endpoint
}

#[tokio::test]
async fn a_dead_endpoint_costs_250_ms() {
    with_timeout(async {
        let dead = Silent::start().await;
        let other = Silent::start().await;
        let live = listen(Transport::Wss).await;
        let alive = endpoint(Transport::Wss, live.local_addr());
        let begun = Instant::now();
        let mut race = Race::new([dead.endpoint(), other.endpoint(), alive.clone()], &options());
        let (first, _link) = tokio::join!(race.next(), accept(&live));
        assert_eq!(won(first), alive);
        assert!(begun.elapsed() >= Duration::from_millis(500), "each dead endpoint delays the next by 250 ms");
    })
    .await;
}

#[tokio::test]
async fn a_failed_dial_starts_the_next_immediately() {
    with_timeout(async {
        let slow = Silent::start().await;
        let refused = closed().await;
        let live = listen(Transport::Tcp).await;
        let alive = endpoint(Transport::Tcp, live.local_addr());
        let refused_ones = std::iter::repeat_n(refused.clone(), 100);
        // One dial hangs throughout. The others wait neither for it nor for the 250 ms delay.
        let many: Vec<Endpoint> = [slow.endpoint()].into_iter().chain(refused_ones).chain([alive.clone()]).collect();
        let begun = Instant::now();
        let mut race = Race::new(many, &options());
        for _ in 0..100 {
            let dialled = race.next().await.unwrap();
            assert_eq!(dialled.endpoint, refused);
            assert!(matches!(dialled.result, Err(DialError::Connect { .. })), "{:?}", dialled.result);
        }
        assert_eq!(won(race.next().await), alive);
        assert!(begun.elapsed() < Duration::from_secs(20), "100 delays would take 25 s");
        drop(slow);
        assert!(race.next().await.is_some_and(|dialled| dialled.result.is_err()), "the cancelled dial is retried");
        assert!(race.next().await.is_none(), "each endpoint is reported once");
    })
    .await;
}

#[tokio::test]
async fn the_winner_cancels_the_others_and_the_race_can_resume() {
    with_timeout(async {
        let slow = Silent::start().await;
        let first = listen(Transport::Tcp).await;
        let second = listen(Transport::Tcp).await;
        let one = endpoint(Transport::Tcp, first.local_addr());
        let two = endpoint(Transport::Tcp, second.local_addr());
        let mut race = Race::new([slow.endpoint(), one.clone(), two.clone()], &options());
        assert_eq!(won(race.next().await), one);
        let (mut cut, _) = slow.0.accept().await.unwrap();
        let mut hello = Vec::new();
        // This read returns only because the cancelled dial has closed its socket.
        let _ = cut.read_to_end(&mut hello).await;
        // Resume as if the winner's handshake had failed: the cancelled endpoint is retried, then the remaining one.
        let (next, again) = tokio::join!(race.next(), slow.0.accept());
        assert_eq!(won(next), two);
        assert!(again.is_ok());
        drop(race);
    })
    .await;
}

#[tokio::test]
async fn a_race_without_a_winner_returns_every_failure() {
    with_timeout(async {
        let dead = [Silent::start().await, Silent::start().await];
        let options = DialOptions { connect_timeout: Duration::from_millis(400), ..options() };
        let candidates = [dead[0].endpoint(), closed().await, dead[1].endpoint()];
        let mut race = Race::new(candidates.clone(), &options);
        let mut told = Vec::new();
        while let Some(dialled) = race.next().await {
            assert!(dialled.result.is_err());
            told.push(dialled.endpoint.address);
        }
        let mut expected = candidates.map(|endpoint| endpoint.address).to_vec();
        told.sort();
        expected.sort();
        assert_eq!(told, expected);
        assert!(Race::new([], &options).next().await.is_none());
    })
    .await;
}
