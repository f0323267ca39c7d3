//! A worker whose link can be cut and whose disk can be filled.

use crate::harness::cluster::WSS_PORT;
use crate::harness::process::Process;
use crate::harness::single::{PeerIdentity, SingleNode};
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::{io, thread};

/// A worker that connects through a relay that can be cut, and has a small disk that can be filled.
pub(super) struct Site {
    pub(super) worker: Process,
    /// The relayed connections, or `None` while the link is down.
    link: Arc<Mutex<Option<Vec<TcpStream>>>>,
    /// The worker's data disk, or `None` if this machine cannot mount one.
    disk: Option<SmallDisk>,
    /// Whether the test has filled the worker's disk.
    is_full: bool,
}

impl Site {
    /// Starts the worker `w{number}` with its relay to `control` and its small disk.
    pub(super) fn start(control: &SingleNode, number: u8) -> Self {
        let name = format!("w{number}");
        let dir = control.dir.path();
        let disk = or_skip(SmallDisk::mount(&dir.join(&name), "96m"));
        let listener = TcpListener::bind((control.subnet.host(20 + number), WSS_PORT)).unwrap();
        let uri = format!("longshore://{};transport=wss", listener.local_addr().unwrap());
        let link = Arc::new(Mutex::new(Some(Vec::new())));
        let shared = Arc::clone(&link);
        let to = SocketAddr::new(control.subnet.host(1), WSS_PORT);
        thread::spawn(move || relay(&listener, to, &shared));
        let secret = dir.join("made/worker.secret");
        let identity = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
        let worker = control.peer(&name, identity, &uri);
        let mut worker =
            worker.with_env("LONGSHORE_WORKER__EXEC", "any").with_env("LONGSHORE_WORKER__RUNTIMES", "exec");
        worker.start(&[]);
        Self { worker, link, disk, is_full: false }
    }

    /// Closes the relayed connections, and drops new ones until `reconnect` is called.
    pub(super) fn cut(&self) {
        for connection in self.link.lock().unwrap().take().unwrap_or_default() {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    /// Lets the relay accept connections again after `cut`.
    pub(super) fn reconnect(&self) {
        self.link.lock().unwrap().get_or_insert_default();
    }

    pub(super) fn fill_disk(&mut self) {
        if let Some(disk) = &self.disk {
            disk.fill_leaving(0);
        }
        self.is_full = true;
    }

    pub(super) fn free_disk(&mut self) {
        if std::mem::take(&mut self.is_full)
            && let Some(disk) = &self.disk
        {
            disk.remove_ballast();
        }
    }
}

/// Forwards each accepted connection to `to` while the link is up, and records it in `link`.
fn relay(listener: &TcpListener, to: SocketAddr, link: &Mutex<Option<Vec<TcpStream>>>) {
    for worker in listener.incoming().flatten() {
        if let Some(connections) = link.lock().unwrap().as_mut()
            && let Ok(control) = TcpStream::connect(to)
        {
            for (from, to) in [(&worker, &control), (&control, &worker)] {
                let mut from = from.try_clone().unwrap();
                let mut to = to.try_clone().unwrap();
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
            connections.push(worker);
        }
    }
}
