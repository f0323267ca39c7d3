//! `longshore snapshot`: saves and verifies the cluster state as a file, with the app archives next to it.

mod archives;

pub use archives::find_missing;

use crate::common::Remote;
use crate::output::{self, Format, OutputFile, format_size};
use anyhow::{Context as _, ensure};
use longshore_api::{Call, Client, Raw, snapshots};
use longshore_archive::ArchiveDir;
use longshore_storage::Counts;
use longshore_storage::saved_snapshot::{self, Summary};
use longshore_wire::{ClusterId, Digest};
use serde::Serialize;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use tokio::time::timeout;

/// A snapshot's summary, and the archives that are missing from its archive directory.
pub struct Backup {
    pub summary: Summary,
    pub missing: Vec<Digest>,
}

/// The JSON output of `longshore snapshot save` and `verify`.
#[derive(Serialize)]
pub struct BackupJson {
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
    /// Whether some secrets or webhooks can be restored only with a key from `secret key save`.
    key_missing: bool,
    missing_archives: Vec<Digest>,
    archives: Vec<Archive>,
}

/// An app archive that a snapshot refers to, with its size in bytes.
#[derive(Serialize)]
struct Archive {
    digest: Digest,
    size: u64,
}

/// Saves a backup. A previous backup at the same path stays complete until the new snapshot has replaced it.
pub(crate) async fn save(remote: &Remote, file: &Path, no_archives: bool) -> anyhow::Result<()> {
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
    // The previous backup may have the only intact copy of those records.
    if let Some(path) = out.regular_path().filter(|_| summary.damaged_segments > 0)
        && let kept = path.with_added_extension("before-damage")
        && path.exists()
        && !kept.exists()
    {
        std::fs::rename(path, &kept).with_context(|| format!("cannot create {}", kept.display()))?;
        output::message(&format!(
            "the cluster has lost records, so the previous snapshot is kept as {}",
            kept.display()
        ));
    }
    out.commit(0o600)?;
    if let Some(dir) = dir {
        dir.retain(&needed).with_context(|| format!("cannot remove old archives from {}", dir.0.display()))?;
    }
    let backup = Backup { summary, missing };
    if !is_stdout {
        print(&backup, file, remote.format, "saved")?;
    }
    result.and_then(|()| check_keys(&backup.summary)).and_then(|()| check_records(&backup.summary))
}

/// Fails if the snapshot lacks some of the older records of its topics.
pub fn check_records(summary: &Summary) -> anyhow::Result<()> {
    let count = summary.damaged_segments;
    ensure!(
        count == 0,
        "files of topic records that are missing or damaged: {count}. If this is a scheduled snapshot, its \
         directory FILE.topics must be beside it"
    );
    Ok(())
}

/// Fails if the control nodes could not add a needed key. Before 0.10.0, they added none, and the key was saved apart.
fn check_keys(summary: &Summary) -> anyhow::Result<()> {
    ensure!(
        summary.wrapped_keys.is_none() || has_all_keys(summary),
        "the snapshot lacks the key of some secrets or webhooks, because the cluster lacked it. Run `longshore secret \
         key load FILE`, or store those values again, and save a new snapshot"
    );
    Ok(())
}

fn has_all_keys(summary: &Summary) -> bool {
    summary.included_keys() == summary.needed_keys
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
pub(crate) fn verify(file: &Path, format: Format) -> anyhow::Result<()> {
    let copy = longshore_migrate::converted_snapshot(file)?;
    let summary = saved_snapshot::verify(copy.as_ref().map_or(file, |copy| copy.path()))?;
    let summary = Summary { size: fs::metadata(file)?.len(), ..summary };
    let dir = archive_dir(file);
    let missing = find_missing(&dir, &digests(&summary));
    // Without an archive directory, this is a state-only backup and missing archives are not an error.
    let invalid: Vec<String> =
        if dir.0.exists() { missing.iter().map(Digest::to_string).collect() } else { Vec::new() };
    let status = match (missing.is_empty(), has_all_keys(&summary)) {
        _ if summary.damaged_segments > 0 => "lacks records of its topics",
        (true, true) => "is complete",
        (true, false) => "lacks the key of its secrets",
        (false, true) => "lacks archives",
        (false, false) => "lacks archives, and the key of its secrets",
    };
    let backup = Backup { summary, missing };
    print(&backup, file, format, status)?;
    ensure!(invalid.is_empty(), "{}: these archives are missing or corrupt: {}", dir.0.display(), invalid.join(", "));
    check_keys(&backup.summary).and_then(|()| check_records(&backup.summary))
}

/// Returns the archive directory of a snapshot file, following symlinks such as `latest.snap`.
pub fn archive_dir(file: &Path) -> ArchiveDir {
    ArchiveDir::for_snapshot(file.canonicalize().as_deref().unwrap_or(file))
}

/// Returns the digests of the app archives that a snapshot refers to.
pub fn digests(summary: &Summary) -> Vec<Digest> {
    summary.archives.iter().map(|(digest, _)| *digest).collect()
}

/// Prints a snapshot's summary. In text output, `status` follows the file name on the first line.
pub fn print(backup: &Backup, file: &Path, format: Format, status: &str) -> anyhow::Result<()> {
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

pub fn format_counts(counts: &Counts) -> String {
    let Counts { control_nodes, workers, credentials, apps, instances, tasks, keys } = counts;
    format!(
        "control nodes: {control_nodes}, workers: {workers}, credentials: {credentials}, apps: {apps}, flows: {instances}, tasks: {tasks}, keys: {keys}"
    )
}

pub fn to_json(Backup { summary, missing }: &Backup) -> BackupJson {
    let Summary { cluster, cluster_id, index, term, kv_revision, taken_ms, size, counts, archives, .. } =
        summary.clone();
    let key_missing = !has_all_keys(summary);
    let archives = archives.into_iter().map(|(digest, size)| Archive { digest, size }).collect();
    let missing_archives = missing.clone();
    BackupJson {
        cluster,
        cluster_id,
        index,
        term,
        kv_revision,
        taken_ms,
        size,
        counts,
        key_missing,
        missing_archives,
        archives,
    }
}
