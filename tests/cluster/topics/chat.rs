//! `examples/chat` over HTTP, on three control nodes and three workers. `just nightly full` runs the full size.

mod server;

use crate::harness::apps::{copy_example, wait_logs};
use crate::harness::blackhole_proxy::start_blackhole_proxy;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http::{Connection, call};
use crate::harness::process::{TaskReaper, wait_for};
use crate::harness::scale::{is_full_run, scaled, seconds, within};
use rustix::process::Signal;
use serde_json::Value;
use server::{Message, Server};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, thread};

/// A cluster that runs the chat app. The third worker is not started at first.
struct Chat {
    cluster: Cluster,
    /// The chat server of each worker, in the same order.
    servers: Vec<Server>,
    /// Setting this flag cuts the third worker's network link.
    link_cut: Arc<AtomicBool>,
    /// The messages that a server has acknowledged, none of which may be lost.
    acknowledged: Vec<Message>,
}

impl Chat {
    fn start() -> Self {
        let mut cluster = Cluster::prepare(2, Reachability::All);
        let link_cut = Arc::default();
        let last = cluster.worker("worker-3", "worker.secret", "");
        cluster.workers.push(last.with_env("LONGSHORE_PROXY__URL", &start_blackhole_proxy(cluster.subnet, &link_cut)));
        for worker in &mut cluster.workers[..2] {
            worker.start(&[]);
        }
        cluster.start_controls();
        wait_for("the topic", || cluster.cli(0).try_json(&["topic", "create", "chat"]));
        cluster.run_app("chat", &["--arg", &format!("host={}", cluster.subnet.host(80))]);
        let mut chat = Self { cluster, servers: Vec::new(), link_cut, acknowledged: Vec::new() };
        for _ in 0..2 {
            chat.find_next_server();
        }
        chat
    }

    /// Waits until the next worker's chat server is ready, and adds it to `servers`.
    fn find_next_server(&mut self) {
        let cli = self.cluster.cli(0);
        let worker = &self.cluster.workers[self.servers.len()].name;
        let task = wait_for("a task", || {
            let tasks = cli.get("/v1/tasks")?;
            tasks.as_array().unwrap().iter().find(|task| task["node_name"] == *worker).cloned().ok_or(tasks.to_string())
        });
        let log = wait_logs(&cli, &[task["task"].as_str().unwrap()], "open http://");
        let server = Server(log.split_once("open http://").unwrap().1.split('/').next().unwrap().parse().unwrap());
        server.wait_ready();
        self.servers.push(server);
    }

    /// Reads the default channel's messages directly from the topic.
    fn log(&self) -> Result<Vec<Message>, String> {
        let output = self.cluster.cli(0).run(&["topic", "read", "chat", "-o", "json"]);
        let records = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().map(Result::unwrap);
        let messages = records.filter(|record| record["key"] == "general").map(|record| {
            let sent: Value = serde_json::from_str(record["value"].as_str().unwrap()).unwrap();
            (record["offset"].as_u64().unwrap() + 1, sent["text"].as_str().unwrap().to_owned())
        });
        if output.status.success() { Ok(messages.collect()) } else { Err(format!("{output:?}")) }
    }

    /// Asserts that every server eventually lists exactly the topic's messages, and that the topic has each
    /// acknowledged message once. Returns the messages.
    fn assert_converges(&self) -> Vec<Message> {
        within(seconds(15), "all servers are ready", || {
            self.servers.iter().try_for_each(|it| it.get("/ready").map(drop))
        });
        let log = wait_for("all servers to equal the topic", || {
            let log = self.log()?;
            let behind = self.servers.iter().find(|server| server.list("general").as_ref() != Ok(&log));
            behind.map_or(Ok(log), |server| Err(format!("{server:?} differs")))
        });
        assert_eq!(BTreeSet::from_iter(log.iter().map(|(_, text)| text)).len(), log.len(), "a message is duplicated");
        assert_eq!(self.acknowledged.iter().find(|sent| log.binary_search(sent).is_err()), None, "a message was lost");
        log
    }

