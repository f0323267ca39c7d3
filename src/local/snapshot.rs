//! `longshore snapshot`: saves, verifies and restores the cluster state as a file, with the app archives next to it.

mod archives;
mod review;

pub(super) use review::print_next_steps;

use super::control_dir::ControlDir;
use crate::args::Globals;
use crate::args::snapshot::{Restore, Snapshot};
use crate::commands::Remote;
use crate::error::CliError;
use crate::output::{self, Format, OutputFile, format_size};
use anyhow::{Context as _, ensure};
use longshore_api::{Call, Client, Raw, snapshots};
use longshore_archive::ArchiveDir;
use longshore_storage::saved_snapshot::{self, Summary};
use longshore_storage::{Counts, RestoreReview};
use longshore_wire::{ClusterId, Digest, NodeId};
use serde::Serialize;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use tokio::time::timeout;

/// A snapshot's summary, and the archives that are missing from its archive directory.
struct Backup {
    summary: Summary,
    missing: Vec<Digest>,
}

/// The JSON output of `longshore snapshot save` and `verify`.
#[derive(Serialize)]
struct BackupJson {
    cluster: String,
    cluster_id: ClusterId,
    /// The index of the last Raft log entry that the snapshot includes.
    index: u64,
    /// The Raft term of the last log entry that the snapshot includes.
    term: u64,
    kv_revision: u64,
    /// When the snapshot was taken, in Unix milliseconds.
    taken_ms: Option<u64>,
    /// The size of the snapshot file in bytes.
    size: u64,
    /// The number of nodes, apps, keys and other objects in the snapshot.
    counts: Counts,
    missing_archives: Vec<Digest>,
    archives: Vec<Archive>,
}

/// An app archive that a snapshot refers to, with its size in bytes.
#[derive(Serialize)]
struct Archive {
    digest: Digest,
    size: u64,
}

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

/// Runs a `longshore snapshot` subcommand.
pub(crate) async fn snapshot(globals: &Globals, args: Snapshot) -> anyhow::Result<()> {
    match args {
        Snapshot::Save { file, no_archives } => save(&Remote::new(globals).await?, &file, no_archives).await,
        Snapshot::Verify { file } => verify(&file, globals.format()),
        Snapshot::Restore(args) => restore(&args, globals.format()).await,
    }
}

/// Saves a backup. A previous backup at the same path stays complete until the new snapshot has replaced it.
async fn save(remote: &Remote, file: &Path, no_archives: bool) -> anyhow::Result<()> {
    let mut out = OutputFile::create(file)?;
    download(&remote.api, remote.api.call(snapshots::SAVE, []), out.file()).await?;
    let summary = saved_snapshot::verify(out.temp_path()).context("the API sent an incomplete snapshot")?;
    let needed = digests(&summary);
    let is_stdout = out.is_stdout();
    let dir = if no_archives { None } else { out.regular_path().map(ArchiveDir::for_snapshot) };
    if dir.is_none() && !no_archives && !needed.is_empty() {
        output::message("app archives were skipped: they are saved only when the output is a regular file");
    }
    let (missing, result) = match &dir {
        Some(dir) => archives::save(&remote.api, dir, &needed).await,
        None => (needed.clone(), Ok(())),
    };
    out.commit(0o600)?;
    if let Some(dir) = dir {
        dir.retain(&needed).with_context(|| format!("cannot remove old archives from {}", dir.0.display()))?;
    }
    if !is_stdout {
        print(&Backup { summary, missing }, file, remote.format, "saved")?;
    }
    result
}

/// Sends `call`, and writes the response body to `out`.
async fn download(client: &Client, call: Call<(), (), Raw>, out: &mut File) -> anyhow::Result<()> {
    let mut response = call.send().await?;
    let timeout_message = "the download stalled: no data received within --timeout";
    while let Some(chunk) = timeout(client.timeout(), response.chunk()).await.context(timeout_message)?? {
        out.write_all(&chunk).context("cannot write the backup")?;
    }
    Ok(())
}

