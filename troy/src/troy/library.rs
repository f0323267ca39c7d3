//! The search path for the modules that `use` imports.

use super::text::{self, MAX_DEPTH, Text};
use anyhow::{Context as _, Result};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, PoisonError};
use std::{env, fs, io};
use tempfile::TempDir;
use tremor_script::arena::{Arena, Index};
use tremor_script::module::{MODULES, Manager};
use tremor_script::path::ModulePath;

/// Path and text of each file of Tremor's standard library; see build.rs.
const STANDARD: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/library.rs"));
const CLUSTER: &str = "## The worker's short id; 0 outside a cluster.\nintrinsic fn node_id() as cluster::node_id;\n";

/// The main file, and the user's module directories.
static LOADED: OnceLock<(PathBuf, Vec<PathBuf>)> = OnceLock::new();

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Modules {
    /// Only the file's directory.
    Archive,
    /// The file's directory, then `TREMOR_PATH`, then the standard library embedded in this binary.
    Machine,
}

/// The main file. Its modules can be resolved as long as this value is alive.
pub(crate) struct Source {
    pub(super) text: String,
    path: ModulePath,
    own: PathBuf,
    /// The main file's name, if normalization changed its content.
    cleaned: Option<PathBuf>,
    _temporary: [Option<TempDir>; 2],
}

impl Source {
    pub(crate) fn open(file: &Path, modules: Modules) -> Result<Self> {
        let Text { clean: text, differs } =
            text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        let own = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut folders = vec![own.to_owned()];
        let mut copies = None;
        let mut standard = None;
        if modules == Modules::Machine {
            folders.extend(env::split_paths(&env::var_os("TREMOR_PATH").unwrap_or_default()).filter(|it| it.is_dir()));
            standard =
                Some(unpack().context("cannot unpack the standard library; set TMPDIR to a writable directory")?);
            copies = Some(clean_copies(&text, &folders).context("cannot copy modules into TMPDIR")?);
        }
        let all = copies
            .iter()
            .map(TempDir::path)
            .chain(folders.iter().map(PathBuf::as_path))
            .chain(standard.as_ref().map(TempDir::path));
        let mounts: Vec<String> = all.map(|folder| folder.display().to_string()).collect();
        Manager::clear_path()?;
        mounts.iter().try_for_each(Manager::add_path)?;
        LOADED.get_or_init(|| (file.to_owned(), folders));
        let cleaned = if differs { file.file_name().map(PathBuf::from) } else { None };
        Ok(Self { text, path: ModulePath { mounts }, own: own.to_owned(), cleaned, _temporary: [copies, standard] })
    }

    /// The sources that cannot be packed unchanged from the main file's directory, keyed by their path in the archive.
    pub(crate) fn libraries(&self) -> Result<BTreeMap<PathBuf, &str>> {
        let mut libraries = BTreeMap::from_iter(self.cleaned.clone().map(|name| (name, self.text.as_str())));
        for module in MODULES.read().unwrap_or_else(PoisonError::into_inner).modules() {
            for id in module.paths() {
                let file =
                    self.path.resolve_id(id).with_context(|| format!("the file of module {id} no longer exists"))?;
                let inside = id.module().iter().collect::<PathBuf>().join(file.file_name().unwrap_or_default());
                if file != self.own.join(&inside) {
                    libraries.insert(inside, Arena::io_get(module.arena_idx)?);
                }
            }
        }
        Ok(libraries)
    }
}

/// The parser reads modules itself, so normalized copies are written to a directory that it searches first.
fn clean_copies(main: &str, folders: &[PathBuf]) -> io::Result<TempDir> {
    let folder = TempDir::with_prefix("longshore-modules-")?;
    for (name, text) in text::modules(main, folders).into_iter().filter(|(_, text)| text.differs) {
        let file = folder.path().join(name);
        fs::create_dir_all(file.parent().unwrap_or(folder.path()))?;
        fs::write(file, text.clean)?;
    }
    Ok(folder)
}

/// Writes the standard library to a temporary directory, because the query parser loads modules only from files.
fn unpack() -> io::Result<TempDir> {
    let folder = TempDir::with_prefix("longshore-standard-library-")?;
    for (name, text) in STANDARD.iter().chain(&[("tremor/cluster.tremor", CLUSTER)]) {
        let file = folder.path().join(name);
        fs::create_dir_all(file.parent().unwrap_or(folder.path()))?;
        fs::write(file, text)?;
    }
    Ok(folder)
}

/// Returns the path of a loaded source. The parser does not record the name of a module that has an error, so the file
/// is found by its content.
pub(super) fn file_of(index: Index) -> Option<PathBuf> {
    let (main, folders) = LOADED.get()?;
    if index == Index::default() {
        return Some(main.clone());
    }
    let text = Arena::io_get(index).ok()?;
    let loaded: String = (0_usize..).map_while(|index| Arena::io_get(index.into()).ok()).collect();
    let standard = || STANDARD.iter().find(|(_, known)| *known == text).map(|(name, _)| name.into());
    folders.iter().find_map(|folder| find(folder, text, &loaded, MAX_DEPTH)).or_else(standard)
}

/// Searches only files and directories whose names occur in the `loaded` sources.
fn find(folder: &Path, text: &str, loaded: &str, depth: usize) -> Option<PathBuf> {
    let is_named = |path: &PathBuf| path.file_stem().is_some_and(|stem| loaded.contains(&*stem.to_string_lossy()));
    fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path()).filter(is_named).find_map(|path| {
        if path.is_dir() {
            return find(&path, text, loaded, depth.checked_sub(1)?);
        }
        (text::is_source(&path) && text::read(&path).ok()?.clean == text).then_some(path)
    })
}
