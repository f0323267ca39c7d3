//! The lines of the sender and of the site, which count their bytes and can be slow or fail.

use crate::harness::cluster::WSS_PORT;
use crate::harness::compose::Fleet;
use crate::harness::process::Cli;
use crate::harness::workers::wait_responsive;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

pub(super) const CUTS: u64 = 10;

/// A proxy through which the worker or the client reaches the control node.
#[derive(Default)]
pub(super) struct Line {
    /// In both directions.
    pub(super) bytes: AtomicU64,
    /// Unless it is 0, the bytes per second in each direction.
    pub(super) rate: AtomicU64,
    /// Unless it is 0, a connection is cut after this many bytes while any cuts are left.
    pub(super) cut_after: AtomicU64,
    pub(super) cuts: AtomicU64,
    /// The first line of each HTTP request, with its time.
    pub(super) requests: Mutex<Vec<(SystemTime, String)>>,
}

impl Line {
    fn relay(&self, mut from: impl Read, mut into: impl Write) {
        let (mut buffer, mut carried) = ([0; 16_384], 0);
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && into.write_all(&buffer[..count]).is_ok()
        {
            self.bytes.fetch_add(count as u64, Relaxed);
            if let Some(Ok(first)) = buffer[..count].lines().next()
                && first.ends_with(" HTTP/1.1")
            {
                self.requests.lock().unwrap().push((SystemTime::now(), first));
            }
            if let rate @ 1.. = self.rate.load(Relaxed) {
                thread::sleep(Duration::from_secs_f64(count as f64 / rate as f64));
            }
            let cut_after = self.cut_after.load(Relaxed);
            if cut_after > 0 {
                carried += count as u64;
                if carried > cut_after && self.cuts.load(Relaxed) < CUTS {
                    self.cuts.fetch_add(1, Relaxed);
                    break;
                }
            }
        }
    }
}

pub(super) fn start_site() -> (Fleet, Arc<Line>) {
    let (mut fleet, line) = (Fleet::start().unwrap(), Arc::new(Line::default()));
    let (subnet, shared) = (fleet.single.subnet, Arc::clone(&line));
    let listener = TcpListener::bind((subnet.host(60), 0)).unwrap();
    fleet.worker.kill();
    fleet.worker = fleet.worker.with_env("LONGSHORE_PROXY__URL", &format!("http://{}", listener.local_addr().unwrap()));
    thread::spawn(move || {
        for mut worker in listener.incoming().flatten() {
            BufReader::new(&worker).lines().map_while(Result::ok).find(String::is_empty);
            let Ok(control) = TcpStream::connect((subnet.host(1), WSS_PORT)) else { continue };
            worker.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for (from, into) in [(worker.try_clone().unwrap(), control.try_clone().unwrap()), (control, worker)] {
                let line = Arc::clone(&shared);
                thread::spawn(move || {
                    line.relay(&from, &into);
                    drop((from.shutdown(Shutdown::Both), into.shutdown(Shutdown::Both)));
                });
            }
        }
    });
    fleet.worker.start(&[]);
    wait_responsive(&fleet.single, "worker-1");
    (fleet, line)
}

/// Makes the fleet's commands go through a line. Returns that in two parts: up to the cluster, and down from it.
pub(super) fn relay_api(fleet: &mut Fleet) -> [Arc<Line>; 2] {
    let (socket, api) = (fleet.single.dir.path().join("relay.sock"), fleet.single.socket());
    let (listener, lines) = (UnixListener::bind(&socket).unwrap(), [Arc::<Line>::default(), Arc::default()]);
    let shared = lines.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let control = UnixStream::connect(&api).unwrap();
            let directions = [(client.try_clone().unwrap(), control.try_clone().unwrap()), (control, client)];
            for ((from, into), line) in directions.into_iter().zip(shared.clone()) {
                thread::spawn(move || {
                    line.relay(&from, &into);
                    drop(into.shutdown(Shutdown::Both));
                });
            }
        }
    });
    fleet.cli = Cli::for_socket(&socket);
    lines
}