/// Runs `longshore snapshot verify`: checks that a snapshot file and its app archives are intact.
fn verify(file: &Path, format: Format) -> anyhow::Result<()> {
    let copy = longshore_migrate::converted_snapshot(file)?;
    let summary = saved_snapshot::verify(copy.as_ref().map_or(file, |copy| copy.path()))?;
    let summary = Summary { size: fs::metadata(file)?.len(), ..summary };
    let dir = archive_dir(file);
    let missing = archives::find_missing(&dir, &digests(&summary));
    // Without an archive directory, this is a state-only backup and missing archives are not an error.
    let invalid: Vec<String> =
        if dir.0.exists() { missing.iter().map(Digest::to_string).collect() } else { Vec::new() };
    let status = if invalid.is_empty() { "is complete" } else { "lacks archives" };
    print(&Backup { summary, missing }, file, format, status)?;
    ensure!(invalid.is_empty(), "{}: these archives are missing or corrupt: {}", dir.0.display(), invalid.join(", "));
    Ok(())
}

/// Runs `longshore snapshot restore`: creates a control node's data directory from a snapshot.
async fn restore(args: &Restore, format: Format) -> anyhow::Result<()> {
    let dir = ControlDir::find(&args.node)?;
    let copy = longshore_migrate::converted_snapshot(&args.file)?;
    let file = copy.as_ref().map_or(args.file.as_path(), |copy| copy.path());
    let cluster = saved_snapshot::verify(file)?.cluster;
    if let Some(configured) = dir.cluster.as_ref().filter(|configured| **configured != cluster) {
        let cluster = output::sanitize(&cluster);
        let message = format!("the snapshot is of cluster '{cluster}', but the node's cluster.name is '{configured}'");
        return Err(CliError::usage(message).into());
    }
    // As on a node's first start, because a worker's apps must be able to traverse the parent directories.
    crate::run::create_private_dir(&dir.path)?;
    let (summary, group) = saved_snapshot::restore(file, &dir.path).await?;
    let summary = Summary { size: fs::metadata(&args.file)?.len(), ..summary };
    let missing = archives::restore(&archive_dir(&args.file), &digests(&summary), &dir.path)?;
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

/// Returns the archive directory of a snapshot file, following symlinks such as `latest.snap`.
fn archive_dir(file: &Path) -> ArchiveDir {
    ArchiveDir::for_snapshot(file.canonicalize().as_deref().unwrap_or(file))
}

/// Returns the digests of the app archives that a snapshot refers to.
fn digests(summary: &Summary) -> Vec<Digest> {
    summary.archives.iter().map(|(digest, _)| *digest).collect()
}

/// Prints a snapshot's summary. In text output, `status` follows the file name on the first line.
fn print(backup: &Backup, file: &Path, format: Format, status: &str) -> anyhow::Result<()> {
    if format == Format::Json {
        return output::json(&to_json(backup));
    }
    output::line(&format!("{} {status}", file.display()))?;
    let summary = &backup.summary;
    let needed = summary.archives.len();
    let archives = match needed - backup.missing.len() {
        0 => format!("0 of {needed}"),
        saved => format!("{saved} of {needed}, in {}", archive_dir(file).0.display()),
    };
    let taken = match summary.taken_ms {
        Some(taken) => format!("{}, {} ago", output::format_timestamp(taken), output::format_age(taken)),
        None => "unknown (this snapshot was copied from a data directory)".to_owned(),
    };
    let rows = [
        ("cluster", format!("{} ({})", summary.cluster, summary.cluster_id)),
        ("state", format!("log index {}, term {}, KV revision {}", summary.index, summary.term, summary.kv_revision)),
        ("taken", taken),
        ("size", format_size(summary.size)),
        ("contains", format_counts(&summary.counts)),
        ("archives", archives),
    ];
    rows.iter().try_for_each(|(name, text)| output::line(&format!("{name:<9} {}", output::sanitize(text))))
}

pub(super) fn format_counts(counts: &Counts) -> String {
    let Counts { control_nodes, workers, credentials, apps, instances, tasks, keys } = counts;
    format!(
        "control nodes: {control_nodes}, workers: {workers}, credentials: {credentials}, apps: {apps}, flows: {instances}, tasks: {tasks}, keys: {keys}"
    )
}

fn to_json(Backup { summary, missing }: &Backup) -> BackupJson {
    let Summary { cluster, cluster_id, index, term, kv_revision, taken_ms, size, counts, archives } = summary.clone();
    let archives = archives.into_iter().map(|(digest, size)| Archive { digest, size }).collect();
    let missing_archives = missing.clone();
    BackupJson { cluster, cluster_id, index, term, kv_revision, taken_ms, size, counts, missing_archives, archives }
}
