//! `longshore snapshot restore`: creates a control node's data directory from a backup.

use super::control_dir::ControlDir;
use super::review::print_next_steps;
use anyhow::Context as _;
use longshore_archive::ArchiveDir;
use longshore_cli::args::snapshot::Restore;
use longshore_cli::commands::snapshot::{
    Backup, BackupJson, archive_dir, check_records, digests, find_missing, print, to_json,
};
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format, format_size};
use longshore_storage::RestoreReview;
use longshore_storage::saved_snapshot::{self, Summary};
use longshore_transport::Secret;
use longshore_wire::{Digest, NodeId};
use serde::Serialize;
use std::fs;
use std::path::Path;

/// The JSON output of `longshore snapshot restore`.
#[derive(Serialize)]
struct RestoreReport<'a> {
    snapshot: BackupJson,
    /// The id of the control node that the restore has created.
    node: NodeId,
    /// The data directory that the snapshot was restored into.
    data: &'a Path,
    /// What the operator must check after the restore, such as credentials that are valid again.
    review: RestoreReview,
}

pub(crate) async fn restore(args: &Restore, format: Format) -> anyhow::Result<()> {
    let dir = ControlDir::find(&args.node)?;
    let copy = longshore_migrate::converted_snapshot(&args.file)?;
    let file = copy.as_ref().map_or(args.file.as_path(), |copy| copy.path());
    let verified = saved_snapshot::verify(file)?;
    let cluster = &verified.cluster;
    if let Some(configured) = dir.cluster.as_ref().filter(|configured| *configured != cluster) {
        let cluster = output::sanitize(cluster);
        let message = format!("the snapshot is of cluster '{cluster}', but the node's cluster.name is '{configured}'");
        return Err(CliError::usage(message).into());
    }
    if let Some(secret_file) = &dir.secret_file
        && !args.force
    {
        check_secret(&verified, secret_file)?;
    }
    if let Err(error) = check_records(&verified) {
        if !args.force {
            let message = format!("{error}; nothing was changed. To restore with gaps in those topics, pass --force");
            return Err(CliError::new(Exit::Conflict, message).into());
        }
        output::message(&format!("warning: {error}. `longshore status` will name the topics that have gaps"));
    }
    // As on a node's first start, because a worker's apps must be able to traverse the parent directories.
    crate::run::create_private_dir(&dir.path)?;
    let (summary, group) = saved_snapshot::restore(file, &dir.path).await?;
    let summary = Summary { size: fs::metadata(&args.file)?.len(), ..summary };
    let missing = restore_archives(&archive_dir(&args.file), &digests(&summary), &dir.path)?;
    let backup = Backup { summary, missing };
    if format == Format::Json {
        let snapshot = to_json(&backup);
        return output::json(&RestoreReport { snapshot, node: group.node, data: &dir.path, review: group.review });
    }
    print(&backup, &args.file, format, "restored")?;
    print_next_steps(&group, &dir, &backup.summary.cluster)?;
    if !backup.missing.is_empty() {
        output::line(
            "\nThese archives are missing or corrupt. Workers keep the copies that they have. For other workers, copy the files\n\
             to the subdirectory `blobs` of the data directory, or deploy the apps again:",
        )?;
    }
    let mut missing = backup.summary.archives.iter().filter(|(digest, _)| backup.missing.contains(digest));
    missing.try_for_each(|(digest, bytes)| output::line(&format!("  {digest}  {}", format_size(*bytes))))
}

/// Fails unless the node will be able to unwrap the keys that the snapshot has for its secrets.
fn check_secret(summary: &Summary, secret_file: &Path) -> anyhow::Result<()> {
    let mut locked = summary.included_keys();
    if locked.is_empty() {
        return Ok(());
    }
    let wrapped = summary.wrapped_keys.as_deref().unwrap_or_default();
    for key in longshore_control::unwrap_keys(wrapped, &Secret::from_file(secret_file)?) {
        locked.remove(&key.id());
    }
    if locked.is_empty() {
        return Ok(());
    }
    let nodes = Vec::from_iter(wrapped.iter().map(|wrapped| output::sanitize(&wrapped.node))).join(" or ");
    let message = format!(
        "{} cannot decrypt the snapshot's secrets; nothing was changed. Copy the secret file that {nodes} had when the \
         snapshot was saved, or a later one, to that path. To restore without it, pass --force, and then run `longshore \
         secret key load FILE` or put every secret again",
        secret_file.display()
    );
    Err(CliError::new(Exit::Conflict, message).into())
}

/// Copies the intact archives into a data directory. Returns those that are absent or corrupt.
fn restore_archives(dir: &ArchiveDir, needed: &[Digest], data: &Path) -> anyhow::Result<Vec<Digest>> {
    let store = ArchiveDir(data.join("blobs"));
    let missing = find_missing(dir, needed);
    for digest in needed.iter().filter(|digest| !missing.contains(digest)) {
        store.copy(&dir.path(*digest), *digest).with_context(|| {
            format!(
                "cannot copy the app archives; move the directory {} aside and run the restore again",
                data.display()
            )
        })?;
    }
    Ok(missing)
}
