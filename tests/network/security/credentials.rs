//! Credentials: creation, rotation under load, revocation, binding to a node, and survival of a failover.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Process, stderr, wait_for};
use crate::harness::scale::{record_time, seconds};
use serde_json::Value;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

/// Sets a flag when dropped, to stop a loop in another thread.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs a command that creates or rotates a credential, and returns the secret that it prints.
fn issue_secret(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.cli(0).run(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
    let secret = String::from_utf8(output.stdout.clone()).unwrap();
    // A control node's secret also carries the keys of the secrets.
    let is_secret = secret.trim().split('.').all(|part| part.len() == 68);
    assert!(is_secret, "standard output should contain only the secret: {secret}");
    assert!(!stderr(&output).contains(secret.trim()), "standard error must not contain the secret");
    secret
}

/// Configures a worker that authenticates as `credential` with the secret in `file`.
fn worker(cluster: &Cluster, name: &str, credential: &str, file: &str) -> Process {
    let process = cluster.worker(name, file, "");
    let config = cluster.dir.path().join(format!("{name}.toml"));
    let text = std::fs::read_to_string(&config).unwrap() + &format!("credential = \"{credential}\"\n");
    std::fs::write(config, text).unwrap();
    process
}

/// Atomically replaces `file` in the cluster's secrets directory, and returns its path.
fn write_secret(cluster: &Cluster, file: &str, secret: &str) -> PathBuf {
    let path = cluster.secrets_dir().join(file);
    let temp_path = cluster.secrets_dir().join("unfinished");
    std::fs::write(&temp_path, secret).unwrap();
    std::fs::rename(temp_path, &path).unwrap();
    path
}

/// Runs `credential show` on control node `index`.
fn show_credential(cluster: &Cluster, index: usize, credential: &str) -> Result<Value, String> {
    cluster.cli(index).try_json(&["credential", "show", credential])
}

/// Waits until no node uses secret `number` and `node_count` nodes use its successor.
fn wait_unused(cluster: &Cluster, credential: &str, number: u64, node_count: usize) {
    wait_for(&format!("secret {number} of {credential} to be out of use"), || {
        let details = show_credential(cluster, 0, credential)?;
        let users = |number: u64| {
            let in_use = details["in_use"].as_array().into_iter().flatten();
            let users = in_use.filter(|each| each["secret"] == number).filter_map(|each| each["nodes"].as_array());
            users.map(Vec::len).sum::<usize>()
        };
        if users(number) == 0 && users(number + 1) == node_count { Ok(()) } else { Err(details.to_string()) }
    });
}

/// Counts the lost sessions in the node's log.
fn lost_sessions(process: &Process) -> usize {
    process.log().matches("the session was lost").count()
}

#[test]
fn revoking_a_credential_closes_only_its_sessions() {
    let mut cluster = Cluster::prepare(2, Reachability::All);
    cluster.start_controls();
    let create = ["credential", "create", "worker", "--name", "edge", "--iterations", "4096"];
    write_secret(&cluster, "edge.secret", &issue_secret(&cluster, &create));
    assert_eq!(cluster.cli(1).run(&create).status.code(), Some(4), "a duplicate name should be rejected");
    let edge = worker(&cluster, "worker-3", "edge", "edge.secret");
    cluster.workers.push(edge);
    for worker in &mut cluster.workers {
        worker.start(&[]);
    }
    cluster.wait_workers_ready();
    let before: Vec<usize> = cluster.workers.iter().map(lost_sessions).collect();

    let start = Instant::now();
    let revoked = cluster.cli(1).json(&["credential", "revoke", "edge"]);
    let response_time = start.elapsed();
    assert!(revoked["sessions_cut"].as_u64() >= Some(1), "{revoked}");
    let line = cluster.workers[2].wait_log(&["the session was lost", "'edge' was revoked"]);
    let disconnect_time = start.elapsed();
    println!("revoked: responded after {response_time:?}, the worker was notified after {disconnect_time:?}\n  {line}");
    record_time("closing the session", disconnect_time, seconds(5));
    let line = cluster.workers[2].wait_log(&["not connected", "rejected by the peer", "revoked", "create"]);
    println!("  {line}");
    wait_for("the worker to be reported as not connected", || {
        let node = cluster.cli(2).get("/v1/nodes/worker-3")?;
        if node["state"] == "not_connected" { Ok(()) } else { Err(node.to_string()) }
    });

    // The name of a revoked credential can be reused. The worker picks up the new secret from its file.
    write_secret(&cluster, "edge.secret", &issue_secret(&cluster, &create));
    cluster.wait_workers_ready();
    let rejections: usize =
        cluster.controls.iter().map(|control| control.log().matches("'edge' was revoked; give").count()).sum();
    let attempts: usize = cluster.controls.iter().map(|control| rejected_handshakes(control, "Revoked")).sum();
    assert!(attempts <= 3, "a revoked worker should back off: {attempts} attempts, {rejections} rejections");
    for index in [0, 1] {
        assert_eq!(lost_sessions(&cluster.workers[index]), before[index], "worker {index} should be unaffected");
    }

    // The credential survives a leader failover.
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    let other = (leader + 1) % 3;
    let dead = cluster.cli(leader).json(&["cluster", "status"])["node"].as_str().unwrap().to_owned();
    cluster.controls[leader].kill();
    cluster.wait_workers_failed_over(other, &dead);
    let details = wait_for("the credential", || show_credential(&cluster, other, "edge"));
    assert_eq!(
        (&details["valid"], &details["revoked"], &details["secrets"][0]["secret"]),
        (&1.into(), &Value::Null, &2.into())
    );
}

/// Counts the handshakes that the node rejected with this code.
fn rejected_handshakes(control: &Process, code: &str) -> usize {
    control.log().lines().filter(|line| line.contains("handshake rejected") && line.contains(code)).count()
}

#[test]
fn secrets_rotate_without_losing_a_session() {
    let cluster = Cluster::start(3, Reachability::All);
    // Wait for rebalancing first, since moving to another owner also closes a session.
    cluster.wait_spread(3);
    let before: Vec<usize> = cluster.workers.iter().map(lost_sessions).collect();
    let done = AtomicBool::new(false);
    let requests_sent = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        // Stop the thread even if an assertion fails, because the scope waits for it.
        let _stop_guard = SetOnDrop(&done);
        let requester = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                let number = requests_sent.fetch_add(1, Ordering::Relaxed);
                let worker = &cluster.workers[number % 3].name;
                let output = cluster.cli(number % 2).run(&["request", worker, "echo", &number.to_string()]);
                assert!(output.status.success(), "request {number} to {worker}: {}", stderr(&output));
                assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), number.to_string());
            }
        });
        for (credential, users) in [("worker", 3), ("control", 3)] {
            let file = format!("{credential}.secret");
            let old = std::fs::read_to_string(cluster.secrets_dir().join(&file)).unwrap();
            let secret = issue_secret(&cluster, &["credential", "rotate", credential]);
            assert_eq!(
                cluster.cli(1).run(&["credential", "rotate", credential]).status.code(),
                Some(4),
                "a credential must not have three secrets"
            );
            if credential == "control" {
                let early = cluster.cli(1).run(&["credential", "rotate", "control", "--finish"]);
                assert_eq!(
                    early.status.code(),
                    Some(4),
                    "finishing needs a majority with the new secret: {}",
                    stderr(&early)
                );
                assert!(stderr(&early).contains("control-1"), "{}", stderr(&early));
            }
            write_secret(&cluster, &file, &secret);
            wait_unused(&cluster, credential, 1, users);
            let finished = cluster.cli(2).json(&["credential", "rotate", credential, "--finish"]);
            assert_eq!(
                (&finished["retired"], &finished["nodes_cut"]),
                (&1.into(), &serde_json::json!([])),
                "{finished}"
            );
            write_secret(&cluster, "old.secret", &old);
        }
        done.store(true, Ordering::Relaxed);
        requester.join().expect("every request should succeed");
    });
    println!("{} requests during two rotations", requests_sent.load(Ordering::Relaxed));
    let after: Vec<usize> = cluster.workers.iter().map(lost_sessions).collect();
    assert_eq!(after, before, "no session should be lost");
    for process in cluster.workers.iter().chain(&cluster.controls) {
        assert!(!process.log().contains("session closed: "), "{}", process.log());
    }
}

