//! Binds a Unix socket that only one user can connect to.

use crate::users::User;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;
use tokio::net::{UnixListener, UnixSocket};

const BACKLOG: u32 = 64;

/// Listens at `path` for the app's Unix user, or for the worker's user if `user` is `None`. Replaces a leftover socket.
/// Permissions are set before `listen`, so no other user can ever connect.
pub(crate) fn bind(path: &Path, user: Option<User>) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixSocket::new_stream()?;
    crate::reserve::with_room(path, || socket.bind(path))?;
    // A task that runs as a different user is a member of its app's group.
    fs::set_permissions(path, fs::Permissions::from_mode(if user.is_some() { 0o660 } else { 0o600 }))?;
    if let Some(User(id)) = user {
        lchown(path, Some(id), Some(id))?;
    }
    socket.listen(BACKLOG)
}
