//! The search path for the modules that `use` imports.

use super::text::{self, MAX_DEPTH, SourceText};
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
const STANDARD_LIBRARY: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/library.rs"));
/// The modules of Longshore's own functions.
const OWN_MODULES: &[(&str, &str)] = &[
    (
        "tremor/cluster.tremor",
        "## The worker's short id; 0 outside a cluster.\nintrinsic fn node_id() as cluster::node_id;\n",
    ),
    (
        "tremor/current_window.tremor",
        "## When the window starts.\nintrinsic fn start_ns() as current_window::start_ns;\n\
         ## When the window ends.\nintrinsic fn end_ns() as current_window::end_ns;\n",
    ),
];

/// The main file, and the user's module directories.
static LOADED_PATHS: OnceLock<(PathBuf, Vec<PathBuf>)> = OnceLock::new();

/// Where `use` searches for modules.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ModuleSearch {
    /// Searches only the file's directory, as for a packed app archive.
    Archive,
    /// The file's directory, then `TREMOR_PATH`, then the standard library embedded in this binary.
    Machine,
}

/// The main file. Its modules can be resolved as long as this value is alive.
pub(crate) struct Source {
    pub(super) text: String,
    path: ModulePath,
    main_dir: PathBuf,
    /// The main file's name, if normalization changed its content.
    normalized_main: Option<PathBuf>,
    /// Keeps the temporary directories alive: the normalized module copies, and the unpacked standard library.
    _temp_dirs: [Option<TempDir>; 2],
}

impl Source {
    pub(crate) fn open(file: &Path, modules: ModuleSearch) -> Result<Self> {
        let SourceText { normalized: text, was_changed: differs } =
            text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        let main_dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut dirs = vec![main_dir.to_owned()];
        let mut copies = None;
        let mut standard = None;
        if modules == ModuleSearch::Machine {
            dirs.extend(env::split_paths(&env::var_os("TREMOR_PATH").unwrap_or_default()).filter(|path| path.is_dir()));
            standard = Some(
                unpack_standard_library()
                    .context("cannot unpack the standard library; set TMPDIR to a writable directory")?,
            );
            copies = Some(write_normalized_copies(&text, &dirs).context("cannot copy modules into TMPDIR")?);
        }
        let search_dirs = copies
            .iter()
            .map(TempDir::path)
            .chain(dirs.iter().map(PathBuf::as_path))
            .chain(standard.as_ref().map(TempDir::path));
        let mounts: Vec<String> = search_dirs.map(|dir| dir.display().to_string()).collect();
        Manager::clear_path()?;
        mounts.iter().try_for_each(Manager::add_path)?;
        LOADED_PATHS.get_or_init(|| (file.to_owned(), dirs));
        let normalized_main = if differs { file.file_name().map(PathBuf::from) } else { None };
        Ok(Self {
            text,
            path: ModulePath { mounts },
            main_dir: main_dir.to_owned(),
            normalized_main,
            _temp_dirs: [copies, standard],
        })
    }

    /// The sources that cannot be packed unchanged from the main file's directory, keyed by their path in the archive.
    pub(crate) fn libraries(&self) -> Result<BTreeMap<PathBuf, &str>> {
        let mut libraries = BTreeMap::from_iter(self.normalized_main.clone().map(|name| (name, self.text.as_str())));
        for module in MODULES.read().unwrap_or_else(PoisonError::into_inner).modules() {
            for id in module.paths() {
                let file =
                    self.path.resolve_id(id).with_context(|| format!("the file of module {id} no longer exists"))?;
                let archive_path = id.module().iter().collect::<PathBuf>().join(file.file_name().unwrap_or_default());
                if file != self.main_dir.join(&archive_path) {
                    libraries.insert(archive_path, Arena::io_get(module.arena_idx)?);
                }
            }
        }
        Ok(libraries)
    }
}

/// The parser reads modules itself, so normalized copies are written to a directory that it searches first.
fn write_normalized_copies(main: &str, dirs: &[PathBuf]) -> io::Result<TempDir> {
    let dir = TempDir::with_prefix("longshore-modules-")?;
    for (name, text) in text::referenced_modules(main, dirs).into_iter().filter(|(_, text)| text.was_changed) {
        let file = dir.path().join(name);
        fs::create_dir_all(file.parent().unwrap_or(dir.path()))?;
        fs::write(file, text.normalized)?;
    }
    Ok(dir)
}

/// Writes the standard library to a temporary directory, because the query parser loads modules only from files.
fn unpack_standard_library() -> io::Result<TempDir> {
    let dir = TempDir::with_prefix("longshore-standard-library-")?;
    for (name, text) in STANDARD_LIBRARY.iter().chain(OWN_MODULES) {
        let file = dir.path().join(name);
        fs::create_dir_all(file.parent().unwrap_or(dir.path()))?;
        fs::write(file, text)?;
    }
    Ok(dir)
}

/// Returns the path of a loaded source. The parser does not record the name of a module that has an error, so the file
/// is found by its content.
pub(super) fn source_path(index: Index) -> Option<PathBuf> {
    let (main, dirs) = LOADED_PATHS.get()?;
    if index == Index::default() {
        return Some(main.clone());
    }
    let text = Arena::io_get(index).ok()?;
    let loaded: String = (0_usize..).map_while(|index| Arena::io_get(index.into()).ok()).collect();
    let standard = || STANDARD_LIBRARY.iter().find(|(_, known)| *known == text).map(|(name, _)| name.into());
    dirs.iter().find_map(|dir| find_by_content(dir, text, &loaded, MAX_DEPTH)).or_else(standard)
}

/// Searches only files and directories whose names occur in the `loaded` sources.
fn find_by_content(dir: &Path, text: &str, loaded: &str, depth: usize) -> Option<PathBuf> {
    let is_referenced = |path: &PathBuf| path.file_stem().is_some_and(|stem| loaded.contains(&*stem.to_string_lossy()));
    fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path()).filter(is_referenced).find_map(|path| {
        if path.is_dir() {
            return find_by_content(&path, text, loaded, depth.checked_sub(1)?);
        }
        (text::is_source(&path) && text::read(&path).ok()?.normalized == text).then_some(path)
    })
}
