//! Finds out where a version comes from, and sends that with its archive.

use crate::common::floor;
use crate::output::warn;
use longshore_api::Client;
use longshore_api::apps::{DeployQuery, VersionSource};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::version::{MAX_MOUNTS_BYTES, VersionDetails, describe_source};
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns the commit of an app's directory, if git tracks that. Call this before the build changes it. Blocks.
pub(crate) fn read_commit(dir: &Path) -> VersionDetails {
    let git = |args: &[&str]| git(dir, args);
    let commit = git(&["ls-files", "--error-unmatch", "."]).and_then(|_| git(&["rev-parse", "--verify", "HEAD"]));
    let status = || git(&["status", "--porcelain", "--untracked-files=normal", "."]);
    let dirty = commit.is_some() && status().is_none_or(|changes| !changes.is_empty());
    VersionDetails { commit, dirty, ..VersionDetails::default() }
}

/// Returns git's trimmed output, or `None` if it fails or is not installed. Blocks.
pub(crate) fn git(dir: &Path, args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.arg("--no-optional-locks").args(args).current_dir(dir).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Builds the query of a deployment.
pub(crate) async fn to_query(client: &Client, details: VersionDetails) -> anyhow::Result<DeployQuery> {
    if details == VersionDetails::default() {
        return Ok(DeployQuery::default());
    }
    let VersionDetails { commit, dirty, note, mounts, origins, images: _, sites: _, file_labels: _, pins: _ } = details;
    let level = floor::checked_level(client).await?;
    let mounts = Some(serde_json::to_string(&mounts)?).filter(|json| json.len() <= MAX_MOUNTS_BYTES);
    let origins = (level >= SAFE_DEFAULTS && !origins.is_empty()).then(|| Vec::from_iter(origins).join(","));
    Ok(DeployQuery { commit, dirty, note, mounts, origins })
}

pub(crate) fn warn_of_unstored_note(app: &str) {
    warn(Some(&format!("the note is not stored, because {app} is unchanged, and gets no new version")));
}

/// Formats a version's commit and note.
pub(crate) fn format_source(source: Option<&VersionSource>) -> Option<String> {
    let VersionSource { commit, dirty, note } = source?;
    describe_source(commit.as_deref(), *dirty, note.as_deref())
}
