//! Webhooks that are sent to `receiver.py`, which accepts only correctly signed messages.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http::Connection;
use crate::harness::middleboxes::TestCa;
use crate::harness::process::{Cli, stderr, wait_feature_level, wait_for};
use crate::harness::receiver::{Receiver, SECRET_PATH, event_fields};
use crate::harness::single::SingleNode;
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;
use serde_json::{Value, json};
use std::fs::File;
use std::time::{Duration, SystemTime};

/// Waits until the entry for `name` in `webhook list` satisfies `predicate`.
fn wait_listed(cli: &Cli, name: &str, predicate: impl Fn(&Value) -> bool) {
    wait_for(&format!("the state of {name}"), || {
        let all = cli.try_json(&["webhook", "list"])?;
        let found = all.as_array().unwrap().iter().any(|webhook| webhook["name"] == name && predicate(webhook));
        if found { Ok(()) } else { Err(all.to_string()) }
    });
}

#[test]
fn events_arrive_despite_failing_receivers_and_a_change_of_leader() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let receiver = Receiver::start(None);
    let cli = cluster.cli(0);
    wait_feature_level(&cli);
    let modes = [("absent", "hang"), ("broken", "503"), ("good", "200"), ("small", "small")];
    let keys = modes.map(|(name, mode)| receiver.add(&cli, name, "token.created", mode));
    receiver.add(&cli, "outages", "node.lost", "200");
    let tokens = ["a", "b", "c"];
    for token in tokens {
        cli.text(&["token", "create", token, "--scope", "read"]);
    }
    cli.text(&["token", "revoke", "a"]);

    receiver.wait("absent", "hang", |messages| !messages.is_empty());
    receiver.wait("good", "200", |messages| event_fields(messages, "token") == tokens);
    receiver.wait("broken", "503", |attempts| attempts.windows(2).any(|pair| pair[0] == pair[1]));
    wait_listed(&cli, "broken", |entry| entry["pending"] == 3 && entry["error"] == "HTTP 503 Service Unavailable");
    wait_listed(&cli, "good", |entry| entry["pending"] == 0);
    let table = cli.text(&["webhook", "list"]);
    assert!(table.lines().any(|line| line.starts_with("broken") && line.contains("failing")), "{table}");
    let sent = receiver.wait("good", "200", |_| true);

    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    cluster.controls[leader].kill();
    let cli = cluster.cli((leader + 1) % 3);
    for name in ["absent", "broken"] {
        receiver.set_mode(name, "200");
    }
    for name in ["absent", "broken", "small"] {
        let messages = receiver.wait(name, "200", |messages| event_fields(messages, "token") == tokens);
        assert!(messages.iter().all(|message| message["gap"].is_null()));
        wait_listed(&cli, name, |entry| entry["pending"] == 0 && entry["failing_since"].is_null());
    }
    let lost = format!("{} is not connected", cluster.controls[leader].name);
    receiver.wait("outages", "200", |all| all.iter().any(|message| message["text"].as_str().unwrap().contains(&lost)));
    assert_eq!(receiver.wait("good", "200", |_| true), sent, "a committed message must not be repeated");

    let history = cli.text(&["events", "-o", "json"]);
    assert!(history.contains("webhook.added"), "{history}");
    for text in cluster.controls.iter().map(|control| control.log()).chain([history, table]) {
        assert!(!text.contains(SECRET_PATH) && !keys.iter().any(|key| text.contains(key)), "{text}");
    }
}

#[test]
fn only_a_refused_event_is_skipped_and_410_stops_a_webhook_until_a_test_passes() {
    let single = SingleNode::start();
    let receiver = Receiver::start(None);
    let cli = single.cli();
    wait_feature_level(&cli);
    for (name, mode) in [("picky", "picky"), ("outage", "400"), ("gone", "410")] {
        receiver.add(&cli, name, "token.created", mode);
    }
    let tokens = ["a", "poison", "b"];
    for token in tokens {
        cli.text(&["token", "create", token, "--scope", "read"]);
    }

    // The receiver has refused the notice as well, so no event is at fault.
    receiver.wait("outage", "400", |messages| messages.iter().any(|message| message["gap"].is_object()));
    receiver.set_mode("outage", "200");
    wait_listed(&cli, "gone", |entry| entry["stopped_since"].is_u64());
    receiver.set_mode("gone", "200");
    cli.text(&["webhook", "test", "gone"]);
    for name in ["outage", "gone"] {
        receiver.wait(name, "200", |messages| event_fields(messages, "token") == tokens);
    }
    assert_eq!(receiver.wait("gone", "410", |_| true).len(), 1);

    let messages = receiver.wait("picky", "200", |messages| event_fields(messages, "token") == ["a", "b"]);
    let reports = wait_for("the reports", || {
        let lines = cli.text(&["events", "--kind", "webhook.refused,webhook.stopped", "-o", "json"]);
        let reports: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        if reports.len() == 2 { Ok(reports) } else { Err(lines) }
    });
    let refused = reports.iter().find(|report| report["webhook"] == "picky").unwrap()["event"].as_u64().unwrap();
    assert!(messages.iter().any(|message| message["gap"] == json!({"after": refused - 1, "before": refused + 1})));
    wait_listed(&cli, "picky", |entry| entry["pending"] == 0 && entry["last_gap"].is_u64());
}

