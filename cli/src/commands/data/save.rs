//! `longshore data save`: has a worker pack a data directory, downloads the export, and writes it as a plain tar.

use super::job::follow;
use super::job::require_success;
use super::job::until_interrupted;
use super::partial::PartialExport;
use crate::args::data::SaveData;
use crate::common::Remote;
use crate::common::fleet::ResponseStream;
use crate::common::fleet::node_label;
use crate::common::reconnect::Reconnect;
use crate::error::{CliError, Exit};
use crate::output::warn;
use crate::output::{self, OutputFile, Progress, format_size};
use anyhow::Context as _;
use longshore_api::data_transfer::{self, DataExport, ExportQuery, TransferLine};
use longshore_api::requests::NodeResult;
use longshore_archive::{Hashing, data_tar};
use longshore_wire::Digest;
use serde::Serialize;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to try to delete the export. The worker eventually deletes it by itself.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The JSON output of `longshore data save`.
#[derive(Serialize)]
pub(super) struct Saved {
    #[serde(flatten)]
    node: NodeResult,
    instance: String,
    app: String,
    path: PathBuf,
    size: u64,
    sha256: Digest,
    in_use: bool,
    warnings: Vec<String>,
}

impl Saved {
    pub(super) fn print_line(&self) -> anyhow::Result<()> {
        let Self { node, instance, path, size, .. } = self;
        output::line(&format!("{}: saved {instance} to {} ({})", node_label(node), path.display(), format_size(*size)))
    }
}

/// Saves the data of one worker.
pub(super) async fn save(remote: &Remote, args: &SaveData) -> anyhow::Result<()> {
    let (node, file) = args.node.as_ref().zip(args.file.as_ref()).context("expected a worker and a file")?;
    let out = OutputFile::create(if file == Path::new("-") { Path::new("/dev/stdout") } else { file })?;
    let is_stdout = out.is_stdout();
    if is_stdout && io::stdout().is_terminal() {
        return Err(CliError::usage("a tar cannot be written to a terminal; redirect it, or name a file").into());
    }
    let saved = save_to(remote, args, node, (out, file)).await?;
    if is_stdout { Ok(()) } else { remote.print(&saved, Saved::print_line) }
}

/// Writes a worker's data to the output that was opened for `path`.
pub(super) async fn save_to(
    remote: &Remote,
    args: &SaveData,
    worker: &str,
    (out, path): (OutputFile, &Path),
) -> anyhow::Result<Saved> {
    let TransferLine { result: node, export, .. } = until_interrupted(pack(remote, args, worker)).await?;
    let export = export.context("the worker did not report an export")?;
    let warnings = Vec::from_iter(omission_warning(&export).into_iter().chain(extension_warning(path)));
    for warning in &warnings {
        warn(Some(warning));
    }
    let download = Download { remote, node: &node.node, export: &export, rate: args.options.limit_rate };
    let written = until_interrupted(async {
        check_consistency(&export, args, &node_label(&node))?;
        download.write_to(out).await
    });
    let written = written.await;
    let _ = remote.api.call(data_transfer::DELETE_EXPORT, [&node.node, &export.id]).timeout(CLEANUP_TIMEOUT).await;
    let (sha256, size) = written?;
    let (instance, path) = (args.instance.clone(), path.to_owned());
    Ok(Saved { node, instance, app: export.app, path, size, sha256, in_use: export.in_use, warnings })
}

/// Warns of a name that promises compression, which other tools would fail to undo when the backup is needed.
fn extension_warning(file: &Path) -> Option<String> {
    let compressor = match file.extension()?.to_str()? {
        "gz" | "tgz" => "gzip",
        "xz" | "txz" => "xz",
        "zst" | "tzst" => "zstd",
        _ => return None,
    };
    Some(format!(
        "{} will be a plain tar despite its name; to compress it, save to - and pipe it into {compressor}",
        file.display()
    ))
}

