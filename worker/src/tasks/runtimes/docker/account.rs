//! Adds the app's user to `/etc/passwd` and `/etc/group` of a container that has not started yet.

use crate::tasks::process::account::{Account, append_line};
use crate::tasks::runtimes::engine::Engine;
use hyper::Method;
use std::io::{Cursor, Read as _};

/// The maximum size of `/etc/passwd` or `/etc/group` that is read from an image.
const MAX_FILE_BYTES: usize = 1 << 20;

/// Appends the account to a container's `/etc/passwd` and `/etc/group`. Skips a file that the image lacks, since its
/// programs then expect no users.
pub(super) async fn add(engine: &Engine, container: &str, account: &Account) {
    for (name, line) in account.etc_entries() {
        let text = download(engine, container, name).await;
        if let Some(archive) = text.and_then(|text| pack(name, &append_line(text, &line))) {
            let upload = engine.request(Method::PUT, &format!("/containers/{container}/archive?path=/etc"));
            // Errors are ignored, because most programs work without a user name.
            let _ = upload.tar(Cursor::new(archive)).call().await;
        }
    }
}

/// Reads `/etc/NAME` from a container. Returns `None` if it is missing, too large or not a regular file.
async fn download(engine: &Engine, container: &str, name: &str) -> Option<Vec<u8>> {
    let response = engine.get(&format!("/containers/{container}/archive?path=/etc/{name}")).send().await.ok()?;
    let archive = response.bytes(MAX_FILE_BYTES).await.ok()?;
    let mut archive = tar::Archive::new(&archive[..]);
    let mut text = Vec::new();
    let mut file = archive.entries().ok()?.next()?.ok().filter(|entry| entry.header().entry_type().is_file())?;
    file.read_to_end(&mut text).ok()?;
    Some(text)
}

/// Builds a tar archive that contains one root-owned file.
fn pack(name: &str, text: &[u8]) -> Option<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(text.len() as u64);
    archive.append_data(&mut header, name, text).ok()?;
    archive.into_inner().ok()
}
