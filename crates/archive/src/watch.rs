//! Computes the digest of the files that a flow with `watch` depends on.
//!
//! The digest covers the path, content and executable bit of each file, and the targets of symbolic links. A file that
//! is counted needlessly costs a restart, whereas one that is missed leaves old code running, so doubtful files count.

use crate::link;
use crate::manifest::{self};
use longshore_wire::Digest;
use longshore_wire::Runtime;
use longshore_wire::app::{FileEntry, Flow, Manifest, is_template};
use longshore_wire::health::Probe;
use longshore_wire::settings::TaskSettings;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Where a container sees the app's files.
const CONTAINER_APP_DIR: &str = "/longshore/app/";
/// The extensions of the sources that a Troy flow may use.
const TROY_EXTENSIONS: [&str; 2] = [".troy", ".tremor"];

/// A path in `app.toml` that names nothing in the app.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    #[error("{0:?} is outside the app; use a path relative to the app's directory, without '..'")]
    Outside(String),
    #[error("the path is empty; use \".\" for the whole app")]
    Empty,
    #[error("{0:?} is not in the archive; name a file or directory that is packed, without wildcards")]
    NotPacked(String),
}

/// Returns a digest of what the tasks of a flow run, apart from their arguments. If two versions of an app have the
/// same one, changing between them restarts no task. Returns `None` unless the flow exists and declares `watch`.
pub fn workload_digest(manifest: &Manifest, flow: &str) -> Option<Digest> {
    let flow @ Flow { settings, secrets, .. } = manifest.flows.get(flow)?;
    settings.watch_digest?;
    let workload = Flow { settings: settings.clone(), secrets: secrets.clone(), ..Flow::default() };
    let json =
        serde_json::to_vec(&(manifest.runtime_of(flow), workload)).expect("a flow can always be written as JSON");
    Some(Digest(Sha256::digest(json).into()))
}

/// Converts an item of `watch` to an archive path, which is empty for the whole app.
pub(crate) fn parse_path(text: &str) -> Result<String, PathError> {
    let parts: Vec<&str> = text.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    if text.starts_with('/') || parts.contains(&"..") {
        return Err(PathError::Outside(text.to_owned()));
    }
    if text.is_empty() {
        return Err(PathError::Empty);
    }
    Ok(parts.join("/"))
}

/// Returns the digest of the `watched` paths and of the files that the flow's settings refer to. `files` must be sorted
/// by path. Fails if a watched path is not among them.
pub(crate) fn digest(
    files: &[FileEntry],
    runtime: &Runtime,
    settings: &TaskSettings,
    watched: &[String],
) -> Result<Digest, PathError> {
    let mut dependencies = Dependencies::new(files);
    for path in watched {
        if !dependencies.exists(path) {
            return Err(PathError::NotPacked(path.clone()));
        }
        dependencies.add(path);
    }
    for path in settings.files.values().chain(&settings.image) {
        dependencies.add_word(path);
    }
    for word in &settings.entry {
        dependencies.add_word(word);
    }
    if let Some(executable) = settings.entry.first()
        && *runtime == Runtime::Exec
    {
        dependencies.add_template_results(executable);
        // A template without a literal directory may select any executable of the app.
        if executable.starts_with('{') {
            for file in files.iter().filter(|file| file.executable) {
                dependencies.add(&file.path);
            }
        }
    }
    if let Some(Probe::Command(words)) = settings.health.as_ref().map(|health| &health.probe) {
        for word in words {
            dependencies.add_word(word);
            dependencies.add_template_results(word);
        }
    }
    if *runtime == Runtime::Troy {
        for file in files.iter().filter(|file| TROY_EXTENSIONS.iter().any(|extension| file.path.ends_with(extension))) {
            dependencies.add(&file.path);
        }
    }
    Ok(manifest::index_digest(dependencies.found.into_values()))
}

/// Collects the archive entries that some paths depend on.
struct Dependencies<'a> {
    /// The entries of the archive, sorted by path.
    files: &'a [FileEntry],
    by_path: HashMap<&'a str, &'a FileEntry>,
    /// The resolved paths that were already added. It ends cycles of links.
    visited: HashSet<String>,
    /// The archive entries collected so far, by path.
    found: BTreeMap<&'a str, &'a FileEntry>,
}

impl<'a> Dependencies<'a> {
    fn new(files: &'a [FileEntry]) -> Self {
        let by_path = files.iter().map(|file| (file.path.as_str(), file)).collect();
        Self { files, by_path, visited: HashSet::new(), found: BTreeMap::new() }
    }

    /// Whether a path resolves to a file or directory of the archive.
    fn exists(&self, path: &str) -> bool {
        link::resolve(&self.by_path, path).is_some_and(|path| self.entries_within(&path).next().is_some())
    }

    /// Returns the file `root`, or the entries below the directory `root`. An empty `root` is the whole archive.
    fn entries_within(&self, root: &str) -> impl Iterator<Item = &'a FileEntry> + use<'a> {
        let prefix = if root.is_empty() { String::new() } else { format!("{root}/") };
        let files = self.files;
        let start = files.partition_point(|file| file.path < prefix);
        let below = files[start..].iter().take_while(move |file| file.path.starts_with(&prefix));
        self.by_path.get(root).copied().into_iter().chain(below)
    }

    /// Adds a file, or a directory with everything below it. Links count, and so does what they point to.
    fn add(&mut self, path: &str) {
        let mut pending = vec![path.to_owned()];
        while let Some(path) = pending.pop() {
            let Some(resolved) = self.add_links_in(&path) else { continue };
            if !self.visited.insert(resolved.clone()) {
                continue;
            }
            for file in self.entries_within(&resolved) {
                self.found.insert(&file.path, file);
                if file.link.is_some() {
                    pending.push(file.path.clone());
                }
            }
        }
    }

    /// Adds the links that a path leads through, and returns the resolved path.
    fn add_links_in(&mut self, path: &str) -> Option<String> {
        link::follow(&self.by_path, path, |link| {
            self.found.insert(&link.path, link);
        })
    }

    /// Adds the file or directory that a word of a command line names, if any: `site.conf`, or `--config=site.conf`.
    fn add_word(&mut self, word: &str) {
        let value = word.split_once('=').map(|(_, value)| value);
        for text in [word].into_iter().chain(value) {
            // A lone `.` is too common as an argument to stand for the whole app.
            if let Ok(path) = parse_path(text.strip_prefix(CONTAINER_APP_DIR).unwrap_or(text))
                && !path.is_empty()
            {
                self.add(&path);
            }
        }
    }

    /// If a word is a template for a path in the app, such as `./bin/{{ node.arch }}/server`, adds every file that has
    /// its literal prefix and suffix.
    fn add_template_results(&mut self, word: &str) {
        let (Some(start), Some(end)) = (word.find('{'), word.rfind('}')) else { return };
        let (prefix, suffix) = (&word[..start], &word[end + 1..]);
        // Without any literal text, the template is most likely an address or a number.
        if !is_template(word) || prefix.starts_with('/') || (prefix.is_empty() && suffix.is_empty()) {
            return;
        }
        let (dir, name_prefix) = prefix.rsplit_once('/').unwrap_or((".", prefix));
        let Some(dir) = parse_path(dir).ok().and_then(|dir| self.add_links_in(&dir)) else { return };
        let prefix = if dir.is_empty() { name_prefix.to_owned() } else { format!("{dir}/{name_prefix}") };
        for file in self.files {
            if file.path.starts_with(&prefix) && (file.path.ends_with(suffix) || file.link.is_some()) {
                self.add(&file.path);
            }
        }
    }
}
