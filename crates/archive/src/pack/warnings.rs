//! Warns about likely unintended content in an app. Warnings never prevent packing.

use super::collect::Selection;
use crate::app_toml::APP_TOML;
use crate::troy::MAIN_TROY;
use crate::{Limits, credential, link, manifest, path};
use longshore_wire::app::{FileEntry, MANIFEST_NAME, Manifest};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path};

/// Maximum number of warnings of one kind. A dependency directory may produce hundreds.
const MAX_WARNINGS_PER_KIND: usize = 10;
/// The number of bytes of a `#!` line that Linux reads.
const MAX_SHEBANG_BYTES: u64 = 256;
/// How much of a site's file is searched for passwords.
const MAX_SCANNED_BYTES: u64 = 256 << 10;
/// Fewer Python modules than this compile too quickly to deserve a warning.
const MIN_STALE_BYTECODE_FILES: usize = 100;
/// File names that commonly hold credentials. Packing such a file produces a warning.
const SECRET_FILE_NAMES: [&str; 6] = [".envrc", ".netrc", ".pgpass", "id_rsa", "id_ecdsa", "id_ed25519"];
/// File name suffixes that mark a `.env` file as a sample without real secrets.
const TEMPLATE_SUFFIXES: [&str; 4] = [".example", ".sample", ".template", ".dist"];

/// Returns all warnings about the files that are being packed. Compose needs the `env_files`.
pub(super) fn find(selection: &Selection, manifest: &Manifest, env_files: &[String]) -> Vec<String> {
    // Sort by depth, so that the app's own files are reported before those of its dependencies.
    let mut files: Vec<&FileEntry> = manifest.files.iter().collect();
    files.sort_by_key(|file| path::parents(&file.path).count());
    let patterns = Vec::from_iter(manifest.flows.values().filter_map(|flow| flow.settings.site_pattern()));
    let is_of_site =
        |file: &&FileEntry| patterns.iter().any(|it| it.dir_of(&file.path).is_some_and(|dir| dir != file.path));
    let (of_sites, of_app): (Vec<_>, Vec<_>) = files.iter().copied().partition(is_of_site);
    let kinds = [
        excluded_file_warnings(selection),
        private_file_warnings(selection, manifest, &of_app, env_files),
        credential_warnings(&selection.root, &of_sites),
        shebang_warnings(&selection.root, &files),
        dangling_link_warnings(&files),
        bytecode_warnings(&selection.root, &files),
    ];
    kinds.into_iter().flat_map(truncate_warnings).collect()
}

fn truncate_warnings(mut warnings: Vec<String>) -> Vec<String> {
    if warnings.len() > MAX_WARNINGS_PER_KIND {
        let more = warnings.split_off(MAX_WARNINGS_PER_KIND).len();
        warnings.push(format!("and {more} more similar warnings"));
    }
    warnings
}

/// Warns about user files that have a reserved name, and `include` paths outside the app's directory.
fn excluded_file_warnings(selection: &Selection) -> Vec<String> {
    let limits = Limits::default();
    let is_user_file = |name: &&String| {
        let path = selection.root.join(name);
        let is_pack_output = |head: Vec<u8>| {
            head.is_empty() || head.starts_with(MANIFEST_NAME.as_bytes()) || manifest::parse(&head, &limits).is_ok()
        };
        selection.includes(name.as_ref())
            && path.is_file()
            && !is_pack_output(read_head(&path, limits.max_manifest_bytes))
    };
    let reserved = selection.reserved.iter().filter(is_user_file).map(|name| {
        format!(
            "'{name}' is not packed: the name is reserved by Longshore; rename the file or move it into a subdirectory"
        )
    });
    let outside =
        selection.include.iter().filter(|path| !path.components().all(|part| matches!(part, Component::Normal(_))));
    let outside = outside.map(|path| {
        format!(
            "'{}' is not packed: paths in `include` must be relative and inside the app's directory",
            path.display()
        )
    });
    reserved.chain(outside).collect()
}

/// Warns about packed files whose name or permissions suggest that they contain secrets.
fn private_file_warnings(
    selection: &Selection,
    manifest: &Manifest,
    files: &[&FileEntry],
    env_files: &[String],
) -> Vec<String> {
    let is_private =
        |path: &str| selection.root.join(path).metadata().is_ok_and(|file| file.permissions().mode() & 0o177 == 0);
    // Under umask 077 every file is private, so the mode is no signal.
    let is_mode_significant = !is_private(APP_TOML) && !is_private(MAIN_TROY);
    // `docker save` writes its file with mode 600.
    let images: HashSet<&str> =
        manifest.flows.values().filter_map(|flow| flow.settings.image.as_ref()?.strip_prefix("./")).collect();
    let paths =
        files.iter().filter(|file| file.size > 0).map(|file| file.path.as_str()).filter(|path| !images.contains(path));
    paths
        .filter(|path| !env_files.iter().any(|used| used == path))
        .filter(|path| !selection.include.iter().any(|included| included == Path::new(path)))
        .filter(|path| has_secret_name(path) || (is_mode_significant && is_private(path)))
        .map(|path| {
            format!("'{path}' looks private, but is packed and sent to workers even if git ignores it; list the files to pack in `include` of {APP_TOML}")
        })
        .collect()
}

/// Warns about the files of sites that seem to hold a password or a key.
fn credential_warnings(root: &Path, files: &[&FileEntry]) -> Vec<String> {
    let warning = |file: &&FileEntry| {
        let text = credential::readable_text(&read_head(&root.join(&file.path), MAX_SCANNED_BYTES));
        let line = credential::find_line(&text)?;
        Some(format!(
            "{}:{line} seems to hold a password or a key, and every site downloads this file; store the value with `longshore secret put --where`",
            file.path
        ))
    };
    files.iter().filter_map(warning).collect()
}

/// Whether the file name is one that commonly holds secrets, such as `.env` or `id_rsa`.
fn has_secret_name(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_template = TEMPLATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    SECRET_FILE_NAMES.contains(&name) || name.ends_with(".env") || (name.starts_with(".env.") && !is_template)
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
fn read_head(path: &Path, max_bytes: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(max_bytes).read_to_end(&mut bytes));
    bytes
}
