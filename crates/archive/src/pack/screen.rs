//! Decides which files of an app's directory were meant to ship, and refuses to pack the others.

use super::collect::Selection;
use super::compose::Projects;
use super::ignored::Ignored;
use super::private::{Sample, is_build_output, is_dependency};
use super::refusal::{self, Doubt, Findings};
use crate::app_toml::AppToml;
use crate::{ArchiveError, credential};
use longshore_wire::site_dir::SiteDir;
use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Programs do not keep their data in such files.
const CODE_EXTENSIONS: [&str; 7] = ["css", "html", "jar", "js", "mjs", "so", "wasm"];

/// A packed secret that only its owner can read.
pub(super) struct PrivateFile {
    pub(super) path: PathBuf,
    /// Its path in the view of its site.
    pub(super) path_in_view: PathBuf,
    pub(super) mode: u32,
    pub(super) uid: u32,
}

/// Sees each entry of the app's directory while that is listed, and each file while it is hashed.
pub(super) struct Screen<'a> {
    selection: &'a Selection,
    app: &'a AppToml,
    projects: &'a Projects,
    sites: Vec<SiteDir>,
    /// The files that `app.toml` names.
    named: HashSet<&'a Path>,
    /// Under umask 077 every file is private, so the mode is no signal.
    is_mode_significant: bool,
    ignored: Ignored,
    findings: Findings,
}

impl<'a> Screen<'a> {
    pub(super) fn new(selection: &'a Selection, app: &'a AppToml, projects: &'a Projects) -> Self {
        let settings = || app.flows.values().map(|flow| &flow.settings);
        let of_flows = settings().flat_map(|it| {
            it.permissions.keys().chain(it.files.values()).chain(&it.compose).chain(&it.image).chain(&it.entry)
        });
        let named = of_flows.chain(&app.include).map(|path| path.trim_start_matches("./"));
        let named = named.filter(|path| !matches!(*path, "" | ".")).map(Path::new).collect();
        let definitions = [crate::app_toml::APP_TOML, crate::troy::MAIN_TROY].map(str::to_owned).into_iter();
        let mut definitions = definitions.chain(crate::compose::default_files());
        let definition = definitions.find_map(|name| selection.root.join(name).metadata().ok());
        Self {
            selection,
            app,
            projects,
            sites: settings().filter_map(|it| it.site_pattern()).collect(),
            named,
            is_mode_significant: definition.is_some_and(|file| file.mode() & 0o077 != 0),
            ignored: Ignored::new(&selection.root),
            findings: Findings::default(),
        }
    }

    /// Must precede the calls about the directory's entries.
    pub(super) fn enter(&mut self, dir: &str) -> Result<(), ArchiveError> {
        if is_dependency(dir.as_ref()) {
            return Ok(());
        }
        let failed = |source| ArchiveError::io(self.selection.root.join(dir).display(), source);
        self.ignored.enter(dir.as_ref()).map_err(failed)
    }

    /// Whether a project mounts exactly this path, and may write to it.
    pub(super) fn is_writable_mount(&self, path: &Path) -> bool {
        self.projects.binds().any(|bind| bind.is_writable && bind.path == path)
    }

    /// Whether an entry is packed. What git ignores below a writable mount is the data of a trial on this machine.
    pub(super) fn admits(&mut self, path: &Path, is_dir: bool) -> bool {
        let (is_of_site, in_view) = self.split_site(path);
        if !self.projects.binds().any(|bind| bind.is_writable && in_view.starts_with(&bind.path)) {
            return true;
        }
        // A repository that ignores the whole app says nothing about its data.
        let is_telling = |entry: &&Path| self.ignored.lacks_git || !entry.as_os_str().is_empty();
        let Some(entry) = self.ignored.entries_of(path).filter(is_telling).last() else { return true };
        let is_named = |named: &&Path| named.starts_with(entry) && (named.starts_with(path) || path.starts_with(named));
        if self.named.iter().any(is_named) {
            return true;
        }
        let is_data_dir = is_dir && self.is_writable_mount(in_view);
        let holds_sites = !is_of_site && self.sites.iter().any(|pattern| path.starts_with(pattern.parent()));
        let is_needed = holds_sites || (!is_data_dir && self.projects.paths.contains(in_view));
        let leads_to_needed = |needed: &PathBuf| {
            let is_data_dir = self.is_writable_mount(needed) && self.selection.root.join(needed).is_dir();
            needed.starts_with(in_view) && !is_data_dir
        };
        if is_dir && !is_needed && self.projects.paths.iter().any(leads_to_needed) {
            return true;
        }
        let is_output =
            (is_dir && (is_dependency(path) || is_build_output(path))) || has_code(&self.selection.root.join(path));
        if is_needed || is_output || self.ignored.lacks_git {
            if is_blank(&self.selection.root.join(path)) {
                return true;
            }
            self.findings.doubts.insert(path.to_owned(), Doubt::Mounted);
        } else {
            self.findings.left_out.insert(path.to_owned());
        }
        false
    }

