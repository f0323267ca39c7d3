//! Binds a Unix socket that only one user can connect to.

use crate::users::AppUser;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;
use tokio::net::{UnixListener, UnixSocket};

const LISTEN_BACKLOG: u32 = 64;

/// Listens at `path` for the app's Unix user, or for the worker's user if `user` is `None`. Replaces a leftover socket.
/// Permissions are set before `listen`, so no other user can ever connect.
pub(crate) fn bind(path: &Path, user: Option<AppUser>) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixSocket::new_stream()?;
    crate::reserve::retry_on_full_disk(path, || socket.bind(path))?;
    // A task that runs as a different user is a member of its app's group.
    fs::set_permissions(path, fs::Permissions::from_mode(if user.is_some() { 0o660 } else { 0o600 }))?;
    if let Some(AppUser(id)) = user {
        lchown(path, Some(id), Some(id))?;
    }
    socket.listen(LISTEN_BACKLOG)
}
