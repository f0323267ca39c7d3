//! Normalizes source files. The parser rejects a byte order mark, and a CR or space after the quotes that open a
//! heredoc.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

const EXTENSIONS: [&str; 3] = ["tremor", "trickle", "troy"];
/// Limits the module search, which would otherwise loop on cyclic symlinks.
pub(super) const MAX_DEPTH: usize = 8;

/// The content of a source file, normalized for the parser.
pub(super) struct SourceText {
    pub(super) normalized: String,
    /// Whether normalization changed the content.
    pub(super) was_changed: bool,
}

/// Whether the path has the extension of a Troy or Tremor source file.
pub(super) fn is_source(path: &Path) -> bool {
    path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
}

pub(super) fn read(file: &Path) -> io::Result<SourceText> {
    let bytes = fs::read(file)?;
    let text = longshore_input::decode(&bytes)?;
    let line_end = if text.contains('\n') { "\r\n" } else { "\r" };
    let text = text.replace(line_end, "\n");
    let lines = text.split('\n').map(|line| {
        let trimmed = line.trim_end();
        if trimmed.ends_with("\"\"\"") { trimmed } else { line }
    });
    let normalized = lines.collect::<Vec<_>>().join("\n");
    Ok(SourceText { was_changed: normalized.as_bytes() != bytes, normalized })
}

/// The modules in `dirs` that `main` may import, directly or transitively, keyed by relative path. The first
/// directory that has a module wins.
pub(super) fn referenced_modules(main: &str, dirs: &[PathBuf]) -> BTreeMap<PathBuf, SourceText> {
    let mut found = BTreeMap::new();
    let mut importers = vec![main.to_owned()];
    while let Some(importer) = importers.pop() {
        for dir in dirs {
            for path in referenced_sources(&importer, dir, Path::new("")) {
                if !found.contains_key(&path)
                    && let Ok(text) = read(&dir.join(&path))
                {
                    importers.push(text.normalized.clone());
                    found.insert(path, text);
                }
            }
        }
    }
    found
}

/// Lists the source files under a subdirectory of `root` whose path components all occur in `text`.
fn referenced_sources(text: &str, root: &Path, subdir: &Path) -> Vec<PathBuf> {
    let is_referenced = |path: &PathBuf| path.file_stem().is_some_and(|stem| text.contains(&*stem.to_string_lossy()));
    let entries = fs::read_dir(root.join(subdir)).into_iter().flatten().flatten();
    let mut files = Vec::new();
    for path in entries.map(|entry| subdir.join(entry.file_name())).filter(is_referenced) {
        if is_source(&path) {
            files.push(path);
        } else if path.iter().count() <= MAX_DEPTH {
            files.extend(referenced_sources(text, root, &path));
        }
    }
    files
}
