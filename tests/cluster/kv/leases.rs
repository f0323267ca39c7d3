//! Leases on the app socket.

use crate::harness::apps;
use crate::harness::cluster::Cluster;
use crate::harness::http::{Connection, call};
use serde_json::json;

/// Starts an idle app, and returns the path of its socket.
fn start_app(cluster: &Cluster, app: &str) -> String {
    let cli = cluster.cli(0);
    let dir = cluster.dir.path().join(app);
    apps::write(&dir, app, "#!/bin/sh\necho \"socket $LONGSHORE_SOCKET\"\nexec sleep 600\n");
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    cli.text(&["flow", "start", app]);
    apps::wait_logs(&cli, &[app], "app.sock").split_once("socket ").unwrap().1.trim().to_owned()
}

#[test]
fn an_app_renews_only_its_own_leases_and_a_conflict_leaves_none_behind() {
    let cluster = Cluster::start_single(1);
    let cli = cluster.cli(0);
    let holder = start_app(&cluster, "holder");
    let other = start_app(&cluster, "other");
    let acquire = || {
        let mut connection = Connection::open(&holder).unwrap();
        connection.call("PUT", "/v1/kv/lock?lease=1h", &["If-None-Match: *"], b"").unwrap().status
    };
    assert_eq!([acquire(), acquire(), acquire()], [200, 409, 409]);

    let lease = cli.json(&["kv", "get", "apps/holder/lock"])["lease"].as_u64().unwrap();
    let renew = |socket: &str, lease: u64| call(socket, "POST", &format!("/v1/leases/{lease}/keep"), b"").unwrap();
    assert_eq!(renew(&holder, lease).success_json().unwrap(), json!({"lease": lease, "ttl_ms": 3_600_000}));
    assert_eq!(renew(&other, lease).status, 403);
    let expected = json!([{"lease": lease, "ttl_ms": 3_600_000, "renewals": 1, "keys": 1}]);
    assert_eq!(cli.get("/v1/leases").unwrap(), expected);

    let operators_lease = cli.text(&["kv", "lease", "grant", "1h"]).trim().parse().unwrap();
    assert_eq!(renew(&holder, operators_lease).status, 403);
    cli.text(&["kv", "lease", "revoke", &lease.to_string()]);
    assert_eq!(renew(&holder, lease).status, 404);
}
