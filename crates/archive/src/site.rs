//! Site directories: the files with which one site replaces the app's own.
//!
//! A site's *view* is the app as that site sees it. It has the site's files in place of the app's, and lacks the other
//! sites' directories and the images. Its `.env` includes the site's `site.env`. All functions that access the disk block.

use crate::compose::IMAGES_DIR;
use crate::dotenv::DOTENV_FILE;
use crate::manifest::{entry, index_digest, is_empty_marker};
use crate::{ArchiveError, Dotenv, link, path};
use longshore_util::atomic_file;
use longshore_wire::app::{FileEntry, MANIFEST_NAME, Manifest};
use longshore_wire::settings::TaskSettings;
use longshore_wire::site_dir::{SiteDigests, SiteDir};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

/// The Compose file of a site directory. It is merged after the app's.
pub const SITE_FILE: &str = "compose.site.yaml";
/// The variables of a site directory. They are read after the app's `.env`.
pub const SITE_ENV: &str = "site.env";
/// Every version stores the hash of each site, so it is short.
const DIGEST_DIGITS: usize = 16;

/// The part of `app.json` that a view has too.
#[derive(Serialize, Deserialize)]
struct FileList {
    files: Vec<FileEntry>,
}

/// The files of an archive, with the pattern of one flow's site directories.
pub(crate) struct Sites<'a> {
    pattern: &'a SiteDir,
    sorted: BTreeMap<&'a str, &'a FileEntry>,
    by_path: HashMap<&'a str, &'a FileEntry>,
}

impl<'a> Sites<'a> {
    pub(crate) fn new(pattern: &'a SiteDir, files: &'a [FileEntry]) -> Self {
        let entries = || files.iter().map(|file| (file.path.as_str(), file));
        Self { pattern, sorted: entries().collect(), by_path: entries().collect() }
    }

    /// Returns the site directory to which an archive path belongs, as a file, an image or a link to the directory.
    pub(crate) fn dir_of(&self, path: &'a str) -> Option<&'a str> {
        let path = path.strip_prefix(IMAGES_DIR).and_then(|rest| Some(rest.split_once('/')?.1)).unwrap_or(path);
        self.pattern.dir_of(path).filter(|dir| *dir != path || self.files_in(dir).next().is_some())
    }

    /// Iterates over the entries below a directory, by their relative path. A link is replaced by the file that it leads
    /// to, because it would lead elsewhere from the file's place in a view.
    fn files_in(&self, dir: &str) -> impl Iterator<Item = (&'a str, &'a FileEntry)> + use<'a> {
        let prefix = format!("{}/", link::resolve(&self.by_path, dir).unwrap_or_else(|| dir.to_owned()));
        let target = |file: &FileEntry| self.by_path.get(link::resolve(&self.by_path, &file.path)?.as_str()).copied();
        let mut files = Vec::new();
        for file in self.sorted.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded)).map(|(_, it)| *it)
        {
            let Some(relative) = file.path.strip_prefix(&prefix) else { break };
            files.push((relative, target(file).unwrap_or(file)));
        }
        files.into_iter()
    }

    fn dirs(&self) -> BTreeSet<&'a str> {
        self.sorted.keys().filter_map(|path| self.dir_of(path)).collect()
    }

    /// Returns the path of a link in a site directory that leads to no file.
    pub(crate) fn find_unusable_link(&self) -> Option<&'a str> {
        let mut files = self.dirs().into_iter().flat_map(|dir| self.files_in(dir));
        files.find(|(_, file)| file.link.is_some()).map(|(_, file)| file.path.as_str())
    }

    fn digest(&self, flow: &str, dir: &str) -> String {
        let files = self.files_in(dir).chain(self.files_in(&format!("{IMAGES_DIR}{flow}/{dir}")));
        let renamed = Vec::from_iter(files.map(|(path, file)| FileEntry { path: path.to_owned(), ..file.clone() }));
        format!("{:.DIGEST_DIGITS$}", index_digest(&renamed).to_string())
    }

    /// Returns the entry at each path of a site's view.
    fn view(&self, dir: &str) -> BTreeMap<String, &'a FileEntry> {
        let own: BTreeMap<&str, _> = self.files_in(dir).collect();
        let own_dirs = BTreeSet::from_iter(own.keys().flat_map(|file| path::parents(file)));
        // A file of the site also replaces a directory of the app, and the reverse.
        let is_replaced = |file: &str| own_dirs.contains(file) || path::parents(file).any(|it| own.contains_key(it));
        let is_shared = |file: &'a str| !file.starts_with(IMAGES_DIR) && self.dir_of(file).is_none();
        let shared = self.sorted.iter().filter(|(file, _)| is_shared(file) && !is_replaced(file));
        let in_place = own.iter().map(|(file, entry)| (format!("{dir}/{file}"), *entry));
        shared.chain(&own).map(|(file, entry)| ((*file).to_owned(), *entry)).chain(in_place).collect()
    }
}

