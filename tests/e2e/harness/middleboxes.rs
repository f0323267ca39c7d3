//! Proxies and load balancers between a worker and its cluster: real ones, each run from its own directory, and small
//! in-process ones for behaviour that the real ones cannot reproduce.

use crate::harness::process::wait_for;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// An external proxy or load balancer process, which is killed when dropped.
pub(crate) struct Middlebox {
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
    doors: Vec<SocketAddr>,
    child: Option<Child>,
}

impl Middlebox {
    /// Starts the process and waits until all of `listen_addresses` accept connections.
    pub(crate) fn start(program: PathBuf, arguments: &[&str], log: PathBuf, doors: &[SocketAddr]) -> Self {
        let arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
        let mut started = Self { program, arguments, log, doors: doors.to_vec(), child: None };
        started.restart();
        started
    }

    /// Starts the process, killing it first if it is running.
    pub(crate) fn restart(&mut self) {
        self.kill();
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let child = Command::new(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .expect("failed to start the middlebox");
        self.child = Some(child);
        for door in &self.doors {
            wait_for(&format!("{} at {door}", self.program.display()), || {
                let log = || std::fs::read_to_string(&self.log).unwrap_or_default();
                TcpStream::connect(door).map(drop).map_err(|error| format!("{error}; log: {}", log()))
            });
        }
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            child.wait().expect("failed to wait for the killed middlebox");
        }
    }
}

impl Drop for Middlebox {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Opens an idle connection to `address` and waits until the middlebox closes it, that is, for its idle timeout.
pub(crate) fn wait_silence_cut(door: SocketAddr) {
    let mut idle = TcpStream::connect(door).unwrap();
    idle.set_read_timeout(Some(Duration::from_secs(90))).unwrap();
    let mut nothing = Vec::new();
    // A reset counts as a close. A read timeout does not.
    let cut = idle.read_to_end(&mut nothing);
    assert!(
        !matches!(&cut, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock),
        "the idle connection was not closed: {cut:?}"
    );
}

/// Starts a forward proxy that resolves only `name`, a name unknown to DNS, to `target`. It runs until the tests exit.
pub(crate) fn knowing(at: SocketAddr, name: &str, meaning: SocketAddr) {
    let listener = TcpListener::bind(at).unwrap();
    let wanted = format!("CONNECT {name} HTTP/1.1\r\n");
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let wanted = wanted.clone();
            std::thread::spawn(move || pass(client, &wanted, meaning));
        }
    });
}

/// Starts a firewall that closes connections after `idle_timeout` without traffic. It runs until the tests exit.
pub(crate) fn forgetful(at: SocketAddr, to: SocketAddr, patience: Duration) {
    let listener = TcpListener::bind(at).unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(to) else { continue };
            let said = Arc::new(Mutex::new(Instant::now()));
            for (from, into) in [(&client, &server), (&server, &client)] {
                let (Ok(from), Ok(into)) = (from.try_clone(), into.try_clone()) else { continue };
                let said = Arc::clone(&said);
                std::thread::spawn(move || pump(from, into, &said, patience));
            }
        }
    });
}

fn pump(mut from: TcpStream, mut into: TcpStream, said: &Mutex<Instant>, patience: Duration) {
    const LOOK: Duration = Duration::from_millis(50);
    let mut bytes = [0; 16 * 1024];
    from.set_read_timeout(Some(LOOK)).unwrap();
    while said.lock().unwrap().elapsed() < patience {
        let read = match from.read(&mut bytes) {
            Ok(read @ 1..) => read,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
            Ok(0) | Err(_) => break,
        };
        *said.lock().unwrap() = Instant::now();
        if into.write_all(&bytes[..read]).is_err() {
            break;
        }
    }
    for end in [from, into] {
        let _shutdown = end.shutdown(std::net::Shutdown::Both);
    }
}

fn pass(mut client: TcpStream, wanted: &str, meaning: SocketAddr) -> Option<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        client.read_exact(&mut byte).ok()?;
        head.push(byte[0]);
    }
    if !head.starts_with(wanted.as_bytes()) {
        return client.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").ok();
    }
    let server = TcpStream::connect(meaning).ok()?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
    let mut back_from = server.try_clone().ok()?;
    let mut back_to = client.try_clone().ok()?;
    let back = std::thread::spawn(move || {
        let _copied = std::io::copy(&mut back_from, &mut back_to);
        let _shutdown = back_to.shutdown(std::net::Shutdown::Both);
    });
    let mut server = server;
    let _copied = std::io::copy(&mut client, &mut server);
    let _shutdown = server.shutdown(std::net::Shutdown::Both);
    back.join().ok()
}

/// A certificate authority for tests.
pub(crate) struct Authority {
    issuer: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "Test CA");
        Self { issuer: rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap() }
    }

    /// Writes the CA certificate to `file`.
    pub(crate) fn write(&self, file: &Path) {
        std::fs::write(file, self.issuer.pem()).unwrap();
    }

    /// Writes a certificate for `name` with its key: `STEM.pem`, `STEM.key`, and both in `STEM.both.pem`.
    pub(crate) fn issue(&self, name: &str, stem: &Path) {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap().pem();
        let key = key.serialize_pem();
        let put = |extension: &str, text: &str| {
            let beside = stem.with_extension("new");
            std::fs::write(&beside, text).unwrap();
            std::fs::rename(beside, stem.with_extension(extension)).unwrap();
        };
        put("both.pem", &format!("{cert}{key}"));
        put("key", &key);
        put("pem", &cert);
    }
}
