//! Runs the example Python worker, which is written from docs/internals/protocol.md, against a real control node.

use crate::harness::middleboxes::TestCa;
use crate::harness::process::{stderr, wait_for};
use crate::harness::single::SingleNode;
use longshore_testkit::or_skip;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

fn example_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/python-worker")
}

/// Returns a Python interpreter that has the packages in requirements.txt: the system's, or a virtual environment under
/// target/. A file lock lets one test create the environment while the others wait.
fn python() -> Result<PathBuf, String> {
    let has_packages = |interpreter: &Path| {
        let mut command = Command::new(interpreter);
        command.arg("-c").arg("import msgpack, websockets.sync.client").stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    let system = PathBuf::from("python3");
    if has_packages(&system) {
        return Ok(system);
    }
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR")).join("python-worker");
    let interpreter = venv.join("bin/python3");
    let lock = File::create(venv.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if has_packages(&interpreter) {
        return Ok(interpreter);
    }
    let requirements = example_dir().join("requirements.txt");
    // `--clear` discards an environment that an interrupted run left incomplete.
    let run = |command: &mut Command| match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(stderr(&output).lines().last().unwrap_or("python3-venv is missing").to_owned()),
        Err(error) => Err(format!("python3: {error}")),
    };
    run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&venv))
        .and_then(|()| run(Command::new(&interpreter).args(["-m", "pip", "install", "-q", "-r"]).arg(&requirements)))
        .map_err(|error| format!("cannot install the packages of {}: {error}", requirements.display()))?;
    Ok(interpreter)
}

/// A running Python worker, killed on drop.
struct PythonWorker {
    child: Child,
    log: PathBuf,
}

impl PythonWorker {
    fn start(python: &Path, single: &SingleNode, name: &str, uri: &str, arguments: &[&str]) -> Self {
        let file = |suffix: &str| single.dir.path().join(format!("{name}.{suffix}"));
        let log = File::create(file("log")).unwrap();
        let child = Command::new(python)
            .arg(example_dir().join("worker.py"))
            .args([uri, "--cluster", "test", "--name", name, "--secret-file"])
            .arg(single.dir.path().join("made/worker.secret"))
            .arg("--state-file")
            .arg(file("state"))
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .expect("python should start");
        Self { child, log: file("log") }
    }
}

impl Drop for PythonWorker {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
        if std::thread::panicking() {
            eprintln!("--- {}:\n{}", self.log.display(), std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Waits until worker `name` is ready and responds to requests. Returns its node id.
fn wait_responsive(single: &SingleNode, name: &str) -> String {
    wait_for(&format!("{name} to be ready and to respond"), || {
        let nodes = single.cli().get("/v1/nodes")?;
        let node = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["name"] == name));
        let node = node.filter(|node| node["state"] == "ready").ok_or_else(|| nodes.to_string())?;
        let reply = single.cli().try_json(&["request", name, "echo", r#"{"a":1}"#])?;
        if reply["reply"] != json!({"a": 1}) {
            return Err(reply.to_string());
        }
        node["id"].as_str().map(str::to_owned).ok_or_else(|| node.to_string())
    })
}

/// Restarts the control node, and asserts that the worker reconnects with the same id.
fn assert_reconnects(single: &mut SingleNode, name: &str) {
    let before = wait_responsive(single, name);
    single.control.kill();
    single.control.start(&[]);
    assert_eq!(wait_responsive(single, name), before);
}

#[test]
fn the_python_worker_works_over_tcp() {
    let Some(python) = or_skip(python()) else { return };
    let mut single = SingleNode::start();
    let uri = format!("longshore://{};transport=tcp", single.subnet.host(1));
    let _worker = PythonWorker::start(&python, &single, "python", &uri, &["--runtimes", "exec"]);
    wait_responsive(&single, "python");
    let unknown = stderr(&single.cli().run(&["request", "python", "nope", "1"]));
    assert!(unknown.contains("no app 'nope'"), "{unknown}");
    let large = "x".repeat(100_000);
    assert_eq!(single.cli().text(&["request", "python", "echo", &large]).trim(), large);

    // The archive is larger than a stream's initial flow-control credit.
    let app = single.dir.path().join("app");
    std::fs::create_dir(&app).unwrap();
    let flow = "[flows.main]\nentry = [\"./load\"]\n";
    std::fs::write(app.join("app.toml"), format!("name = \"load\"\nruntime = \"exec\"\n{flow}")).unwrap();
    std::fs::write(app.join("load"), vec![b'x'; 2_000_000]).unwrap();
    std::fs::set_permissions(app.join("load"), std::fs::Permissions::from_mode(0o755)).unwrap();
    single.cli().text(&["app", "deploy", app.to_str().unwrap()]);
    single.cli().text(&["flow", "start", "load", "--name", "load"]);
    wait_for("the task to be rejected", || {
        let tasks = single.cli().get("/v1/tasks")?;
        let is_rejected = |task: &Value| task["state"] == "failed" && task["message"] == "this worker runs no tasks";
        if tasks.as_array().is_some_and(|tasks| tasks.iter().any(is_rejected)) {
            Ok(())
        } else {
            Err(tasks.to_string())
        }
    });
    wait_for("one complete archive", || {
        let files = std::fs::read_dir(single.dir.path().join("python.state.archives")).unwrap().flatten();
        let complete = files.filter(|file| file.path().extension().is_none());
        let sizes: Vec<u64> = complete.map(|file| file.metadata().unwrap().len()).collect();
        if sizes.len() == 1 && sizes[0] > 2_000_000 { Ok(()) } else { Err(format!("{sizes:?}")) }
    });
    single.cli().text(&["flow", "stop", "load"]);
    assert_reconnects(&mut single, "python");
}

#[test]
fn the_python_worker_works_over_wss() {
    let Some(python) = or_skip(python()) else { return };
    let authority = TestCa::new();
    let mut single = SingleNode::start_with(|dir, ip| {
        authority.issue(&ip.to_string(), &dir.join("node"));
        authority.write(&dir.join("ca.pem"));
        TestCa::new().write(&dir.join("other.pem"));
        let cert = dir.join("node.pem");
        let key = dir.join("node.key");
        format!("[tls]\ncert_file = \"{}\"\nkey_file = \"{}\"\n", cert.display(), key.display())
    });
    let uri = format!("longshore://{};transport=wss", single.subnet.host(1));
    let file = |name: &str| single.dir.path().join(name).display().to_string();
    let ca = file("ca.pem");
    let other = file("other.pem");
    let wrong_ca_worker = PythonWorker::start(&python, &single, "wrong-ca", &uri, &["--ca-file", &other]);
    let _worker = PythonWorker::start(&python, &single, "python", &uri, &["--ca-file", &ca]);
    assert_reconnects(&mut single, "python");
    wait_for("the certificate to be rejected", || {
        let log = std::fs::read_to_string(&wrong_ca_worker.log).unwrap_or_default();
        if log.contains("CERTIFICATE_VERIFY_FAILED") { Ok(()) } else { Err(log) }
    });
    let nodes = single.cli().json(&["node", "list"]).to_string();
    assert!(!nodes.contains("wrong-ca"), "{nodes}");
}
