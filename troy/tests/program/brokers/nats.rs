//! Tests of `nats` with permissions, mirrors and stream limits, against a real server.

use super::{Server, sink, source, wait_log};
use crate::files::lines;
use crate::harness::{FlowProcess, PASSTHROUGH, WAIT_TIMEOUT, connector, route_through};
use crate::http_mock::{MockServer, Reply};
use crate::network::unique_address;
use crate::sockets::json_connector;
use async_nats::jetstream::{self, consumer::pull, stream};
use longshore_testkit::has_executables;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The user `site` may publish only to `logs.allowed`, and may not use the JetStream API.
const USERS: &str = r#"no_auth_user: admin
    authorization { users: [{user: admin, password: a}, {user: site, password: s, permissions: {publish: "logs.allowed"}}] }"#;

/// A server with the stream `LOGS`, and a client with all permissions.
struct Fixture {
    address: SocketAddr,
    api: jetstream::Context,
    server: Server,
}

impl Fixture {
    /// Returns `None` if `nats-server` is not installed.
    async fn start(logs: stream::Config) -> Option<Self> {
        if !has_executables(&["nats-server"]) {
            return None;
        }
        let address = unique_address();
        let config = format!("listen: \"{address}\"\njetstream {{ store_dir: \"store\" }}\n{USERS}");
        let server = Server::start("nats-server", &config);
        let client = poll(async || async_nats::connect(address.to_string()).await.ok()).await;
        let mut api = jetstream::new(client);
        api.set_timeout(WAIT_TIMEOUT);
        api.create_stream(stream::Config { name: "LOGS".into(), subjects: vec!["logs.*".into()], ..logs })
            .await
            .unwrap();
        Some(Self { address, api, server })
    }

    /// Waits until a stream has at least `count` messages, and returns the numbers in them.
    async fn wait_numbers(&self, name: &str, count: u64) -> Vec<u64> {
        let stream = poll(async || {
            let stream = self.api.get_stream(name).await.unwrap();
            (stream.cached_info().state.messages >= count).then_some(stream)
        })
        .await;
        let mut numbers = Vec::new();
        for sequence in 1..=stream.cached_info().state.messages {
            numbers.push(serde_json::from_slice(&stream.get_raw_message(sequence).await.unwrap().payload).unwrap());
        }
        numbers
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.server.child), signal).unwrap();
    }

    /// Replaces text in the server's configuration, and waits until the server has reloaded it. JetStream's API has no
    /// responders during a reload.
    fn reconfigure(&self, flow: &mut FlowProcess, from: &str, to: &str) {
        const RELOADED: &str = "Reloaded server configuration";
        let reloads = self.server.count_log(RELOADED);
        let path = self.server.dir.path().join("config");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(from, to)).unwrap();
        self.signal(Signal::HUP);
        self.server.wait_log(flow, RELOADED, reloads + 1);
    }

    async fn publish(&self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            self.api.publish("logs.allowed", number.to_string().into()).await.unwrap().await.unwrap();
        }
    }
}

async fn poll<T>(mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(result) = probe().await {
            return result;
        }
        assert!(start.elapsed() < WAIT_TIMEOUT, "the wait timed out");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Publishes 100 numbers, one of them to a forbidden subject, and checks that only that one is lost and none repeated.
async fn check_forbidden_subject(stream: Value) {
    let Some(nats) = Fixture::start(stream::Config::default()).await else { return };
    let mut config = json!({"url": nats.address, "subject": "logs.allowed", "username": "site", "password": "s"});
    if !stream.is_null() {
        config["stream"] = stream;
    }
    let route = r#"define script s script
          let $nats = {"subject": match event of case 7 => "logs.forbidden" case _ => "logs.allowed" end}; event
        end;
        create script s; select event from in into s; select event from s into out;"#;
    let mut flow = FlowProcess::flow(&[json_connector("a", "nats", &config), route_through("io", "p", route, "a")]);
    flow.send(lines(0..100).trim_end());
    // A line about a retry continues after the subject.
    wait_log(&mut flow, "no permission to publish to \"logs.forbidden\"\n");
    wait_log(flow.close_input(), "1 events dropped");
    assert_eq!(nats.wait_numbers("LOGS", 99).await, Vec::from_iter((0..100).filter(|number| *number != 7)));
}

#[tokio::test]
async fn jetstream_drops_only_the_event_with_a_forbidden_subject() {
    check_forbidden_subject("LOGS".into()).await;
}

#[tokio::test]
async fn core_nats_drops_only_the_event_with_a_forbidden_subject() {
    check_forbidden_subject(Value::Null).await;
}

#[tokio::test]
async fn core_nats_retries_events_that_a_slow_server_denies_late() {
    let Some(nats) = Fixture::start(stream::Config::default()).await else { return };
    let config = json!({"url": nats.address, "subject": "logs.allowed", "username": "site", "password": "s"});
    let mut flow = sink("nats", &config);
    flow.send("0");
    nats.wait_numbers("LOGS", 1).await;
    nats.reconfigure(&mut flow, "logs.allowed", "logs.other");

    // The kernel receives the messages for the stopped server, for longer than the sink waits for a denial.
    nats.signal(Signal::STOP);
    flow.send(lines(1..20).trim_end());
    tokio::time::sleep(Duration::from_secs(3)).await;
    nats.signal(Signal::CONT);
    wait_log(&mut flow, "no permission to publish");
    nats.reconfigure(&mut flow, "logs.other", "logs.allowed");

    let expected = BTreeSet::from_iter(0..20);
    poll(async || (BTreeSet::from_iter(nats.wait_numbers("LOGS", 20).await) == expected).then_some(())).await;
}

#[tokio::test]
async fn jetstream_sink_keeps_mirrors_working_and_does_not_write_to_another_stream() {
    let Some(nats) = Fixture::start(stream::Config::default()).await else { return };
    let mirror = Some(stream::Source { name: "LOGS".into(), ..Default::default() });
    nats.api.create_stream(stream::Config { name: "COPY".into(), mirror, ..Default::default() }).await.unwrap();
    let mut mistaken = sink("nats", &json!({"url": nats.address, "subject": "logs.a", "stream": "OTHER"}));
    mistaken.send("99");
    wait_log(&mut mistaken, "belongs to stream 'LOGS'");
    drop(mistaken);
    let mut flow = sink("nats", &json!({"url": nats.address, "subject": "logs.a", "stream": "LOGS"}));
    flow.send(lines(0..20).trim_end());
    flow.close_input().wait_for_exit(0);
    assert_eq!(nats.wait_numbers("COPY", 20).await, Vec::from_iter(0..20));
}

#[tokio::test]
async fn jetstream_sink_waits_for_a_missing_stream() {
    let Some(nats) = Fixture::start(stream::Config::default()).await else { return };
    let mut flow = sink("nats", &json!({"url": nats.address, "subject": "late", "stream": "LATE"}));
    flow.send(lines(0..20).trim_end());
    wait_log(flow.close_input(), "no stream takes the subject; retrying");
    let late = stream::Config { name: "LATE".into(), subjects: vec!["late".into()], ..Default::default() };
    nats.api.create_stream(late).await.unwrap();
    flow.wait_for_exit(0);
    let mut numbers = nats.wait_numbers("LATE", 20).await;
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..20));
}