#[test]
fn an_event_that_gets_500_is_skipped_only_if_later_events_are_accepted() {
    let single = SingleNode::start();
    let receiver = Receiver::start(None);
    let cli = single.cli();
    wait_feature_level(&cli);
    for mode in ["crashing", "no-database"] {
        receiver.add(&cli, mode, "token", mode);
    }
    for token in ["poison", "a"] {
        cli.text(&["token", "create", token, "--scope", "read"]);
    }
    cli.text(&["token", "revoke", "a"]);
    let kinds = ["token.created", "token.created", "token.revoked"];

    // The last probe has failed, so the next attempt is 16 s away.
    receiver.wait("no-database", "500", |all| all.iter().any(|message| message["events"][0]["kind"] == kinds[2]));
    receiver.set_mode("no-database", "200");
    let messages = receiver.wait("no-database", "200", |messages| event_fields(messages, "kind") == kinds);
    assert!(messages.iter().all(|message| message["gap"].is_null()));

    wait_listed(&cli, "crashing", |entry| entry["pending"] == 0 && entry["last_gap"].is_u64());
    let messages =
        receiver.wait("crashing", "200", |messages| messages.iter().any(|message| message["gap"].is_object()));
    assert_eq!(event_fields(&messages, "token"), ["a", "a"]);
    assert_eq!(messages.len(), 2, "one probe with both events in order, the notice, and nothing twice");
    let report = wait_for("the report", || {
        let lines = cli.text(&["events", "--kind", "webhook.refused", "-o", "json"]);
        serde_json::from_str::<Value>(&lines).map_err(|_| lines)
    });
    assert_eq!(report["webhook"], "crashing");
}

#[test]
fn https_is_verified_and_only_admins_manage_webhooks() {
    let authority = TestCa::new();
    let single = SingleNode::start_with(|dir, _| {
        authority.write(&dir.join("ca.pem"));
        format!("[tls]\nca_file = \"{}/ca.pem\"", dir.display())
    });
    let cli = single.cli();
    wait_feature_level(&cli);
    let stem = single.dir.path().join("receiver");
    let untrusted_ca = TestCa::new();
    for (name, issuer, host) in
        [("good", &authority, "127.0.0.1"), ("name", &authority, "other.test"), ("issuer", &untrusted_ca, "127.0.0.1")]
    {
        issuer.issue(host, &stem);
        let receiver = Receiver::start(Some(&stem.with_extension("both.pem")));
        receiver.add(&cli, name, "rollout", "204");
        match cli.try_json(&["webhook", "test", name]) {
            Ok(tested) => assert_eq!(tested, json!({"name": "good", "delivered": true, "status": 204, "error": null})),
            Err(error) => {
                assert!(name != "good" && error.contains("TLS failed") && !error.contains("127.0.0.1"), "{error}")
            }
        }
    }

    let url = format!("http://{}/{SECRET_PATH}", single.subnet.host(1));
    for (line, code) in [
        ("add good URL", 4),
        ("add URL x", 2),
        ("add X! URL", 2),
        ("add x URL --kind node.down", 2),
        ("remove name", 0),
        ("remove name", 3),
        ("test name", 3),
    ] {
        let output = cli.run(&format!("webhook {line}").replace("URL", &url).split(' ').collect::<Vec<_>>());
        assert!(output.status.code() == Some(code) && !stderr(&output).contains(SECRET_PATH), "{line}: {output:?}");
    }
    for scope in ["read", "operate"] {
        let header =
            format!("Authorization: Bearer {}", cli.text(&["token", "create", scope, "--scope", scope]).trim());
        let call = |method, path| {
            Connection::tcp((single.subnet.host(1), 8138))
                .call(method, &format!("/v1/webhooks{path}"), &[&header], b"")
                .unwrap()
        };
        let listed = call("GET", "").success_json().unwrap().to_string();
        assert!(
            listed.contains("good") && !["127.0.0.1", SECRET_PATH, "whsec"].iter().any(|part| listed.contains(part))
        );
        assert_eq!(
            [call("POST", ""), call("POST", "/good/test"), call("DELETE", "/good")].map(|entry| entry.status),
            [403; 3]
        );
    }
}

