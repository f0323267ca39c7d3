//! When a session closes between a request and its reply, the control node queries the outcome over the next session.

use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::single::{Claim, Single, TCP_PORT};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;

/// A marker in the request body, which the proxy can recognize in the traffic.
const MARK: &[u8] = b"the-mark-of-the-request";
const BODY: &str = r#""the-mark-of-the-request""#;

/// A TCP proxy between the worker and the control node that can drop the traffic in either direction.
#[derive(Clone, Default)]
struct Gate(Arc<Inner>);

#[derive(Default)]
struct Inner {
    swallow_requests: AtomicBool,
    swallow_replies: AtomicBool,
    swallowed: Mutex<Vec<u8>>,
    open: Mutex<Vec<TcpStream>>,
}

impl Gate {
    fn between(listen: SocketAddr, control: SocketAddr) -> Self {
        let gate = Self::default();
        let listener = TcpListener::bind(listen).unwrap();
        let accepting = gate.clone();
        thread::spawn(move || {
            for worker in listener.incoming().flatten() {
                let Ok(upstream) = TcpStream::connect(control) else { continue };
                let mut open = accepting.0.open.lock().unwrap();
                open.extend([worker.try_clone().unwrap(), upstream.try_clone().unwrap()]);
                drop(open);
                accepting
                    .copy(worker.try_clone().unwrap(), upstream.try_clone().unwrap(), |gate| &gate.swallow_replies);
                accepting.copy(upstream, worker, |gate| &gate.swallow_requests);
            }
        });
        gate
    }

    fn copy(&self, mut from: TcpStream, mut to: TcpStream, swallow: fn(&Inner) -> &AtomicBool) {
        let inner = Arc::clone(&self.0);
        thread::spawn(move || {
            let mut buffer = [0; 16 * 1024];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                if swallow(&inner).load(SeqCst) {
                    inner.swallowed.lock().unwrap().extend_from_slice(&buffer[..count]);
                } else if to.write_all(&buffer[..count]).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    }

    /// Waits until the proxy has dropped bytes that contain the marker.
    fn wait_mark(&self) {
        wait_for("the proxy to drop the marker", || {
            let dropped = self.0.swallowed.lock().unwrap();
            let found = dropped.windows(MARK.len()).any(|window| window == MARK);
            if found { Ok(()) } else { Err(format!("{} bytes dropped", dropped.len())) }
        });
    }

    /// Closes all connections, and stops dropping traffic on new ones.
    fn cut(&self) {
        let open = std::mem::take(&mut *self.0.open.lock().unwrap());
        self.0.swallow_requests.store(false, SeqCst);
        self.0.swallow_replies.store(false, SeqCst);
        for stream in &open {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

struct Scene {
    single: Single,
    worker: Process,
    gate: Gate,
}

impl Scene {
    fn set() -> Self {
        let single = Single::start();
        let control: IpAddr = single.subnet.host(1);
        let proxy_ip: IpAddr = single.subnet.host(2);
        let gate = Gate::between((proxy_ip, TCP_PORT).into(), (control, TCP_PORT).into());
        let secret = single.dir.path().join("made/worker.secret");
        let claim = Claim { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
        let mut worker = single.peer("w1", claim, &format!("longshore://{proxy_ip}:{TCP_PORT};transport=tcp"));
        worker.start(&[]);
        let scene = Self { single, worker, gate };
        scene.wait_ready();
        scene
    }

    fn cli(&self) -> Cli {
        self.single.cli()
    }

    fn wait_ready(&self) {
        wait_for("the worker to be ready", || {
            let node = self.cli().try_json(&["node", "show", "w1"])?;
            if node["state"] == "ready" { Ok(()) } else { Err(node.to_string()) }
        });
    }

    fn ask(&self) -> Child {
        self.cli().spawn(&["request", "w1", "echo", BODY, "-o", "json"])
    }
}

fn answer(asking: Child) -> (bool, Value) {
    let output = asking.wait_with_output().unwrap();
    let printed = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", stderr(&output)));
    (output.status.success(), printed)
}

#[test]
fn a_lost_reply_is_fetched_over_the_next_session() {
    let scene = Scene::set();
    scene.gate.0.swallow_replies.store(true, SeqCst);
    let asking = scene.ask();
    scene.gate.wait_mark();
    scene.gate.cut();
    let (ok, reply) = answer(asking);
    assert!(ok && reply["outcome"] == "done" && reply["reply"] == "the-mark-of-the-request", "{reply}");
}

#[test]
fn request_that_never_arrived_is_resent() {
    let scene = Scene::set();
    scene.gate.0.swallow_requests.store(true, SeqCst);
    let asking = scene.ask();
    scene.gate.wait_mark();
    scene.gate.cut();
    let (ok, reply) = answer(asking);
    assert!(ok && reply["outcome"] == "done", "{reply}");
}

#[test]
fn outcome_is_unknown_after_a_worker_restart() {
    let mut scene = Scene::set();
    scene.gate.0.swallow_replies.store(true, SeqCst);
    let asking = scene.ask();
    scene.gate.wait_mark();
    scene.worker.kill();
    scene.gate.cut();
    scene.worker.start(&[]);
    let (ok, failed) = answer(asking);
    assert!(!ok && failed["outcome"] == "unknown" && failed["error"]["detail"].is_string(), "{failed}");
}