    pub(super) fn check(&mut self, file: &Sample<'_>) {
        let path = file.path;
        if let Some(kind) = file.own_credential() {
            self.findings.own_credentials.insert(path.to_owned(), kind);
        }
        if file.head.is_empty() || is_dependency(path) {
            return;
        }
        let (is_of_site, in_view) = self.split_site(path);
        if is_of_site {
            self.check_passwords(file, in_view);
        }
        let is_hidden = file.is_owner_only() && self.is_mode_significant;
        if (is_hidden && (file.is_secret() || credential::contains_credential(&file.text)))
            || (file.is_owner_only() && file.is_private_key())
        {
            let (mode, uid) = (file.metadata.mode() & 0o777, file.metadata.uid());
            let private = PrivateFile { path: path.to_owned(), path_in_view: in_view.to_owned(), mode, uid };
            self.findings.private_files.push(private);
        }
        if self.named.contains(path) {
            return;
        }
        if self.is_ignored_and_private(file, &self.ignored) {
            self.findings.doubts.insert(path.to_owned(), Doubt::Private);
        } else if file.may_be_node_secret() {
            self.findings.doubts.insert(path.to_owned(), Doubt::NodeSecret);
        } else if (credential::is_credential_file(path) || (is_hidden && file.is_secret()))
            && !is_of_site
            && !self.projects.paths.iter().any(|used| path.starts_with(used))
            && !self.ignored.is_tracked(path)
        {
            self.findings.doubts.insert(path.to_owned(), Doubt::Untracked);
        }
    }

    /// A build's output is not judged by its settings, because it has hashes and texts for forms.
    pub(super) fn is_ignored_and_private(&self, file: &Sample<'_>, ignored: &Ignored) -> bool {
        ignored.entries_of(file.path).next().is_some_and(|entry| {
            let is_hidden = file.is_owner_only() && self.is_mode_significant;
            let is_itself = entry == file.path;
            let has_password = (is_itself || !file.is_in_build_output()) && file.has_password();
            is_hidden || file.is_secret() || has_password || (is_itself && file.is_local())
        })
    }

    /// Every worker downloads the directories of all sites.
    fn check_passwords(&mut self, file: &Sample<'_>, in_view: &Path) {
        let is_plain = |name: &str| self.app.plain.iter().any(|it| it.trim_start_matches("./") == name);
        let path = file.path.to_string_lossy();
        let mut found = credential::find_in_site_file(&path, &file.text);
        found.retain(|it| !is_plain(&it.name) && !is_plain(&path) && !is_plain(&in_view.to_string_lossy()));
        if found.is_empty() {
            return;
        }
        // All sites have the lines of the app's own file anyway.
        let shared = fs::read(self.selection.root.join(in_view)).ok().filter(|_| self.selection.includes(in_view));
        let shared = credential::readable_text(&shared.unwrap_or_default());
        let shared: HashSet<&str> = shared.lines().map(str::trim).collect();
        found.retain(|it| it.line.is_empty() || !shared.contains(it.line.trim()));
        let places = found.into_iter().map(|it| ((file.path.to_owned(), it.number), it.name));
        self.findings.passwords.extend(places);
    }

    /// Returns whether a path is in a site's directory, and its path in that site's view.
    fn split_site<'p>(&self, path: &'p Path) -> (bool, &'p Path) {
        let inside = |text: &'p str| self.sites.iter().find_map(|it| text.get(it.dir_of(text)?.len() + 1..));
        path.to_str().and_then(inside).map_or((false, path), |rest| (true, Path::new(rest)))
    }

    pub(super) fn is_named(&self, path: &Path) -> bool {
        path.strip_prefix(&self.selection.root).is_ok_and(|path| self.named.contains(path))
    }

    /// Fails if a file must not be packed as the app is.
    pub(super) fn verdict(&self) -> Result<(), ArchiveError> {
        refusal::check(&self.findings, self.app, &self.ignored)
    }

    pub(super) fn into_findings(self) -> Findings {
        self.findings
    }
}

/// Whether a path is a file of code, or a directory with one at its top.
fn has_code(path: &Path) -> bool {
    let is_code = |file: &Path| CODE_EXTENSIONS.iter().any(|it| file.extension().is_some_and(|own| own == *it));
    is_code(path) || fs::read_dir(path).is_ok_and(|entries| entries.flatten().any(|entry| is_code(&entry.path())))
}

/// Whether a path is an empty file or directory.
fn is_blank(path: &Path) -> bool {
    fs::read_dir(path).map_or_else(|_| path.metadata().is_ok_and(|it| it.len() == 0), |mut it| it.next().is_none())
}
