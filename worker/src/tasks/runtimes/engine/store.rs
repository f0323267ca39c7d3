//! Finds the disk on which the engine stores images.

use super::Engine;
use crate::budget::list_dir;
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use tokio::net::UnixStream;

const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";
const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";
const CONTAINERD_ROOT: &str = "/var/lib/containerd";
/// The file below its root that containerd always has open.
const CONTAINERD_DATABASE: &str = "io.containerd.metadata.v1.bolt/meta.db";

pub(super) struct Store {
    pub(super) is_containerd: bool,
    pub(super) is_podman: bool,
    /// `None` if the worker does not see the engine's directory, as from inside a container.
    pub(super) disk: Option<File>,
}

impl Engine {
    pub(super) async fn store(&self) -> Store {
        let info = self.get("/info").call().await.unwrap_or_default();
        let is_containerd = info["DriverStatus"].to_string().contains("io.containerd.snapshotter");
        let own = PathBuf::from(info["DockerRootDir"].as_str().unwrap_or_default());
        let root = if is_containerd { containerd_root(&info, &own).await } else { own };
        // Only root may read the directory, but anyone may measure its disk.
        let disk =
            rustix::fs::open(root, rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC, rustix::fs::Mode::empty());
        Store { is_containerd, is_podman: info["BuildahVersion"].is_string(), disk: disk.ok().map(File::from) }
    }
}

/// The engine does not report it. An engine that starts containerd itself gives it a directory in its own.
async fn containerd_root(info: &Value, engine_dir: &Path) -> PathBuf {
    let has_own = engine_dir.join("containerd/daemon").exists();
    let socket = info["Containerd"]["Address"].as_str().or((!has_own).then_some(CONTAINERD_SOCKET));
    match socket {
        Some(socket) if let Some(database) = open_database(socket).await => database,
        _ if has_own => engine_dir.to_owned(),
        _ => configured_root().unwrap_or_else(|| CONTAINERD_ROOT.into()),
    }
}

/// Finds the database of the containerd that listens on `socket`. That needs root.
async fn open_database(socket: &str) -> Option<PathBuf> {
    let pid = UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid()?;
    let mut open_files = list_dir(format!("/proc/{pid}/fd").as_ref());
    open_files.find(|link| link.read_link().is_ok_and(|file| file.ends_with(CONTAINERD_DATABASE)))
}

fn configured_root() -> Option<PathBuf> {
    let config: toml::Table = fs::read_to_string(CONTAINERD_CONFIG).ok()?.parse().ok()?;
    Some(config.get("root")?.as_str()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_moved_root_is_found_through_the_process_behind_the_socket() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, database) = (dir.path().join("socket"), dir.path().join(CONTAINERD_DATABASE));
        fs::create_dir(database.parent().unwrap()).unwrap();
        let _open = (File::create(&database).unwrap(), tokio::net::UnixListener::bind(&socket).unwrap());
        let found = containerd_root(&serde_json::json!({"Containerd": {"Address": socket}}), dir.path()).await;
        assert_eq!(found.canonicalize().unwrap(), database.canonicalize().unwrap());
    }
}
