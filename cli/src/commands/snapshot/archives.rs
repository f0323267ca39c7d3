//! The app archives of a backup, stored in `FILE.archives` next to the snapshot.

use super::download;
use crate::error::{CliError, Exit};
use crate::output;
use anyhow::Context as _;
use longshore_api::{Client, snapshots};
use longshore_archive::ArchiveDir;
use longshore_wire::Digest;

/// Downloads the archives that are not in the directory yet. Returns those that are still missing, and the first error.
pub(super) async fn save(client: &Client, dir: &ArchiveDir, needed: &[Digest]) -> (Vec<Digest>, anyhow::Result<()>) {
    let to_download = find_missing(dir, needed);
    let mut failed = Vec::new();
    let mut result = Ok(());
    for digest in to_download.iter().copied() {
        let Err(error) = fetch(client, dir, digest).await else { continue };
        if CliError::from_anyhow(&error).is_some_and(|failed| failed.exit_code() == Exit::NotFound as u8) {
            output::message(
                "this control node is too old to send archives: back up the directory `blobs` of its data directory too",
            );
            return (to_download, Ok(()));
        }
        failed.push(digest);
        result = result
            .and(Err(error.context(format!("the snapshot was saved, but downloading the archive {digest} failed"))));
    }
    (failed, result)
}

/// Downloads the app archive with this digest into `dir`.
async fn fetch(client: &Client, dir: &ArchiveDir, digest: Digest) -> anyhow::Result<()> {
    let mut file = dir.create_partial().with_context(|| format!("cannot write to {}", dir.0.display()))?;
    download(client, client.call(snapshots::ARCHIVE, [&digest.to_string()]), &mut file).await?;
    Ok(dir.commit(&file, digest)?)
}

/// Returns the archives that are absent or corrupt.
pub fn find_missing(dir: &ArchiveDir, needed: &[Digest]) -> Vec<Digest> {
    needed.iter().copied().filter(|digest| !dir.has(*digest)).collect()
}
