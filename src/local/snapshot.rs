//! `longshore snapshot`: saves, verifies and restores the cluster state as a file, with the app archives next to it.

mod archives;
mod review;

pub(super) use review::next_steps;

use crate::args::Globals;
use crate::args::snapshot::{Restore, Snapshot};
use crate::commands::Remote;
use crate::output::{self, Format, OutputFile, size};
use anyhow::{Context as _, ensure};
use longshore_api::{Call, Client, Raw, snapshots};
use longshore_archive::ArchiveDir;
use longshore_storage::saved_snapshot::{self, Summary};
use longshore_storage::{Counts, Review};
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

#[derive(Serialize)]
struct BackupJson {
    cluster: String,
    cluster_id: ClusterId,
    index: u64,
    term: u64,
    kv_revision: u64,
    taken_ms: Option<u64>,
    size: u64,
    counts: Counts,
    missing_archives: Vec<Digest>,
    archives: Vec<Archive>,
}

#[derive(Serialize)]
struct Archive {
    digest: Digest,
    size: u64,
}

#[derive(Serialize)]
struct Restored<'a> {
    snapshot: BackupJson,
    node: NodeId,
    data: &'a Path,
    review: Review,
}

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
    let summary = saved_snapshot::verify(out.temporary()).context("the API sent an incomplete snapshot")?;
    let needed = digests(&summary);
    let is_stdout = out.is_stdout();
    let dir = if no_archives { None } else { out.regular_path().map(ArchiveDir::beside) };
    if dir.is_none() && !no_archives && !needed.is_empty() {
        output::say("app archives were skipped: they are saved only when the output is a regular file");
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

async fn download(client: &Client, call: Call<(), (), Raw>, out: &mut File) -> anyhow::Result<()> {
    let mut response = call.send().await?;
    let timeout_message = "the download stalled: no data received within --timeout";
    while let Some(chunk) = timeout(client.timeout(), response.chunk()).await.context(timeout_message)?? {
        out.write_all(&chunk).context("cannot write the backup")?;
    }
    Ok(())
}

fn verify(file: &Path, format: Format) -> anyhow::Result<()> {
    let copy = longshore_migrate::snapshot_copy(file)?;
    let summary = saved_snapshot::verify(copy.as_ref().map_or(file, |copy| copy.path()))?;
    let summary = Summary { size: fs::metadata(file)?.len(), ..summary };
    let dir = archives_of(file);
    let missing = archives::missing(&dir, &digests(&summary));
    // Without an archive directory, this is a state-only backup and missing archives are not an error.
    let invalid: Vec<String> =
        if dir.0.exists() { missing.iter().map(Digest::to_string).collect() } else { Vec::new() };
    let status = if invalid.is_empty() { "is complete" } else { "lacks archives" };
    print(&Backup { summary, missing }, file, format, status)?;
    ensure!(invalid.is_empty(), "{}: these archives are missing or corrupt: {}", dir.0.display(), invalid.join(", "));
    Ok(())
}

async fn restore(args: &Restore, format: Format) -> anyhow::Result<()> {
    let copy = longshore_migrate::snapshot_copy(&args.file)?;
    let (summary, founded) =
        saved_snapshot::restore(copy.as_ref().map_or(&args.file, |copy| copy.path()), &args.data).await?;
    let summary = Summary { size: fs::metadata(&args.file)?.len(), ..summary };
    let missing = archives::restore(&archives_of(&args.file), &digests(&summary), &args.data)?;
    let backup = Backup { summary, missing };
    if format == Format::Json {
        let snapshot = describe(&backup);
        return output::json(&Restored { snapshot, node: founded.node, data: &args.data, review: founded.review });
    }
    print(&backup, &args.file, format, "restored")?;
    next_steps(&founded, &args.data, &backup.summary.cluster)?;
    if !backup.missing.is_empty() {
        output::line(
            "\nThese archives are missing or corrupt. Workers keep the copies that they have. For other workers, copy the files\n\
             to the subdirectory `blobs` of the data directory, or deploy the apps again:",
        )?;
    }
    let mut missing = backup.summary.archives.iter().filter(|(digest, _)| backup.missing.contains(digest));
    missing.try_for_each(|(digest, bytes)| output::line(&format!("  {digest}  {}", size(*bytes))))
}

/// Returns the archive directory of a snapshot file, following symlinks such as `latest.snap`.
fn archives_of(file: &Path) -> ArchiveDir {
    ArchiveDir::beside(file.canonicalize().as_deref().unwrap_or(file))
}

fn digests(summary: &Summary) -> Vec<Digest> {
    summary.archives.iter().map(|(digest, _)| *digest).collect()
}

fn print(backup: &Backup, file: &Path, format: Format, what: &str) -> anyhow::Result<()> {
    if format == Format::Json {
        return output::json(&describe(backup));
    }
    output::line(&format!("{} {what}", file.display()))?;
    let summary = &backup.summary;
    let needed = summary.archives.len();
    let archives = match needed - backup.missing.len() {
        0 => format!("0 of {needed}"),
        saved => format!("{saved} of {needed}, in {}", archives_of(file).0.display()),
    };
    let taken = match summary.taken_ms {
        Some(taken) => format!("{}, {} ago", output::time(taken), output::age(taken)),
        None => "unknown (this file is from a data directory)".to_owned(),
    };
    let rows = [
        ("cluster", format!("{} ({})", summary.cluster, summary.cluster_id)),
        ("state", format!("log index {}, term {}, KV revision {}", summary.index, summary.term, summary.kv_revision)),
        ("taken", taken),
        ("size", size(summary.size)),
        ("contains", counted(&summary.counts)),
        ("archives", archives),
    ];
    rows.iter().try_for_each(|(name, text)| output::line(&format!("{name:<9} {}", output::plain(text))))
}

pub(super) fn counted(counts: &Counts) -> String {
    let Counts { control_nodes, workers, credentials, apps, instances, tasks, keys } = counts;
    format!(
        "control nodes: {control_nodes}, workers: {workers}, credentials: {credentials}, apps: {apps}, flows: {instances}, tasks: {tasks}, keys: {keys}"
    )
}

fn describe(Backup { summary, missing }: &Backup) -> BackupJson {
    let Summary { cluster, cluster_id, index, term, kv_revision, taken_ms, size, counts, archives } = summary.clone();
    let archives = archives.into_iter().map(|(digest, size)| Archive { digest, size }).collect();
    let missing_archives = missing.clone();
    BackupJson { cluster, cluster_id, index, term, kv_revision, taken_ms, size, counts, missing_archives, archives }
}