    /// Sends messages through all servers while `action` runs, and then `min_messages` more through each.
    fn under_traffic(&mut self, min_messages: usize, action: impl FnOnce(&mut Self)) {
        let senders = self.servers.clone().into_iter().map(|server| {
            let (stop, stopped) = mpsc::sync_channel::<()>(0);
            let send = move || server.send("general", &ulid::Ulid::generate().to_string());
            let sender = thread::spawn(move || {
                let mut sent = Vec::new();
                while stopped.recv_timeout(Duration::from_millis(scaled(100, 30)))
                    == Err(mpsc::RecvTimeoutError::Timeout)
                {
                    sent.extend(send());
                }
                sent.extend((0..min_messages).map(|_| wait_for("an acknowledgement", send)));
                sent
            });
            (stop, sender)
        });
        let (stops, senders): (Vec<_>, Vec<_>) = senders.unzip();
        action(self);
        drop(stops);
        self.acknowledged.extend(senders.into_iter().flat_map(|sender| sender.join().unwrap()));
        self.assert_converges();
    }

    fn a_new_worker_is_ready_only_with_the_whole_history(&mut self) {
        let line = |number| format!(r#"{{"key":"general","value":{{"name":"","text":"old {number}"}}}}"#) + "\n";
        let batch: String = (0..scaled(1100, 10_000)).map(line).collect();
        let mut api = Connection::open(self.cluster.socket(0)).unwrap();
        let ndjson = "content-type: application/x-ndjson";
        api.call("POST", "/v1/topics/chat/records", &[ndjson], batch.as_bytes()).unwrap().success_json().unwrap();
        self.cluster.workers[2].start(&[]);
        self.find_next_server();
        assert_eq!(self.servers[2].list("general").unwrap().len(), batch.lines().count());
    }

    fn handles_invalid_input_and_channels(&self) {
        let sender = self.servers[0];
        let reader = self.servers[1];
        let channel = "a%2Fb%20%C3%BC";
        for (body, status) in
            [(&b""[..], 400), (br#"{"text":""}"#, 400), (b"\"\xff\"", 400), (&vec![b'x'; 1 << 20], 413)]
        {
            assert_eq!(sender.call("POST", "/messages", body).unwrap().status, status);
        }
        assert_eq!(sender.call("DELETE", "/messages", b"").unwrap().status, 405);
        let foreign = call(self.cluster.socket(0), "POST", &format!("/v1/topics/chat/records?key={channel}"), b"\xff");
        foreign.unwrap().success_json().unwrap();
        let sent = wait_for("an acknowledgement", || sender.send(channel, "a\0b"));
        assert_eq!(reader.list(channel), Ok(vec![]));
        let change =
            |method| reader.call(method, &format!("/channels?channel={channel}"), b"").unwrap().success_json().unwrap();
        assert_eq!([&change("PUT")["already"], &change("PUT")["already"]], [false, true]);
        wait_for("the channel's history", || {
            if reader.list(channel)?.contains(&sent) { Ok(()) } else { Err(String::new()) }
        });
        assert_eq!(reader.list(channel).unwrap()[0].1, "\u{fffd}");
        change("DELETE");
        assert_eq!(reader.list(channel), Ok(vec![]));
    }

    fn a_client_resumes_elsewhere_when_its_worker_dies(&mut self) {
        let mut received = Vec::new();
        self.under_traffic(2, |chat| {
            for worker in (0..3).cycle().take(scaled(1, 20)) {
                let mut live = chat.servers[worker].follow(received.last().map_or(0, |last: &Message| last.0));
                received.extend(live.next());
                chat.cluster.workers[worker].kill();
                drop(TaskReaper(chat.cluster.dir.path().join(&chat.cluster.workers[worker].name)));
                received.extend(live);
                chat.cluster.workers[worker].start(&[]);
                chat.servers[worker].wait_ready();
            }
        });
        let log = self.assert_converges();
        received.extend(self.servers[2].follow(received.last().unwrap().0).take(log.len() - received.len()));
        assert!(received == log, "the client saw a gap or a duplicate");
    }

    /// Upgrades the app one worker at a time, and asserts that some server responds throughout.
    fn upgrade(&mut self) {
        let cli = self.cluster.cli(0);
        let copy = copy_example("chat", self.cluster.dir.path());
        fs::write(copy.join("web/chat.css"), "v2").unwrap();
        cli.text(&["app", "deploy", copy.to_str().unwrap()]);
        let mut upgrade = cli.spawn(&["flow", "upgrade", "chat", "--batch", "1", "--timeout", "180s"]);
        while upgrade.try_wait().unwrap().is_none() {
            assert!(
                self.servers.iter().any(|server| server.get("/messages?limit=1").is_ok()),
                "all servers are down at once"
            );
            thread::sleep(Duration::from_millis(scaled(100, 20)));
        }
        let output = upgrade.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        for server in &self.servers {
            assert_eq!(server.call("GET", "/chat.css", b"").unwrap().body, b"v2");
        }
    }

    fn without_control_nodes_reads_are_stale_and_sends_fail(&mut self) {
        for control in &mut self.cluster.controls {
            control.kill();
        }
        for server in &self.servers {
            assert!(server.send("general", &format!("{server:?}")).unwrap_err().starts_with("503"));
            server.wait_stale();
            assert_eq!(server.get("/messages?limit=1").unwrap()["stale"], true);
            assert!(server.list("general").unwrap().contains(&self.acknowledged[0]) && server.get("/health").is_ok());
        }
        for control in &mut self.cluster.controls {
            control.start(&[]);
        }
    }

    /// Restarts the leader five times, then suspends one worker for 60 s and cuts another's link for 30 s.
    fn long_faults(&mut self) {
        for _ in 0..5 {
            let leader = wait_for("a leader", || self.cluster.leader_seen_by(0));
            self.cluster.controls[leader].kill();
            self.cluster.controls[leader].start(&[]);
            self.cluster.wait_voters();
        }
        for server in &self.servers {
            server.wait_ready();
        }
        self.cluster.workers[1].suspend();
        self.link_cut.store(true, Relaxed);
        for server in &self.servers[1..] {
            server.wait_stale();
        }
        thread::sleep(seconds(30));
        self.link_cut.store(false, Relaxed);
        within(seconds(10), "ready after a network cut", || self.servers[2].get("/ready"));
        thread::sleep(seconds(30));
        self.cluster.workers[1].signal(Signal::CONT);
        within(seconds(10), "ready after a suspension", || self.servers[1].get("/ready"));
    }

    fn recreated_topic_replaces_cached_history(&mut self) {
        let last = self.assert_converges().pop().unwrap().0;
        self.cluster.cli(0).text(&["topic", "delete", "chat"]);
        self.cluster.cli(0).text(&["topic", "create", "chat"]);
        self.acknowledged.clear();
        self.under_traffic(1, |_| ());
        assert_eq!(
            self.servers[0].follow(last).next().unwrap().0,
            1,
            "a client with an old position should start over"
        );
    }
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn all_servers_list_each_message_once_through_upgrades_and_outages() {
    let mut chat = Chat::start();
    chat.a_new_worker_is_ready_only_with_the_whole_history();
    chat.handles_invalid_input_and_channels();
    chat.under_traffic(scaled(5, 334), Chat::upgrade);
    chat.a_client_resumes_elsewhere_when_its_worker_dies();
    chat.under_traffic(2, Chat::without_control_nodes_reads_are_stale_and_sends_fail);
    if is_full_run() {
        chat.under_traffic(2, Chat::long_faults);
    }
    chat.recreated_topic_replaces_cached_history();
}