/// Has the worker create an export. Starts again if the job is lost.
async fn pack(remote: &Remote, args: &SaveData, worker: &str) -> anyhow::Result<TransferLine> {
    let request = data_transfer::SaveData {
        instance: args.instance.clone(),
        node: worker.to_owned(),
        app: args.options.app.clone(),
        copy: args.copy,
        pause: args.pause,
        live: args.live,
        timeout: Some(remote.api.timeout().into()),
    };
    let mut progress = Progress::new(format!("packing {}", request.instance), 0);
    let mut reconnect = Reconnect::default();
    let mut max_bytes = None;
    loop {
        let on_progress = |bytes| {
            progress.show(|| format_size(bytes));
            if Some(bytes) > max_bytes {
                max_bytes = Some(bytes);
                reconnect = Reconnect::Connected;
            }
        };
        let attempt = async {
            let responses =
                ResponseStream::open(remote, remote.api.call(data_transfer::SAVE, []).body(&request)).await?;
            Ok(require_success(follow(responses, on_progress).await?)?)
        };
        match attempt.await {
            Ok(line) => return Ok(line),
            Err(error) => reconnect.wait_or_fail(remote, error).await?,
        }
    }
}

/// Refuses a copy of changing data from a worker or a cluster of 0.9.0, which does not verify it.
fn check_consistency(export: &DataExport, args: &SaveData, node: &str) -> Result<(), CliError> {
    if args.live || export.verified || (!export.in_use && export.changed_files == 0) {
        return Ok(());
    }
    let message = format!(
        "{node}: '{}' is running, and only release 0.10.0 can verify its copy; upgrade the cluster and the worker, stop the instance, or pass --live",
        args.instance
    );
    Err(CliError::new(Exit::Conflict, message))
}

fn omission_warning(export: &DataExport) -> Option<String> {
    let omitted = export.omitted.join(", ");
    (!omitted.is_empty()).then(|| format!("the copy omits what the task writes elsewhere: {omitted}"))
}

/// A resumable download of an export.
struct Download<'a> {
    remote: &'a Remote,
    /// The worker's id.
    node: &'a str,
    export: &'a DataExport,
    /// The bandwidth limit in bytes per second.
    rate: Option<u64>,
}

impl Download<'_> {
    /// Writes the tar once the export is complete and verified. Returns the tar's digest and size.
    async fn write_to(&self, mut out: OutputFile) -> anyhow::Result<(Digest, u64)> {
        let digest = self.export.sha256.parse().map_err(anyhow::Error::msg)?;
        let mut partial = PartialExport::open(out.regular_path(), digest).context("cannot store the download")?;
        if partial.received > 0 {
            output::message(&format!("resuming after {}", format_size(partial.received)));
        }
        let mut progress = Progress::new("downloading", self.export.size);
        let mut reconnect = Reconnect::Connected;
        while partial.received < self.export.size {
            let offset = partial.received;
            let Err(error) = self.attempt(&mut partial, &mut progress).await else { break };
            if partial.received > offset {
                reconnect = Reconnect::Connected;
            }
            let waited = reconnect.wait_or_fail(self.remote, error).await;
            waited.context("the download is incomplete (repeat the command; --timeout waits longer for the worker)")?;
        }
        drop(progress);
        let finish = move || {
            let mut tar = Hashing::new(data_tar::decompress(partial.verify()?)?);
            io::copy(&mut tar, out.file()).context("cannot write the tar")?;
            let mode = out.existing_mode().unwrap_or(0o600);
            out.commit(mode)?;
            partial.remove()?;
            Ok(tar.finish())
        };
        longshore_spawn::spawn_blocking(finish).await?
    }

    /// Downloads the rest over one connection.
    async fn attempt(&self, partial: &mut PartialExport, progress: &mut Progress) -> anyhow::Result<()> {
        let api = &self.remote.api;
        let query = ExportQuery { offset: Some(partial.received), rate: self.rate };
        let call = api.call(data_transfer::READ_EXPORT, [self.node, &self.export.id]);
        let mut response = call.query(&query).send().await?.idle_timeout(api.timeout());
        while partial.received < self.export.size {
            let ended_early = || CliError::new(Exit::Unreachable, "the response ended early");
            let chunk = response.chunk().await?.ok_or_else(ended_early)?;
            partial.append(&chunk).context("cannot store the download")?;
            progress.set(partial.received);
        }
        Ok(())
    }
}
