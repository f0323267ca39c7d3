//! Packs, uploads and fetches apps.

mod archive;
mod difference;
mod origin;

pub(crate) use archive::AppArchive;

use crate::error::CliError;
use crate::output::warn;
use crate::output::{self, Progress, format_size};
use anyhow::Context as _;
use longshore_api::apps::{self, AppDetails, PlannedArchive};
use longshore_api::{Client, Code, Error, ErrorKind, nodes, uploads};
use longshore_archive::image::architecture_of;
use longshore_archive::parts::StoredImage;
use longshore_archive::template::outdated_archive_warnings;
use longshore_archive::{
    ArchiveError, BaseImages, Cluster, Destination, Limits, PackOptions, PackPhase, PackProgress, PackReport,
};
use longshore_wire::Runtime;
use longshore_wire::app::Manifest;
use longshore_wire::version::VersionDetails;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

const WRITE_BUFFER_BYTES: usize = 256 * 1024;

/// Packs an app directory into `out`, and prints any warnings. With
/// the `client` of the cluster that will get the archive, this must run on a blocking thread. The archive has holes in
/// place of the `stored_images`.
pub(crate) fn pack_into(
    dir: &Path,
    options: &PackOptions,
    client: Option<&Client>,
    out: &mut File,
    stored_images: &dyn Fn(&str) -> Vec<StoredImage>,
) -> anyhow::Result<PackReport> {
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, out);
    let destination = || {
        let Some(client) = client else { return Ok(Destination::default()) };
        let found = tokio::runtime::Handle::current().block_on(find_destination(client));
        found.map_err(|error| format!("cannot ask the cluster for the platform of its workers: {error}"))
    };
    let base_images = |app: &str| {
        let Some(client) = client else { return Ok(BaseImages::default()) };
        let found = tokio::runtime::Handle::current().block_on(find_base_images(client, app));
        found.map_err(|error| format!("cannot ask the cluster which images the app runs: {error}"))
    };
    let mut progress = Progress::new(format!("packing {}", dir.display()), 0);
    let mut on_progress = |step| progress.show(|| describe_packing(step));
    let cluster = Cluster { destination: &destination, images: stored_images, base_images: &base_images };
    let packed = longshore_archive::pack_with_progress(dir, options, &mut out, &cluster, &mut on_progress);
    let report = match packed {
        Err(ArchiveError::Refused(reason)) => return Err(CliError::usage(output::sanitize(&reason)).into()),
        packed => packed?,
    };
    drop(progress);
    out.flush().context("cannot write the app archive")?;
    for note in &report.notes {
        output::message(&output::sanitize(note));
    }
    for warning in &report.warnings {
        output::message(&format!("warning: {}", output::sanitize(warning)));
    }
    Ok(report)
}

/// Returns a worker's CPU as it has reported it, such as `x86_64`.
pub(crate) fn reported_arch(node: &nodes::Node) -> Option<&str> {
    node.platform.split(',').find_map(|label| label.trim().strip_prefix("arch="))
}

async fn find_destination(client: &Client) -> Result<Destination, Error> {
    let nodes = client.call(nodes::LIST, []).await?;
    let workers = || {
        nodes
            .iter()
            .filter(|node| node.runtimes.iter().any(|runtime| Runtime::from(runtime.as_str()) == Runtime::Compose))
    };
    Ok(Destination {
        architectures: workers().filter_map(|node| architecture_of(reported_arch(node)?)).map(str::to_owned).collect(),
    })
}

async fn find_base_images(client: &Client, app: &str) -> Result<BaseImages, Error> {
    match client.call(uploads::BASE_IMAGES, [app]).await {
        Ok(base) => Ok(BaseImages { references: base.references, pulls: base.pulls, next_pull: base.next_pull }),
        // An earlier release lacks the route, and a proxy may forbid routes that it does not know.
        Err(error)
            if matches!((error.status(), error.kind()), (Some(404 | 405), _) | (Some(403), ErrorKind::Protocol)) =>
        {
            Ok(BaseImages::default())
        }
        Err(error) => Err(error),
    }
}

/// Describes the progress of packing, for a terminal.
fn describe_packing(PackProgress { phase, done, total }: PackProgress) -> String {
    let verb = match phase {
        PackPhase::Listing => return format!("({done} files found)"),
        PackPhase::Saving => return format!("(saving an image: {})", format_size(done)),
        PackPhase::Checking => "checking an image:",
        PackPhase::Hashing => "reading",
        PackPhase::Writing => "writing",
    };
    format!("{} {verb} {} of {}", output::progress_bar(done, total), format_size(done), format_size(total))
}

/// Describes an archive for a dry run, as the cluster would record it.
pub(crate) fn describe_archive(
    manifest: &Manifest,
    sha256: String,
    details: &VersionDetails,
) -> anyhow::Result<PlannedArchive> {
    let mut short = manifest.clone();
    short.omit_files();
    Ok(PlannedArchive {
        manifest: serde_json::to_value(short)?,
        sha256,
        images: longshore_archive::compose::image_digests(&manifest.files),
        sites: longshore_archive::site::digests(manifest),
        mounts: details.mounts.clone(),
    })
}

/// Says why the cluster has not checked a change, if the error of its dry run is no verdict on that change.
pub(crate) fn describe_unchecked(instance: &str, error: &Error) -> Option<String> {
    let text =
        "its restarts, placement, canary and reservation are not checked, because this token may not plan a change";
    (error.code() == Code::Forbidden).then(|| format!("{instance}: {text}"))
}

/// Fails for an archive that the cluster would refuse only after most of its upload.
fn check_size(bytes: u64) -> anyhow::Result<()> {
    let (size, limit) = (format_size(bytes), Limits::default().max_bytes);
    anyhow::ensure!(bytes <= limit, "its archive has {size}, but the limit is {}", format_size(limit));
    Ok(())
}

/// Fetches the details of an app without the list of its files, which may be long.
pub(crate) async fn details_without_files(client: &Client, app: &str) -> Result<AppDetails, Error> {
    client.call(apps::SHOW, [app]).header("prefer", "return=minimal").await
}

/// Warns about each template that may give a wrong result because an older release packed the archive.
fn warn_of_outdated_templates(archive: &File) {
    // The check must not prevent a deployment. The control node rejects an invalid archive.
    let Ok(dir) = tempfile::tempdir() else { return };
    for warning in outdated_archive_warnings(std::io::BufReader::new(archive), dir.path()).unwrap_or_default() {
        warn(Some(&warning));
    }
}
