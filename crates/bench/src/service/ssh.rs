//! OpenSSH tunnels with the default ciphers, through a private `sshd` on a loopback port.

use super::load::Entrance;
use super::{POLL_INTERVAL, STARTUP_TIMEOUT};
use crate::args::ServicePath;
use crate::cluster::temporary_dir;
use crate::node::{Node, free_address};
use anyhow::Context as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::Command;

/// `sshd` must be started by its absolute path.
const SSHD: &str = "/usr/sbin/sshd";

/// A tunnel to the server, which closes on drop.
pub(super) struct Tunnel {
    pub(super) name: &'static str,
    pub(super) entrance: Entrance,
    _processes: Vec<Node>,
    _dir: TempDir,
}

impl Tunnel {
    /// Starts the tunnel that corresponds to `path`.
    pub(super) async fn start(path: ServicePath, server_port: u16) -> anyhow::Result<Self> {
        let dir = temporary_dir(None)?;
        let key = dir.path().join("key").display().to_string();
        let generated = Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]).status().await;
        anyhow::ensure!(generated.context("cannot start ssh-keygen")?.success(), "ssh-keygen failed");
        let sshd = free_address()?;
        let config = dir.path().join("sshd_config");
        let settings = format!(
            "ListenAddress {sshd}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\nAuthenticationMethods publickey\n\
             StrictModes no\nPidFile none\nUsePAM no\n"
        );
        std::fs::write(&config, settings)?;
        let mut processes = vec![listen(dir.path(), SSHD, &["-D", "-e", "-f", &config.to_string_lossy()], sshd).await?];

        let mut hops = vec![("-L", free_address()?)];
        if path != ServicePath::Direct {
            hops.insert(0, ("-R", free_address()?));
        }
        let known_hosts = format!("-oUserKnownHostsFile={}", dir.path().join("known_hosts").display());
        let port = sshd.port().to_string();
        let mut target = SocketAddr::new(sshd.ip(), server_port);
        for (direction, address) in hops {
            let forwarding = format!("{address}:{target}");
            let options =
                ["-N", "-Fnone", "-oBatchMode=yes", "-oIdentitiesOnly=yes", "-oStrictHostKeyChecking=accept-new"];
            let arguments = [&known_hosts, "-i", &key, "-p", &port, direction, &forwarding, "127.0.0.1"];
            processes.push(listen(dir.path(), "ssh", &[&options[..], &arguments].concat(), address).await?);
            target = address;
        }
        let name = if path == ServicePath::Direct { "ssh -L" } else { "ssh -L and -R" };
        Ok(Self { name, entrance: Entrance { address: target, uid: None }, _processes: processes, _dir: dir })
    }
}

/// Starts a process, and waits until `address` accepts connections.
async fn listen(dir: &Path, executable: &str, arguments: &[&str], address: SocketAddr) -> anyhow::Result<Node> {
    let mut process = Node {
        executable: executable.into(),
        arguments: arguments.iter().map(Into::into).collect(),
        log: dir.join(format!("{}.log", address.port())),
        address,
        child: None,
    };
    process.start()?;
    let start = Instant::now();
    while TcpStream::connect(address).await.is_err() {
        process.ensure_running()?;
        anyhow::ensure!(start.elapsed() < STARTUP_TIMEOUT, "{executable} does not listen on {address}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(process)
}