#[test]
fn workers_get_new_secrets_over_their_sessions() {
    let mut cluster = Cluster::start(3, Reachability::All);
    cluster.workers[2].kill();
    let rotate = ["credential", "rotate", "worker"];
    let secret = issue_secret(&cluster, &rotate);
    let finish = || cluster.cli(1).run(&["credential", "rotate", "worker", "--finish"]);
    let early = finish();
    assert!(early.status.code() == Some(4) && stderr(&early).contains("worker-3"), "{}", stderr(&early));
    let again = stderr(&cluster.cli(1).run(&rotate));
    assert!(again.contains("is being rotated already") && again.contains("worker-3"), "{again}");

    // Kill a worker right after it has stored its new secret, which the cluster may not know yet.
    let stored = cluster.dir.path().join("worker-1/secrets");
    wait_for("a new secret on disk", || if stored.exists() { Ok(()) } else { Err("not yet".to_owned()) });
    cluster.workers[0].kill();
    cluster.workers[0].start(&[]);
    let wait_new_secret_used = |cluster: &Cluster, nodes: &[&str]| {
        wait_for(&format!("the new secret to be used by {nodes:?}"), || {
            let details = show_credential(cluster, 0, "worker")?;
            let users = |secret: u32| {
                let mut in_use = details["in_use"].as_array().into_iter().flatten();
                in_use.find(|each| each["secret"] == secret).map(|each| each["nodes"].clone())
            };
            // A worker is listed under both secrets until the cluster has recorded its switch.
            let others: Vec<_> =
                ["worker-1", "worker-2", "worker-3"].into_iter().filter(|name| !nodes.contains(name)).collect();
            if users(2) == Some(serde_json::json!(nodes)) && users(1) == Some(serde_json::json!(others)) {
                Ok(())
            } else {
                Err(details.to_string())
            }
        });
    };
    wait_new_secret_used(&cluster, &["worker-1", "worker-2"]);
    let rejected = cluster.cli(1).run(&["credential", "rotate", "worker", "--finish"]);
    assert!(stderr(&rejected).contains("worker-3") && !stderr(&rejected).contains("worker-1"), "{}", stderr(&rejected));
    cluster.workers[2].start(&[]);
    wait_new_secret_used(&cluster, &["worker-1", "worker-2", "worker-3"]);
    let finished = cluster.cli(2).json(&["credential", "rotate", "worker", "--finish"]);
    assert_eq!(finished["nodes_cut"], serde_json::json!([]), "{finished}");

    // The workers' configured secret is now retired, so they must use the stored one. The printed secret is
    // for new nodes.
    for worker in &mut cluster.workers {
        worker.kill();
        worker.start(&[]);
    }
    write_secret(&cluster, "new.secret", &secret);
    let newcomer = worker(&cluster, "worker-4", "worker", "new.secret");
    cluster.workers.push(newcomer);
    cluster.workers[3].start(&[]);
    cluster.wait_workers_ready();
    let doctor = cluster.workers[0].command(&["doctor"]);
    assert!(doctor.status.success(), "{}", String::from_utf8_lossy(&doctor.stdout));
}

