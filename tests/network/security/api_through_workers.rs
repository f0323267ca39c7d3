//! The API through a worker's session.

use crate::harness::http;
use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

#[test]
fn a_worker_relays_the_api_only_if_allowed_and_only_with_a_token() {
    let mut single = SingleNode::start();
    let mut ulm = worker(&single, "ulm", &single.wss_uri(), "[worker]\nexec = \"any\"\n");
    ulm.start(&[]);
    wait_responsive(&single, "ulm");
    let dir = single.dir.path().to_owned();
    for scope in ["read", "admin"] {
        let created = single.cli().json(&["token", "create", scope, "--scope", scope]);
        fs::write(dir.join(scope), created["token"].as_str().unwrap()).unwrap();
    }
    let socket = dir.join("ulm/api.sock");
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);
    let run = |token: &str, words: &[&str]| {
        Cli::for_socket(&socket).run(&[&["--token-file", dir.join(token).to_str().unwrap()], words].concat())
    };
    let refused = stderr(&run("read", &["node", "list"]));
    assert!(refused.contains("api.through_workers"), "{refused}");

    single.control.kill();
    let config = dir.join("control-1.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("[api]\n", "[api]\nthrough_workers = true\n"))
        .unwrap();
    single.control.start(&[]);
    wait_for("the relay", || {
        let output = run("read", &["node", "list"]);
        if output.status.success() { Ok(()) } else { Err(stderr(&output)) }
    });
    for path in ["/v1/nodes", "/livez", "/", "/ui/"] {
        assert_eq!(http::call(&socket, "GET", path, b"").unwrap().status, 401, "{path}");
    }
    assert!(!run("read", &["kv", "put", "k", "v"]).status.success());
    let queued = run("admin", &["exec", "ulm", "--queue", "--", "true"]);
    assert!(queued.status.success() && !stderr(&queued).contains("warning"), "{queued:?}");
    single.control.wait_log(&["audit: a change", "who=admin via=\"ulm\""]);
    wait_for("the history to name the worker", || {
        let history = single.cli().text(&["events", "--kind", "api.request"]);
        if history.contains("through worker 'ulm'") { Ok(()) } else { Err(history) }
    });

    single.control.kill();
    wait_for("the worker to say that it is offline", || {
        let message = stderr(&run("read", &["node", "list"]));
        if message.contains("no link to the cluster") { Ok(()) } else { Err(message) }
    });
}
