//! Tells one project from another whose directory has the same name. Both would be one app, with its secrets and keys.

use super::details_without_files;
use crate::common::source::git;
use crate::error::CliError;
use longshore_api::{Client, Code};
use longshore_archive::Hashing;
use longshore_wire::version::MAX_ORIGINS;
use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;

const DIRECTORY: &str = "dir-";
const REPOSITORY: &str = "git-";
const HASH_DIGITS: usize = 16;

/// Returns hashes of the places by which a directory is known: its path on this machine, and its path in its
/// repository. Any clone has either the repository's first commit or, if it is shallow, its address. Blocks.
pub(super) fn read(dir: &Path) -> BTreeSet<String> {
    let mut origins = vec![hash(DIRECTORY, &on_this_machine(dir))];
    if let Some(prefix) = git(dir, &["rev-parse", "--show-prefix"]) {
        let list = |args: &[&str]| git(dir, args).unwrap_or_default();
        let remotes = list(&["remote", "--verbose"]);
        let urls = remotes.lines().filter_map(|line| Some(line.split_once('\t')?.1.rsplit_once(" (")?.0));
        let mut names = Vec::from_iter(BTreeSet::from_iter(urls.map(normalize_url)));
        if names.is_empty() {
            names.push(on_this_machine(list(&["rev-parse", "--show-toplevel"]).as_ref()));
        }
        names.extend(list(&["rev-list", "--max-parents=0", "--first-parent", "HEAD"]).lines().map(str::to_owned));
        origins.extend(names.iter().rev().map(|name| hash(REPOSITORY, &format!("{name} {prefix}"))));
    }
    origins.into_iter().take(MAX_ORIGINS).collect()
}

/// Fails if the cluster has an app of this name that has come only from other projects.
pub(super) async fn check(client: &Client, app: &str, sha256: &str, origins: &BTreeSet<String>) -> anyhow::Result<()> {
    let versions = match details_without_files(client, app).await {
        Err(error) if error.code() == Code::NotFound => return Ok(()),
        details => details?.versions,
    };
    if versions.iter().all(|version| version.origins.is_empty())
        || versions.iter().any(|version| version.sha256 == sha256 || is_same_project(&version.origins, origins))
    {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "the app '{app}' was deployed from another repository or directory, and this one, which has that name only from \
         its directory, would get its secrets and keys. Give this app another `name` at the top of app.toml. If it is the \
         same app, write there: name = \"{app}\""
    ))
    .into())
}

/// Where both have a repository, the directory does not count: a CI runner checks out each project at the same path.
fn is_same_project(one: &[String], other: &BTreeSet<String>) -> bool {
    let is_repository = |origin: &String| origin.starts_with(REPOSITORY);
    let are_in_git = one.iter().any(is_repository) && other.iter().any(is_repository);
    one.iter().any(|origin| other.contains(origin) && (is_repository(origin) || !are_in_git))
}

/// Removes what differs between two addresses of one repository: the protocol, the login, the port and `.git`.
fn normalize_url(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/').trim_end_matches("/.git");
    if rest.starts_with('/') {
        return on_this_machine(rest.as_ref());
    }
    let (authority, path) = rest.split_once(if url.contains("://") { '/' } else { ':' }).unwrap_or((rest, ""));
    let host = authority.rsplit('@').next().and_then(|it| it.split(':').next()).unwrap_or_default();
    format!("{host}/{}", path.trim_start_matches('/').trim_end_matches(".git")).to_lowercase()
}

fn on_this_machine(path: &Path) -> String {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    format!("{} {}", rustix::system::uname().nodename().to_string_lossy(), path.display())
}

fn hash(kind: &str, text: &str) -> String {
    let mut hashing = Hashing::new(io::sink());
    hashing.write_all(text.as_bytes()).expect("a sink takes everything");
    format!("{kind}{:.HASH_DIGITS$}", hashing.finish().0.to_string())
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_addresses_of_a_repository_are_equal() {
        for url in [
            "git@example.com:Shop/web.git",
            "ssh://git@example.com:2222/shop/web.git",
            "https://ci:token@example.com/shop/web/",
        ] {
            assert_eq!(super::normalize_url(url), "example.com/shop/web", "{url}");
        }
    }
}