#[test]
fn a_credential_bound_to_a_node_works_only_there() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.start_controls();
    let create = ["credential", "create", "worker", "--node", "worker-1", "--name", "own", "--iterations", "4096"];
    write_secret(&cluster, "own.secret", &issue_secret(&cluster, &create));
    assert_eq!(show_credential(&cluster, 1, "own").unwrap()["awaits"], "worker-1");
    let holder = worker(&cluster, "worker-1", "own", "own.secret");
    cluster.workers.push(holder);
    cluster.workers[0].start(&[]);
    cluster.wait_workers_ready();
    let id = cluster.cli(0).json(&["node", "show", "worker-1"])["id"].as_str().unwrap().to_owned();
    wait_for("the credential to be bound to the worker", || {
        let details = show_credential(&cluster, 2, "own")?;
        if details["node"] == id.as_str() && details["awaits"].is_null() { Ok(()) } else { Err(details.to_string()) }
    });

    let mut thief = worker(&cluster, "thief", "own", "own.secret");
    thief.start(&[]);
    let dialer_line = thief.wait_log(&["rejected by the peer", &id]);
    let acceptor_line = wait_for("the rejection in a control node's log", || {
        let logs = cluster.controls.iter().map(Process::log).collect::<String>();
        let line = logs.lines().find(|line| line.contains("handshake rejected") && line.contains(&id));
        line.map(str::to_owned).ok_or_else(|| "not yet".to_owned())
    });
    println!("dialler:  {dialer_line}\nacceptor: {acceptor_line}");
    assert!(
        cluster.cli(0).run(&["node", "show", "thief"]).status.code() == Some(3),
        "the second node must not be registered"
    );
    let unknown = cluster.cli(0).run(&["credential", "revoke", "nobody"]);
    assert_eq!(unknown.status.code(), Some(3), "{}", stderr(&unknown));
    let last = cluster.cli(0).run(&["credential", "revoke", "control"]);
    assert_eq!(last.status.code(), Some(4), "{}", stderr(&last));
}
