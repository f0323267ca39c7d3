//! Finds out where a version comes from, and sends that with its archive.

use crate::output::warn;
use longshore_api::apps::{DeployQuery, VersionSource};
use longshore_api::{Client, cluster};
use longshore_wire::level::ADOPTION;
use longshore_wire::version::{MAX_MOUNTS_BYTES, VersionDetails, describe_source};
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns the commit of an app's directory, if git tracks that. Call this before the build changes it. Blocks.
pub(crate) fn read_commit(dir: &Path) -> VersionDetails {
    let git = |args: &[&str]| {
        let output =
            Command::new("git").arg("--no-optional-locks").args(args).current_dir(dir).stdin(Stdio::null()).output();
        output
            .ok()
            .filter(|output| output.status.success())
            .map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["ls-files", "--error-unmatch", "."]).and_then(|_| git(&["rev-parse", "--verify", "HEAD"]));
    let status = || git(&["status", "--porcelain", "--untracked-files=normal", "."]);
    let dirty = commit.is_some() && status().is_none_or(|changes| !changes.is_empty());
    VersionDetails { commit, dirty, ..VersionDetails::default() }
}

/// Builds the query of a deployment. It is empty for a cluster that cannot store the details.
pub(crate) async fn to_query(client: &Client, details: VersionDetails) -> anyhow::Result<DeployQuery> {
    if details == VersionDetails::default() {
        return Ok(DeployQuery::default());
    }
    let VersionDetails { commit, dirty, note, mounts, images: _, sites: _, file_labels: _, pins: _ } = details;
    if client.call(cluster::STATUS, []).await?.feature_level < ADOPTION {
        warn(note.map(|_| format!("the note is not stored, because that needs feature level {ADOPTION}")).as_deref());
        return Ok(DeployQuery::default());
    }
    let mounts = Some(serde_json::to_string(&mounts)?).filter(|json| json.len() <= MAX_MOUNTS_BYTES);
    Ok(DeployQuery { commit, dirty, note, mounts })
}

pub(crate) fn warn_of_unstored_note(app: &str) {
    warn(Some(&format!("the note is not stored, because {app} is unchanged, and gets no new version")));
}

/// Formats a version's commit and note.
pub(crate) fn format_source(source: Option<&VersionSource>) -> Option<String> {
    let VersionSource { commit, dirty, note } = source?;
    describe_source(commit.as_deref(), *dirty, note.as_deref())
}
