//! `longshore snapshot`: the whole state of the cluster as a file.

use crate::args::Globals;
use crate::args::snapshot::{Restore, Snapshot};
use crate::client::Call;
use crate::commands::Remote;
use crate::output::{self, Format, size};
use anyhow::Context as _;
use longshore_storage::saved_snapshot::{self, Summary};
use longshore_storage::{Counts, Founded};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

pub(crate) async fn snapshot(globals: &Globals, args: Snapshot) -> anyhow::Result<()> {
    match args {
        Snapshot::Save { file } => save(&Remote::new(globals).await?, &file).await,
        Snapshot::Verify { file } => {
            let copy = longshore_migrate::snapshot_copy(&file)?;
            let summary = saved_snapshot::verify(copy.as_ref().map_or(&file, |copy| copy.path()))?;
            let summary = Summary { size: fs::metadata(&file)?.len(), ..summary };
            print(&summary, &file, globals.format(), "is complete")
        }
        Snapshot::Restore(args) => restore(&args, globals.format()).await,
    }
}

/// The file gets its name after it is complete, synced and verified.
async fn save(remote: &Remote, file: &Path) -> anyhow::Result<()> {
    let unfinished = Unfinished::next_to(file);
    let mut answer = remote.client.open(Call::get("/v1/snapshot")).await?;
    let writing = || format!("cannot write {}", unfinished.0.display());
    let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(&unfinished.0);
    let mut out = opened.with_context(writing)?;
    while let Some(piece) = tokio::time::timeout(remote.client.timeout(), answer.chunk())
        .await
        .context("the snapshot was cut off: no data within --timeout")??
    {
        out.write_all(&piece).with_context(writing)?;
    }
    out.sync_all().with_context(writing)?;
    let summary = saved_snapshot::verify(&unfinished.0).context("the API sent an incomplete snapshot")?;
    fs::rename(&unfinished.0, file).with_context(|| format!("cannot rename it to {}", file.display()))?;
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(folder).and_then(|folder| folder.sync_all()).with_context(writing)?;
    print(&summary, file, remote.format, "saved")
}

/// A file that is removed unless it was renamed.
struct Unfinished(PathBuf);

impl Unfinished {
    fn next_to(file: &Path) -> Self {
        let mut name = file.file_name().map_or_else(OsString::new, OsString::from);
        name.push(".tmp");
        Self(file.with_file_name(name))
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}

async fn restore(args: &Restore, format: Format) -> anyhow::Result<()> {
    let copy = longshore_migrate::snapshot_copy(&args.file)?;
    let (summary, founded) =
        saved_snapshot::restore(copy.as_ref().map_or(&args.file, |copy| copy.path()), &args.data).await?;
    let summary = Summary { size: fs::metadata(&args.file)?.len(), ..summary };
    if format == Format::Json {
        return output::json(&json!({"snapshot": describe(&summary), "node": founded.node, "data": args.data}));
    }
    print(&summary, &args.file, format, "restored")?;
    next_steps(&founded, &args.data, &summary.cluster)?;
    archives(&summary.archives)
}

/// What the operator must do after the cluster starts over.
pub(super) fn next_steps(founded: &Founded, data: &Path, cluster: &str) -> anyhow::Result<()> {
    let data = data.display();
    output::line("")?;
    output::line(&format!(
        "{data} now contains control node {}, the only member of cluster '{cluster}'.",
        founded.node
    ))?;
    if let Some(kept) = &founded.kept {
        output::line(&format!("The old data is in {}; delete it when everything works.", kept.display()))?;
    }
    output::line(
        "Next: 1. Make sure that no other control node of the old cluster runs, or ever starts with its old data folder.",
    )?;
    output::line("      2. Start this node with `longshore run -c FILE`, without --bootstrap.")?;
    output::line(
        "      3. Empty the data folders of the other control nodes, then start them: they join as new members.",
    )?;
    output::line("      Workers reconnect without any change.")
}

fn archives(archives: &[(longshore_wire::Digest, u64)]) -> anyhow::Result<()> {
    if archives.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::line(
        "A snapshot does not contain the archives of apps. Workers keep those that they have. For new workers, copy the files",
    )?;
    output::line("below to the subfolder `blobs` of the data folder, or deploy the apps again:")?;
    archives.iter().try_for_each(|(digest, bytes)| output::line(&format!("  {digest}  {}", size(*bytes))))
}

fn print(summary: &Summary, file: &Path, format: Format, what: &str) -> anyhow::Result<()> {
    if format == Format::Json {
        return output::json(&describe(summary));
    }
    output::line(&format!("{} {what}", file.display()))?;
    let taken = summary.taken_ms.map_or_else(
        || "unknown (this file is from a data folder)".to_owned(),
        |taken| format!("{}, {} ago", output::time(taken), output::age(taken)),
    );
    let rows = [
        ("cluster", format!("{} ({})", summary.cluster, summary.cluster_id)),
        ("state", format!("log index {}, term {}, KV revision {}", summary.index, summary.term, summary.kv_revision)),
        ("taken", taken),
        ("size", size(summary.size)),
        ("contains", counted(&summary.counts)),
    ];
    rows.iter().try_for_each(|(name, text)| output::line(&format!("{name:<9} {}", output::plain(text))))
}

pub(super) fn counted(counts: &Counts) -> String {
    let Counts { control_nodes, workers, credentials, apps, instances, tasks, keys } = counts;
    format!(
        "control nodes: {control_nodes}, workers: {workers}, credentials: {credentials}, apps: {apps}, flows: {instances}, tasks: {tasks}, keys: {keys}"
    )
}

fn describe(summary: &Summary) -> Value {
    let archives = summary.archives.iter().map(|(digest, size)| json!({"digest": digest, "size": size}));
    json!({
        "cluster": summary.cluster,
        "cluster_id": summary.cluster_id,
        "index": summary.index,
        "term": summary.term,
        "kv_revision": summary.kv_revision,
        "taken_ms": summary.taken_ms,
        "size": summary.size,
        "counts": counts(&summary.counts),
        "archives": archives.collect::<Vec<_>>(),
    })
}

pub(super) fn counts(counts: &Counts) -> Value {
    let Counts { control_nodes, workers, credentials, apps, instances, tasks, keys } = counts;
    json!({
        "control_nodes": control_nodes, "workers": workers, "credentials": credentials, "apps": apps,
        "instances": instances, "tasks": tasks, "keys": keys,
    })
}
