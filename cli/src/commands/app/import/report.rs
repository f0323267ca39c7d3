//! What an import has done, in the form in which it is printed. It has names, and no values.

use super::collect::Site;
use super::site::SiteFiles;
use super::store::Writes;
use crate::output::{self, format_names, sanitize, warn};
use longshore_archive::site::{SITE_ENV, SITE_FILE};
use serde::Serialize;
use std::collections::BTreeSet;

#[derive(Serialize)]
pub(super) struct Report {
    app: String,
    dry_run: bool,
    pub(super) sites: Vec<SiteReport>,
    /// What was added to `app.toml`.
    pub(super) app_toml: Vec<String>,
    /// The workers that could not be asked.
    offline: BTreeSet<String>,
}

#[derive(Default, Serialize)]
pub(super) struct SiteReport {
    dir: String,
    workers: Vec<String>,
    /// The files that were written.
    files: Vec<String>,
    /// What its `site.env` sets.
    variables: Vec<String>,
    /// What its Compose file changes.
    settings: Vec<String>,
    /// The secrets that were stored, and their selector.
    secrets: Vec<String>,
    #[serde(rename = "where")]
    selector: Option<String>,
    /// The files and secrets that differ from the machine's, and were not overwritten.
    kept: Vec<String>,
    /// The variables that now come from a secret, which has no value for this site.
    lacking: Vec<String>,
    /// The differences that only `adopt_accept` can settle.
    left: Vec<String>,
    pub(super) error: Option<String>,
}

impl SiteReport {
    pub(super) fn imported(site: &Site, wanted: &SiteFiles, writes: &Writes) -> Self {
        Self {
            dir: site.dir.clone(),
            workers: site.workers(),
            files: writes.files.iter().map(|(path, _)| path.clone()).collect(),
            variables: wanted.variables.clone(),
            lacking: wanted.lacking.clone(),
            settings: wanted.settings.iter().cloned().collect(),
            secrets: writes.secrets.iter().map(|(name, _)| name.clone()).collect(),
            selector: writes.selector.clone(),
            kept: writes.kept.clone(),
            left: wanted.left.clone(),
            error: None,
        }
    }

    /// Reports a site that runs already, and has got an empty directory.
    pub(super) fn running(dir: &str, workers: &[String], writes: &Writes) -> Self {
        let files = writes.files.iter().map(|(path, _)| path.clone()).collect();
        Self { dir: dir.to_owned(), workers: workers.to_vec(), files, ..Self::default() }
    }

    pub(super) fn failed(site: &Site, error: &anyhow::Error) -> Self {
        Self { dir: site.dir.clone(), workers: site.workers(), error: Some(format!("{error:#}")), ..Self::default() }
    }

    /// Reports a worker that has no site directory.
    pub(super) fn unresolved(worker: String, error: String) -> Self {
        Self { workers: vec![worker], error: Some(error), ..Self::default() }
    }

    fn describe(&self, app: &str, dry_run: bool) -> Vec<String> {
        let (wrote, stored) = if dry_run { ("would write", "would store") } else { ("wrote", "stored") };
        let content = |path: &str| {
            let names = [(SITE_FILE, &self.settings), (SITE_ENV, &self.variables)];
            let names = names.iter().find(|(file, names)| path.ends_with(file) && !names.is_empty());
            names.map(|(_, names)| format!(", for {}", names.join(", "))).unwrap_or_default()
        };
        let selector = self.selector.as_deref().unwrap_or_default();
        let mut lines = Vec::from_iter(self.files.iter().map(|path| format!("{wrote} {path}{}", content(path))));
        lines.extend(self.secrets.iter().map(|name| format!("{stored} the secret {app}/{name} for {selector}")));
        lines.extend(
            self.kept.iter().map(|it| format!("kept {it}, which differs from what the machine needs{}", content(it))),
        );
        lines.extend(self.lacking.iter().map(|name| format!("found no value of {name}; put its secret for this site")));
        lines.extend((!self.left.is_empty()).then(|| format!("left for adopt_accept: {}", self.left.join(", "))));
        lines.extend(self.error.iter().map(|error| format!("not imported: {error}")));
        if lines.is_empty() { vec!["nothing to add".to_owned()] } else { lines }
    }
}

impl Report {
    pub(super) fn new(app: &str, dry_run: bool, offline: BTreeSet<String>) -> Self {
        Self { app: app.to_owned(), dry_run, sites: Vec::new(), app_toml: Vec::new(), offline }
    }

    pub(super) fn print(&self) -> anyhow::Result<()> {
        for site in &self.sites {
            let dir = if site.dir.is_empty() { "no directory" } else { &site.dir };
            output::line(&sanitize(&format!("{dir} ({})", format_names(&site.workers))))?;
            site.describe(&self.app, self.dry_run)
                .iter()
                .try_for_each(|it| output::line(&format!("    {}", sanitize(it))))?;
        }
        if !self.app_toml.is_empty() {
            let added = if self.dry_run { "would add" } else { "added" };
            output::line("app.toml")?;
            output::line(&format!("    {added} {}", sanitize(&self.app_toml.join(", "))))?;
        }
        if self.sites.is_empty() {
            output::line("no connected worker has a project to adopt")?;
        }
        Ok(())
    }

    /// Says what remains to be done.
    pub(super) fn advise(&self) {
        if !self.offline.is_empty() {
            let workers = format_names(&Vec::from_iter(self.offline.iter().cloned()));
            warn(Some(&format!("not connected: {workers}; repeat this command when they are back")));
        }
        if self.sites.iter().any(|site| !site.kept.is_empty()) {
            warn(Some("nothing is overwritten; to import a file or a secret again, remove it first"));
        }
        let left = Vec::from_iter(BTreeSet::from_iter(self.sites.iter().flat_map(|site| &site.left)));
        if !left.is_empty() {
            warn(Some(&format!(
                "some differences cannot be imported; change the app to match, or accept them with `adopt_accept = {left:?}` in app.toml"
            )));
        }
        if self.dry_run {
            output::message("dry run: nothing was changed");
        } else if !self.app_toml.is_empty() || self.sites.iter().any(|site| !site.files.is_empty()) {
            output::message("read the new files, commit them, and apply again");
        }
    }
}
