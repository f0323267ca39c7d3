//! Warns about likely unintended content in an app. Warnings never prevent packing.

use crate::{link, path};
use longshore_wire::app::{FileEntry, Manifest};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// Maximum number of warnings of one kind. A dependency directory may produce hundreds.
const MAX_WARNINGS_PER_KIND: usize = 10;
/// The number of bytes of a `#!` line that Linux reads.
const MAX_SHEBANG_BYTES: u64 = 256;
/// Fewer Python modules than this compile too quickly to deserve a warning.
const MIN_STALE_BYTECODE_FILES: usize = 100;

/// Returns all warnings about the files that are being packed.
pub(super) fn find(root: &Path, manifest: &Manifest) -> Vec<String> {
    // Sort by depth, so that the app's own files are reported before those of its dependencies.
    let mut files: Vec<&FileEntry> = manifest.files.iter().collect();
    files.sort_by_key(|file| path::parents(&file.path).count());
    let kinds = [shebang_warnings(root, &files), dangling_link_warnings(&files), bytecode_warnings(root, &files)];
    kinds.into_iter().flat_map(truncate_warnings).collect()
}

fn truncate_warnings(mut warnings: Vec<String>) -> Vec<String> {
    if warnings.len() > MAX_WARNINGS_PER_KIND {
        let more = warnings.split_off(MAX_WARNINGS_PER_KIND).len();
        warnings.push(format!("and {more} more similar warnings"));
    }
    warnings
}

/// Warns about scripts whose `#!` line is broken by a byte order mark, UTF-16 or CRLF.
fn shebang_warnings(root: &Path, files: &[&FileEntry]) -> Vec<String> {
    let warning = |file: &&FileEntry| {
        let head = read_head(&root.join(&file.path), MAX_SHEBANG_BYTES);
        let defect = match head.split(|byte| *byte == b'\n').next()? {
            [0xef, 0xbb, 0xbf, b'#', b'!', ..] => "a byte order mark before its #! line",
            [0xff, 0xfe, b'#', 0, b'!', ..] | [0xfe, 0xff, 0, b'#', 0, b'!', ..] => "UTF-16 encoding",
            [b'#', b'!', rest @ ..] if rest.contains(&b'\r') => "Windows line endings (CRLF)",
            _ => return None,
        };
        Some(format!("'{}' has {defect}, so Linux will not find its interpreter; convert it with dos2unix", file.path))
    };
    files.iter().filter(|file| file.executable).filter_map(warning).collect()
}

fn dangling_link_warnings(files: &[&FileEntry]) -> Vec<String> {
    let by_path: HashMap<&str, &FileEntry> = files.iter().map(|file| (file.path.as_str(), *file)).collect();
    let present: HashSet<&str> = by_path.keys().flat_map(|file| path::parents(file).chain([*file, ""])).collect();
    let links = files.iter().filter_map(|file| Some((&file.path, file.link.as_ref()?)));
    links
        .filter(|(path, _)| link::resolve(&by_path, path).is_none_or(|resolved| !present.contains(resolved.as_str())))
        .map(|(path, target)| format!("the link '{path}' points to '{target}', which is not in the archive"))
        .collect()
}

/// Warns about Python bytecode that is validated by the mtime of its source, which archives do not store.
fn bytecode_warnings(root: &Path, files: &[&FileEntry]) -> Vec<String> {
    // The magic number is followed by flags, which are 0 unless the file is validated by a hash (PEP 552).
    let has_timestamp = |path: &str| matches!(read_head(&root.join(path), 8)[..], [_, _, b'\r', b'\n', 0, 0, 0, 0]);
    let stale = files.iter().filter(|file| file.path.contains("__pycache__/") && has_timestamp(&file.path));
    if stale.take(MIN_STALE_BYTECODE_FILES).count() < MIN_STALE_BYTECODE_FILES {
        return Vec::new();
    }
    vec![
        "the bytecode in '__pycache__' depends on file times, which are not packed, so Python will compile its modules at every start; \
         run `python3 -m compileall -q -f --invalidation-mode checked-hash .` in the app's directory"
            .to_owned(),
    ]
}

/// Reads the start of a file. On an I/O error, returns the bytes read so far.
pub(super) fn read_head(path: &Path, max_bytes: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(max_bytes).read_to_end(&mut bytes));
    bytes
}
