//! Binds a task's Unix socket, for one user.

use crate::users::User;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;
use tokio::net::{UnixListener, UnixSocket};

/// Connections that wait to be accepted.
const BACKLOG: u32 = 64;

/// Listens at `path` for the app's user, or for the worker's own. Replaces the socket of an earlier run. Nobody can connect before
/// the socket listens, and then only its owner can.
pub(crate) fn bind(path: &Path, user: Option<User>) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixSocket::new_stream()?;
    crate::reserve::with_room(path, || socket.bind(path))?;
    // A task that runs as another user is in its app's group.
    fs::set_permissions(path, fs::Permissions::from_mode(if user.is_some() { 0o660 } else { 0o600 }))?;
    if let Some(User(id)) = user {
        lchown(path, Some(id), Some(id))?;
    }
    socket.listen(BACKLOG)
}