/// Returns the hashes of the site directories of each flow that has `site_dir`.
pub fn digests(manifest: &Manifest) -> BTreeMap<String, SiteDigests> {
    let mut by_flow = BTreeMap::new();
    for (name, flow) in &manifest.flows {
        if let Some(pattern) = flow.settings.site_pattern() {
            let sites = Sites::new(&pattern, &manifest.files);
            let digests = sites.dirs().into_iter().map(|dir| (dir.to_owned(), sites.digest(name, dir)));
            by_flow.insert(name.clone(), digests.collect());
        }
    }
    by_flow
}

/// Checks that a path stays inside a site directory, and that a file there would be packed.
///
/// # Errors
/// Names what is wrong with the path.
pub fn check_path(file: &str) -> Result<(), ArchiveError> {
    path::check(file.as_bytes())?;
    if file.split('/').any(|name| crate::is_metadata(name.to_lowercase().as_ref())) || file.starts_with(IMAGES_DIR) {
        return Err(ArchiveError::BadPath { path: file.to_owned(), reason: "that name is reserved" });
    }
    Ok(())
}

/// Lists the files of an unpacked archive, or of a view.
///
/// # Errors
/// Fails if its `app.json` cannot be read.
pub fn list_files(app: &Path) -> io::Result<Vec<FileEntry>> {
    Ok(serde_json::from_slice::<FileList>(&fs::read(app.join(MANIFEST_NAME))?)?.files)
}

/// The `.env` of a project in a view.
pub struct ProjectEnv {
    /// Relative to the app.
    pub path: PathBuf,
    pub content: Dotenv,
}

impl ProjectEnv {
    /// Reads the app's `.env`, or the one with which the site `dir` replaces it. `files` are the flow's Compose files.
    pub fn read(app: &Path, dir: Option<&str>, files: &[String]) -> Self {
        let project_dir = crate::compose::project_dir(files);
        let of_site = dir.and_then(|dir| Dotenv::read(&app.join(dir).join(project_dir)));
        let content = of_site.or_else(|| Dotenv::read(&app.join(project_dir))).unwrap_or_default();
        Self { path: project_dir.join(DOTENV_FILE), content }
    }

    /// Adds the `site.env` of the site `dir`. Returns `None` if that changes nothing.
    ///
    /// # Errors
    /// Fails if that file cannot be read as text.
    pub fn of_site(app: &Path, dir: &str, settings: &TaskSettings) -> io::Result<Option<Self>> {
        if settings.site_dir_optional.is_none() {
            return Ok(None);
        }
        let own = read_site_env(&app.join(dir))?;
        let Self { path, content } = Self::read(app, Some(dir), &settings.compose);
        let inherited = BTreeSet::from_iter(content.names().filter(|name| settings.env.contains_key(*name)));
        let is_changed = own.is_some() || !inherited.is_empty();
        Ok(is_changed.then(|| Self { path, content: content.merge(&own.unwrap_or_default(), inherited) }))
    }
}

pub(crate) fn read_site_env(dir: &Path) -> io::Result<Option<Dotenv>> {
    match longshore_input::read_text(dir.join(SITE_ENV)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => Ok(Some(Dotenv(text?.into_bytes()))),
    }
}

/// Makes `view` the view of the site `dir`, with hard links into a verified archive. This completes a view that a power
/// cut has interrupted, and writes nothing if the view is intact, so that a task can start on a full disk.
///
/// # Errors
/// Fails if the archive cannot be read, or the view cannot be written.
pub fn link_view(
    archive: &Path,
    (pattern, dir): (&SiteDir, &str),
    dotenv: Option<ProjectEnv>,
    view: &Path,
) -> io::Result<()> {
    link_files(archive, Sites::new(pattern, &list_files(archive)?).view(dir), dotenv, view)
}

/// Makes `view` a view of an archive or of another view, with another `.env`.
///
/// # Errors
/// As [`link_view`].
pub fn link_with_dotenv(app: &Path, dotenv: ProjectEnv, view: &Path) -> io::Result<()> {
    let all = list_files(app)?;
    let files = all.iter().filter(|file| !file.path.starts_with(IMAGES_DIR)).map(|file| (file.path.clone(), file));
    link_files(app, files.collect(), Some(dotenv), view)
}

fn link_files(
    source: &Path,
    mut entries: BTreeMap<String, &FileEntry>,
    dotenv: Option<ProjectEnv>,
    view: &Path,
) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(view)?;
    let mut files = Vec::new();
    if let Some(ProjectEnv { path, content }) = dotenv {
        write_file(view, &path, &content.0)?;
        let file = entry(&path.to_string_lossy(), &content.0);
        entries.remove(&file.path);
        files.push(file);
    }
    for (path, entry) in entries {
        let target = view.join(&path);
        fs::create_dir_all(target.parent().unwrap_or(view))?;
        if !is_empty_marker(entry) && path != MANIFEST_NAME {
            link_file(&source.join(&entry.path), entry, &target)?;
        }
        files.push(FileEntry { path, ..entry.clone() });
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    write_file(view, MANIFEST_NAME.as_ref(), &serde_json::to_vec(&FileList { files })?)
}