#[tokio::test]
async fn jetstream_source_reports_messages_that_the_stream_removed_unread() {
    let Some(nats) = Fixture::start(stream::Config { max_messages: 10, ..Default::default() }).await else { return };
    let config = json!({"url": nats.address, "stream": "LOGS", "subject": "logs.*", "consumer": "reader"});
    nats.publish(0..5).await;
    let mut first = source("nats", &config);
    first.wait_events(5);
    first.signal(Signal::TERM);
    first.wait_for_exit(0);
    nats.publish(5..40).await;
    let mut second = source("nats", &config);
    assert_eq!(second.wait_events(10), Vec::from_iter(30..40));
    wait_log(&mut second, "25 events dropped: stream 'LOGS' removed messages before they were read");
}

#[tokio::test]
async fn jetstream_source_does_not_acknowledge_old_messages_to_a_stream_that_was_created_again() {
    let queue = stream::Config { retention: stream::RetentionPolicy::WorkQueue, ..Default::default() };
    let Some(nats) = Fixture::start(queue).await else { return };
    let is_up = Arc::new(AtomicBool::new(false));
    let server = MockServer::start({
        let is_up = is_up.clone();
        move |_, _| Reply::Status(if is_up.load(Ordering::Relaxed) { 200 } else { 503 }, String::new())
    });
    nats.publish(0..20).await;
    let mut flow = FlowProcess::flow(&[
        json_connector("a", "nats", &json!({"url": nats.address, "stream": "LOGS", "consumer": "reader"})),
        connector("b", "http_client", &format!("config = {}", json!({"url": format!("http://{}/", server.address)}))),
        route_through("a", "p", PASSTHROUGH, "b"),
        route_through("a", "q", PASSTHROUGH, "io"),
    ]);
    // By then the source has stopped pulling.
    wait_log(&mut flow, "main::b is blocked");
    let config = nats.api.get_stream("LOGS").await.unwrap().cached_info().config.clone();
    nats.api.delete_stream("LOGS").await.unwrap();
    let stream = nats.api.create_stream(config).await.unwrap();
    nats.publish(100..130).await;
    // Another task of the instance creates the consumer.
    stream.create_consumer(pull::Config { durable_name: Some("reader".into()), ..Default::default() }).await.unwrap();
    is_up.store(true, Ordering::Relaxed);
    flow.wait(|flow| flow.events().contains(&json!(129)).then_some(()));
    let numbers = flow.events().into_iter().filter(|number| number.as_u64() >= Some(100));
    assert_eq!(Vec::from_iter(numbers), Vec::from_iter(100..130));
}

#[tokio::test]
async fn jetstream_source_keeps_the_order_when_messages_exceed_its_pull_size() {
    let Some(nats) = Fixture::start(stream::Config::default()).await else { return };
    let sizes = [10, 10, 500_000, 10, 900_000, 20_000, 10];
    for size in sizes {
        nats.api.publish("logs.a", json!("x".repeat(size)).to_string().into()).await.unwrap().await.unwrap();
    }
    let events = source("nats", &json!({"url": nats.address, "stream": "LOGS"})).wait_events(sizes.len());
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.as_str().unwrap().len())), sizes);
}