#[test]
fn a_restored_cluster_sends_its_backlog_and_reports_a_gap() {
    let mut single = SingleNode::start();
    let receiver = Receiver::start(None);
    let cli = single.cli();
    wait_feature_level(&cli);
    receiver.add(&cli, "ops", "token.created", "503");
    let [snapshot, data] = ["backup", "restored"].map(|name| single.dir.path().join(name).display().to_string());
    cli.text(&["token", "create", "saved", "--scope", "read"]);
    cli.text(&["snapshot", "save", &snapshot]);
    cli.text(&["token", "create", "lost", "--scope", "read"]);
    cli.text(&["snapshot", "restore", &snapshot, "--data", &data]);
    single.restart_on(data.as_ref());
    receiver.set_mode("ops", "200");

    let messages = receiver.wait("ops", "200", |messages| messages.last().is_some_and(|last| last["gap"].is_object()));
    let last = &messages[messages.len() - 1..];
    assert_eq!(event_fields(last, "token"), ["saved"]);
    assert!(last[0]["text"].as_str().unwrap().contains("a gap"));
    wait_listed(&single.cli(), "ops", |entry| entry["last_gap"].is_u64());
}

#[test]
fn heartbeats_stop_without_a_quorum_whose_loss_is_announced_afterwards() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let receiver = Receiver::start(None);
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    let cli = cluster.cli(leader);
    wait_feature_level(&cli);
    let mixed = cli.run(&["webhook", "add", "both", &receiver.url, "--kind", "heartbeat,problem"]);
    assert!(stderr(&mixed).contains("a webhook of its own"), "{mixed:?}");
    receiver.add(&cli, "alive", "heartbeat", "200");
    receiver.add(&cli, "ops", "problem", "200");
    let sent = receiver.wait("alive", "200", |messages| !messages.is_empty()).len();

    let others = Vec::from_iter((0..3).filter(|index| *index != leader));
    for index in &others {
        cluster.controls[*index].kill();
    }
    // Two heartbeats would be due in this time, and a shorter outage is not announced.
    std::thread::sleep(Duration::from_secs(45));
    assert_eq!(receiver.messages("alive", "200").len(), sent);
    for index in others {
        cluster.controls[index].start(&[]);
    }
    receiver.wait("alive", "200", |messages| messages.len() > sent);
    let messages = receiver.wait("ops", "200", |it| event_fields(it, "problem").contains(&json!("no_quorum")));
    let lengths = event_fields(&messages, "duration_ms");
    assert!(lengths.iter().any(|length| length.as_u64() >= Some(35_000)), "{lengths:?}");
}

#[test]
fn a_full_disk_is_announced_and_stops_the_heartbeats() {
    let mut disk = Err(String::new());
    let single = SingleNode::start_with(|dir, _| {
        disk = SmallDisk::mount(&dir.join("data"), "112m");
        "[limits]\ndisk_low_mib = 36\n".to_owned()
    });
    let Some(disk) = or_skip(disk) else { return };
    let (cli, receiver) = (single.cli(), Receiver::start(None));
    wait_feature_level(&cli);
    receiver.add(&cli, "ops", "problem", "200");
    receiver.add(&cli, "alive", "heartbeat", "200");
    receiver.wait("alive", "200", |messages| !messages.is_empty());

    disk.fill_leaving(30 << 20);
    wait_for("writes to be rejected", || cli.try_json(&["kv", "put", "probe", "value"]).err().ok_or_else(String::new));
    let sent = receiver.messages("alive", "200").len();
    // The announcement waits for longer than the interval of the heartbeats.
    receiver.wait("ops", "200", |messages| event_fields(messages, "problem").contains(&json!("disk_full")));
    assert_eq!(receiver.messages("alive", "200").len(), sent);
    disk.remove_ballast();
    receiver.wait("alive", "200", |messages| messages.len() > sent);
}

#[test]
fn a_restart_of_the_only_control_node_is_announced_only_if_it_was_long() {
    let mut single = SingleNode::start();
    let (cli, receiver) = (single.cli(), Receiver::start(None));
    wait_feature_level(&cli);
    receiver.add(&cli, "alive", "heartbeat", "200");
    let file = single.dir.path().join("data/last-quorum");
    let backdate = || File::open(&file)?.set_modified(SystemTime::now() - Duration::from_secs(3600));
    // The hour for which the node has run must not count as an outage.
    wait_for("the time of the quorum", || backdate().map_err(|error| error.to_string()));
    wait_for("a newer time", || match file.metadata().unwrap().modified().unwrap().elapsed().unwrap_or_default() {
        age if age.as_secs() < 3600 => Ok(()),
        age => Err(format!("{age:?}")),
    });
    let announced_after_start = |single: &mut SingleNode| {
        single.control.start(&[]);
        // A heartbeat follows the announcements of a scan.
        let sent = receiver.messages("alive", "200").len();
        receiver.wait("alive", "200", |messages| messages.len() > sent);
        cli.text(&["events", "--kind", "problem.opened"])
    };

    single.control.terminate();
    let events = announced_after_start(&mut single);
    assert!(!events.contains("no quorum"), "{events}");
    single.control.terminate();
    backdate().unwrap();
    let events = announced_after_start(&mut single);
    assert!(events.contains("no quorum for about 1h"), "{events}");
}