/// Writes nothing if the file has this content.
fn write_file(view: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let target = view.join(path);
    if fs::read(&target).is_ok_and(|stored| stored == content) {
        return Ok(());
    }
    fs::create_dir_all(target.parent().unwrap_or(view))?;
    atomic_file::replace(&target, &view.join(format!("{}file", crate::TEMP_FILE_PREFIX)), 0o444, content)
}

fn link_file(source: &Path, entry: &FileEntry, target: &Path) -> io::Result<()> {
    // The repair of an archive gives a file a new inode.
    let is_intact = match (&entry.link, target.symlink_metadata()) {
        (Some(link), Ok(_)) => fs::read_link(target).is_ok_and(|existing| existing == Path::new(link)),
        (None, Ok(existing)) => existing.ino() == source.metadata()?.ino(),
        (_, Err(_)) => false,
    };
    if is_intact {
        return Ok(());
    }
    crate::remove(target)?;
    let linked = match &entry.link {
        Some(link) => symlink(link, target),
        None => fs::hard_link(source, target).or_else(|error| match error.kind() {
            ErrorKind::AlreadyExists => Err(error),
            _ => fs::copy(source, target).map(drop),
        }),
    };
    // Another task may use the same view.
    linked.or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(path: &str, target: &str) -> FileEntry {
        FileEntry { link: Some(target.to_owned()), ..entry(path, target.as_bytes()) }
    }

    fn app(ulm: &str) -> Vec<FileEntry> {
        let files = [
            (".env", "VAT=19"),
            ("conf/a", "a"),
            ("conf/b", "b"),
            ("certs/key", "key"),
            ("sites/README", "about"),
            ("sites/ulm/.env", ulm),
            ("sites/ulm/conf/b", "own"),
            ("sites/ulm/certs", "a file"),
            (".longshore-images/main/web.tar", "image"),
        ];
        let links =
            [link("sites/kiel/.env", "../ulm/.env"), link("sites/bonn", "ulm"), link("sites/jena/b", "../../conf/b")];
        files.iter().map(|(path, text)| entry(path, text.as_bytes())).chain(links).collect()
    }

    #[test]
    fn a_view_has_the_sites_files_in_place_of_the_apps_and_nothing_of_other_sites() {
        let (pattern, files) = ("sites/{{ labels.site }}".parse().unwrap(), app("VAT=7"));
        let sources = |dir| {
            let view = Sites::new(&pattern, &files).view(dir);
            let outside = view.into_iter().filter(|(path, _)| !path.starts_with(dir));
            Vec::from_iter(outside.map(|(_, file)| file.path.as_str())).join(" ")
        };
        assert_eq!(sources("sites/ulm"), "sites/ulm/.env sites/ulm/certs conf/a sites/ulm/conf/b sites/README");
        assert_eq!(sources("sites/bonn"), sources("sites/ulm"));
        assert_eq!(sources("sites/kiel"), "sites/ulm/.env certs/key conf/a conf/b sites/README");
        assert_eq!(sources("sites/new"), ".env certs/key conf/a conf/b sites/README");
    }

    #[test]
    fn a_sites_hash_covers_its_files_its_images_and_the_targets_of_its_links() {
        let pattern = "sites/{{ labels.site }}".parse().unwrap();
        let hashes = |files: &[FileEntry]| -> SiteDigests {
            let sites = Sites::new(&pattern, files);
            sites.dirs().into_iter().map(|dir| (dir.to_owned(), sites.digest("main", dir))).collect()
        };
        let changed = |files: &[FileEntry]| {
            longshore_wire::version::changed_keys(Some(&hashes(&app("VAT=7"))), Some(&hashes(files)))
        };
        assert_eq!(changed(&app("VAT=5")), ["sites/bonn", "sites/kiel", "sites/ulm"]);
        let image = entry(".longshore-images/main/sites/jena/web.tar", b"other");
        assert_eq!(changed(&[app("VAT=7"), vec![image]].concat()), ["sites/jena"]);
    }

    #[test]
    fn a_damaged_view_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let (archive, view) = (dir.path().join("archive"), dir.path().join("view"));
        let files = vec![entry("a", b"app"), entry("b", b"app"), entry("s/ulm/a", b"ulm")];
        fs::create_dir_all(archive.join("s/ulm")).unwrap();
        for (path, text) in [("a", "app"), ("b", "app"), ("s/ulm/a", "ulm")] {
            fs::write(archive.join(path), text).unwrap();
        }
        fs::write(archive.join(MANIFEST_NAME), serde_json::to_vec(&FileList { files }).unwrap()).unwrap();
        for _ in 0..2 {
            link_view(&archive, (&"s/{{ node.name }}".parse().unwrap(), "s/ulm"), None, &view).unwrap();
            assert_eq!(["a", "b"].map(|name| fs::read_to_string(view.join(name)).unwrap()), ["ulm", "app"]);
            assert_eq!(list_files(&view).unwrap()[0].sha256, entry("a", b"ulm").sha256);
            fs::remove_file(view.join("a")).unwrap();
            fs::rename(view.join("b"), view.join("a")).unwrap();
            fs::write(view.join(MANIFEST_NAME), "").unwrap();
        }
    }
}
