//! Tests of `mqtt` and `nats` against real servers.

mod mqtt;
mod nats;

use crate::files::{lines, to_dead_sink};
use crate::harness::{FlowProcess, PASSTHROUGH, route_through};
use crate::network::unique_address;
use crate::sockets::json_connector;
use async_nats::jetstream::{self, consumer::pull, stream};
use longshore_testkit::has_executables;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Child, Command};
use std::time::Duration;
use tempfile::TempDir;

/// A message broker process, which is killed on drop.
struct Server {
    child: Child,
    /// The command that started the broker, kept for restarts.
    command: Command,
    dir: TempDir,
}

impl Server {
    /// Starts the broker `executable` in a temporary directory, with `config` as the content of its configuration file.
    fn start(executable: &str, config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(executable);
        fs::write(dir.path().join("config"), config).unwrap();
        command.args(["-c", "config"]).current_dir(&dir).stderr(File::create(dir.path().join("log")).unwrap());
        Self { child: command.spawn().unwrap(), command, dir }
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    fn restart(&mut self) {
        self.child = self.command.spawn().unwrap();
    }

    /// Waits until the broker has logged `text` at least `count` times. Panics if `flow` exits first.
    fn wait_log(&self, flow: &mut FlowProcess, text: &str, count: usize) {
        flow.wait(|_| (self.count_log(text) >= count).then_some(()));
    }

    fn count_log(&self, text: &str) -> usize {
        fs::read_to_string(self.dir.path().join("log")).unwrap().matches(text).count()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts a flow that prints the events from a connector of type `kind`.
fn source(kind: &str, config: &Value) -> FlowProcess {
    FlowProcess::flow(&[json_connector("a", kind, config), route_through("a", "p", PASSTHROUGH, "io")])
}

/// Starts a flow that sends its standard input to a connector of type `kind`.
fn sink(kind: &str, config: &Value) -> FlowProcess {
    FlowProcess::flow(&[json_connector("a", kind, config), route_through("io", "p", PASSTHROUGH, "a")])
}

fn wait_log(flow: &mut FlowProcess, text: &str) {
    flow.wait(|flow| flow.read_file("log").contains(text).then_some(()));
}

/// Waits until the flow has printed exactly the numbers `0..count`, in any order and allowing duplicates.
fn receive_all(flow: &mut FlowProcess, count: u64) {
    flow.wait(|flow| {
        BTreeSet::from_iter(flow.events().iter().filter_map(Value::as_u64)).into_iter().eq(0..count).then_some(())
    });
}

#[test]
fn mqtt_redelivers_unacknowledged_messages_and_survives_broker_restart() {
    if !has_executables(&["mosquitto", "mosquitto_pub"]) {
        return;
    }
    let address = unique_address();
    let settings = format!(
        "listener {} {}\nallow_anonymous true\nlog_type all\nmax_packet_size 500\n",
        address.port(),
        address.ip()
    );
    let mut server = Server::start("mosquitto", &settings);
    let reader_config = json!({"url": address, "topics": ["+/till"], "client_id": "reader"});
    let mut stuck = FlowProcess::flow(&[json_connector("a", "mqtt", &reader_config), to_dead_sink("a")]);
    server.wait_log(&mut stuck, "SUBACK", 1);
    let mut writer = sink("mqtt", &json!({"url": address, "topic": "Århus/till", "retain": true}));
    writer.send(lines(0..300).trim_end());
    stuck.wait_events(1);
    drop(stuck);
    let mut reader = source("mqtt", &reader_config);
    receive_all(&mut reader, 300);

    server.kill();
    writer.send(&format!("\"{}\"\n300", "too large ".repeat(99)));
    wait_log(&mut writer, "retrying");
    server.restart();
    receive_all(&mut reader, 301);
    wait_log(writer.close_input(), "1 events dropped");
    reader.signal(Signal::TERM);
    reader.wait_for_exit(0);

    let url = format!("mqtt://{address}/shop/till");
    assert!(Command::new("mosquitto_pub").args(["-L", &url, "-q", "1", "-m", "301"]).status().unwrap().success());
    assert_eq!(source("mqtt", &reader_config).wait_events(1)[0], 301);
}

#[tokio::test]
async fn jetstream_redelivers_unacknowledged_messages_and_full_stream_applies_backpressure() {
    if !has_executables(&["nats-server"]) {
        return;
    }
    let address = unique_address();
    let mut server =
        Server::start("nats-server", &format!("listen: \"{address}\"\njetstream {{ store_dir: \"store\" }}"));
    let config = json!({"url": address, "subject": "sales", "stream": "SALES", "consumer": "reader"});
    let mut writer = sink("nats", &config);
    writer.send(lines(0..300).trim_end());
    server.wait_log(&mut writer, "Server is ready", 1);
    let settings = stream::Config {
        name: "SALES".into(),
        subjects: vec!["sales".into()],
        max_messages: 200,
        discard: stream::DiscardPolicy::New,
        retention: stream::RetentionPolicy::WorkQueue,
        ..Default::default()
    };
    let stream =
        jetstream::new(async_nats::connect(address.to_string()).await.unwrap()).create_stream(settings).await.unwrap();
    let consumer_config = pull::Config {
        durable_name: Some("reader".into()),
        filter_subject: "sales".into(),
        ack_wait: Duration::from_secs(1),
        ..Default::default()
    };
    stream.create_consumer(consumer_config).await.unwrap();
    wait_log(&mut writer, "maximum messages");
    FlowProcess::flow(&[json_connector("a", "nats", &config), to_dead_sink("a")]).wait_events(1);
    let mut reader = source("nats", &config);
    receive_all(&mut reader, 300);

    rustix::process::kill_process(rustix::process::Pid::from_child(&server.child), Signal::INT).unwrap();
    reader.wait(|_| server.child.try_wait().unwrap());
    writer.send(lines(300..400).trim_end());
    server.restart();
    receive_all(&mut reader, 400);
    writer.close_input().wait_for_exit(0);
}

#[test]
fn core_nats_carries_subjects_and_headers_and_rejects_invalid_subject() {
    if !has_executables(&["nats-server"]) {
        return;
    }
    let address = unique_address();
    let server =
        Server::start("nats-server", &format!("listen: \"{address}\"\ntrace: true\nauthorization {{ token: \"t\" }}"));
    let route = r#"define script s script let $nats = {"subject": event, "headers": {"site": "7"}}; 1 end;
        create script s; select event from in into s; select event from s into out;"#;
    let mut flow = FlowProcess::flow(&[
        json_connector("a", "nats", &json!({"url": address, "subject": "shop.>", "queue": "q", "token": "t"})),
        route_through("io", "p", route, "a"),
        route_through("a", "q", "select $nats from in into out;", "io"),
    ]);
    server.wait_log(&mut flow, "SUB shop.> q", 1);
    flow.send("\"shop.a b\"\n\"shop.till\"");
    assert_eq!(flow.wait_events(1), [json!({"source_subject": "shop.till", "source_headers": {"site": ["7"]}})]);
    flow.signal(Signal::TERM);
    wait_log(&mut flow, "1 events dropped");
}
