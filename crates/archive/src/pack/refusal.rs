//! Words what the screening of an app's files has found, with the line of `app.toml` that settles it.

use super::ignored::Ignored;
use super::screen::PrivateFile;
use crate::ArchiveError;
use crate::app_toml::AppToml;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

/// A sentence names at most this many paths. A line for `app.toml` has all of them.
const MAX_NAMED_PATHS: usize = 5;

/// Why a file ships only if `app.toml` names it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubt {
    Private,
    /// It is below a writable mount, but the project may not work without it.
    Mounted,
    NodeSecret,
    /// It is named like a credential, and neither git nor the project knows it.
    Untracked,
}

#[derive(Default)]
pub(super) struct Findings {
    pub(super) own_credentials: BTreeMap<PathBuf, &'static str>,
    pub(super) doubts: BTreeMap<PathBuf, Doubt>,
    /// The entry for `plain`, by a site's file and line.
    pub(super) passwords: BTreeMap<(PathBuf, usize), String>,
    pub(super) left_out: BTreeSet<PathBuf>,
    pub(super) private_files: Vec<PrivateFile>,
}

impl Findings {
    pub(super) fn describe_left_out(&self) -> Option<String> {
        let paths = join(self.left_out.iter().map(|path| path.display()))?;
        Some(format!("left out {paths}, which git ignores below a writable mount; to ship one, name it in `include`"))
    }
}

pub(super) fn check(findings: &Findings, app: &AppToml, ignored: &Ignored) -> Result<(), ArchiveError> {
    let own = findings.own_credentials.iter().map(|(path, kind)| format!("'{}' holds {kind}", path.display()));
    if let Some(own) = join(own) {
        return Err(ArchiveError::Refused(format!(
            "{own}, which every worker would get; move such files out of the app's directory, or list them in `exclude` \
             in app.toml. Give a task its credential with `longshore secret put`"
        )));
    }
    let places = findings.passwords.keys().map(|(path, line)| format!("{}:{line}", path.display()));
    if let Some(places) = join(places) {
        let line = list_line("plain", &app.plain, findings.passwords.values().cloned());
        return Err(ArchiveError::Refused(format!(
            "{places} seems to hold a password or a key, and every site downloads the directories of all sites; store \
             it with `longshore secret put APP/NAME --where site=SITE`. If all sites may know it, write at the top of \
             app.toml: {line}"
        )));
    }
    if findings.doubts.is_empty() {
        return Ok(());
    }
    let ignores = if ignored.lacks_git { "git is not installed to say whether it ignores" } else { "git ignores" };
    let reasons = [
        (Doubt::Private, ignores, "which looks private"),
        (Doubt::Mounted, ignores, "which is part of a writable mount, but may not be data"),
        (Doubt::NodeSecret, "the app has", "which may be a node's secret"),
        (Doubt::Untracked, "the app has", "which looks private"),
    ];
    let reasons = reasons.into_iter().filter_map(|(doubt, verb, reason)| {
        let paths = findings.doubts.iter().filter(|(_, it)| **it == doubt);
        Some(format!("{verb} {}, {reason}", join(paths.map(|(path, _)| format!("'{}'", path.display())))?))
    });
    let everything = [".".to_owned()];
    let listed = if app.include.is_empty() { &everything } else { &app.include[..] };
    Err(ArchiveError::Refused(format!(
        "{}. To keep a path from the workers, list it in `exclude`. To send it to every worker, write at the top of \
         app.toml: {}",
        Vec::from_iter(reasons).join("; "),
        list_line("include", listed, findings.doubts.keys().map(|path| path.display().to_string()))
    )))
}

/// Formats a key of `app.toml` whose list has its present items, and more.
fn list_line(key: &str, present: &[String], added: impl Iterator<Item = String>) -> String {
    let items = present.iter().cloned().chain(BTreeSet::from_iter(added));
    format!("{key} = {}", toml::Value::from(Vec::from_iter(items)))
}

/// Returns `None` if there are no items.
fn join(items: impl Iterator<Item = impl Display>) -> Option<String> {
    let mut items = Vec::from_iter(items.map(|item| item.to_string()));
    let more = items.drain(items.len().min(MAX_NAMED_PATHS)..).count();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!items.is_empty()).then(|| items.join(", ") + &more)
}
