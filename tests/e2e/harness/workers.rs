//! Workers for a single-node cluster.

use crate::harness::process::{Process, wait_for};
use crate::harness::single::{Claim, Single};

/// Timer settings for both sides: frequent pings, and a session timeout that is long enough for a slow machine.
pub(crate) const TIMERS: &str = "[timers]\nping_every = \"500ms\"\nsession_lost_after = \"30s\"\n";

/// Starts a control node that listens on all four TCP-based transports.
pub(crate) fn control() -> Single {
    Single::start_with(|_, ip| {
        format!(
            "[[listen]]\nuri = \"longshore://{ip}:8139;transport=tls\"\n[[listen]]\nuri = \"longshore://{ip}:8180;transport=ws\"\n{TIMERS}"
        )
    })
}

/// Configures a worker that dials `uri`, with `extra_config` appended to its configuration.
pub(crate) fn worker(single: &Single, name: &str, uri: &str, extra: &str) -> Process {
    let secret = single.dir.path().join("made/worker.secret");
    let claim = Claim { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let process = single.peer(name, claim, uri);
    let file = single.dir.path().join(format!("{name}.toml"));
    let config = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{config}{TIMERS}{extra}")).unwrap();
    process
}

/// Waits until a worker responds to an echo request.
pub(crate) fn works(single: &Single, name: &str) {
    wait_for(&format!("{name} to respond"), || {
        let reply = single.cli().try_json(&["request", name, "echo", r#"{"hello": 1}"#])?;
        if reply["reply"]["hello"] == 1 { Ok(()) } else { Err(reply.to_string()) }
    });
}

/// Returns how many times a worker has connected to a control node.
pub(crate) fn arrivals(worker: &Process) -> usize {
    worker.log().matches("connected to a control node").count()
}

/// Runs `doctor`. Returns whether any candidate address accepted the node, and the command's output.
pub(crate) fn doctor(process: &Process) -> (bool, String) {
    let output = process.command(&["doctor", "-o", "json"]);
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    (output.status.success(), text)
}

/// Starts one control node and two workers, `w1` and `w2`. Only `w1` gets the environment variable `env_var`.
pub(crate) fn scene(variable: (&str, &str)) -> (Single, [Process; 2]) {
    let single = Single::start();
    let secret = single.dir.path().join("made/worker.secret");
    let claim = Claim { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let peer = |name| single.peer(name, claim, &single.wss());
    let mut workers = [peer("w1").with(variable.0, variable.1), peer("w2")];
    for worker in &mut workers {
        worker.start(&[]);
    }
    wait_for("two workers", || {
        let ready = single.cli().try_json(&["node", "list", "--where", "state=ready && role=worker"])?;
        if ready.as_array().map(Vec::len) == Some(2) { Ok(()) } else { Err(ready.to_string()) }
    });
    (single, workers)
}
