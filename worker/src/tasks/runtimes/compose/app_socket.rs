//! Keeps the app socket usable in a container that mounts the file itself.
//!
//! Such a mount stays with the file that it was made for, and each worker process binds a new one. So the container
//! gets a socket of the launcher, which outlasts the worker, and passes each connection on.

use super::Project;
use super::model::{Service, Text};
use crate::socket::bind;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::Error;
use crate::users::AppUser;
use longshore_spawn::JoinSet;
use serde_json::json;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::sleep;

/// Further connections wait in the backlog. Each takes two of the launcher's file descriptors.
const MAX_CONNECTIONS: usize = 256;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The name is as long as that of the app socket, so it fits into a socket address too.
fn launcher_socket(app_socket: &Path) -> PathBuf {
    app_socket.with_file_name("run.sock")
}

/// Listens on the launcher's socket, for the same user as the app socket. The returned future serves it.
pub(super) fn listen(app_socket: &Path) -> io::Result<impl Future<Output = ()> + use<>> {
    let metadata = app_socket.metadata()?;
    let user = (metadata.uid() != rustix::process::geteuid().as_raw()).then(|| AppUser(metadata.uid()));
    let (listener, app_socket) = (bind(&launcher_socket(app_socket), user)?, app_socket.to_owned());
    Ok(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((client, _)) => drop(connections.spawn(relay(client, app_socket.clone()))),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                },
            }
        }
    })
}

/// While the worker restarts, the connection is closed at once, and the app retries.
async fn relay(mut client: UnixStream, app_socket: PathBuf) -> io::Result<()> {
    let mut worker = UnixStream::connect(app_socket).await?;
    tokio::io::copy_bidirectional(&mut client, &mut worker).await.map(drop)
}

/// Redirects a service's mounts of the app socket. Returns a text that differs for each launcher, because the next one
/// must replace the service.
pub(super) fn redirect_mounts(service: &mut Service, launch: &LaunchSpec) -> Option<String> {
    let app_socket = launch.path_in("LONGSHORE_SOCKET")?;
    let socket = launcher_socket(app_socket);
    let bound_at = socket.metadata().and_then(|socket| socket.modified()).ok()?;
    let mut input = None;
    for mount in &mut service.volumes {
        if mount.source.as_ref().is_some_and(|source| source.as_path() == app_socket) {
            mount.source = Some(Text(socket.display().to_string()));
            // At boot, the engine would otherwise create a directory in its place.
            mount.bind["create_host_path"] = json!(false);
            input = Some(format!("{bound_at:?}"));
        }
    }
    input
}

impl Project {
    /// Restarts the containers that mount the app socket itself, which a launcher before 0.9.0 has let them do. The engine
    /// then mounts the socket that this worker process has bound.
    pub(crate) async fn renew_socket_mounts(&self, app_socket: &Path) -> Result<(), Error> {
        // A restart would repeat a scheduled run.
        if self.is_scheduled || launcher_socket(app_socket).exists() {
            return Ok(());
        }
        for container in self.containers().await? {
            if container.state.pid > 0 && container.mounts.iter().any(|mount| mount.source == app_socket) {
                self.restart_container(&container).await?;
            }
        }
        Ok(())
    }
}
