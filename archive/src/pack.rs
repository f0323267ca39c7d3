//! From a folder to an archive.

use crate::app_toml::{self, APP_TOML, AppToml};
use crate::troy::{self, Libraries, MAIN_TROY, TROY};
use crate::{ArchiveError, Hashing, Limits, manifest, path};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, MANIFEST_FORMAT, MANIFEST_NAME, Manifest, check_name};
use sha2::{Digest as _, Sha256};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use tar::{Builder, EntryType, Header};

/// Left out at every depth: the history of the source is not part of the app.
const LEFT_OUT: &str = ".git";

/// Prefix of an archive that is still being written. Left out at the top, since the archive may be written into the folder
/// that is packed.
pub const UNFINISHED: &str = ".longshore-pack-";

/// How to pack.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackOptions {
    /// A name instead of the one in `app.toml`.
    pub name: Option<String>,
}

/// What was packed.
#[derive(Debug, Clone, PartialEq)]
pub struct PackReport {
    /// The manifest in the archive.
    pub manifest: Manifest,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Bytes of the archive.
    pub size: u64,
}

/// Runs the app's build command, if it has one, and packs the folder `dir` into `out`: what `include` names, or else
/// all files below it, hidden ones too. Left out are `.git` at any depth, empty folders
/// and, at the top, what packing itself writes: `app.json`, the archive `NAME.tar`, and names that begin with
/// [`UNFINISHED`]. An app in Troy also gets the libraries that it uses. The result depends on
/// names, contents and executable bits only.
///
/// # Errors
/// When the folder is not an app, holds anything but plain files and folders, exceeds the default [`Limits`], or cannot
/// be read.
pub fn pack(dir: &Path, options: &PackOptions, out: &mut impl Write) -> Result<PackReport, ArchiveError> {
    let mut app = read_app_toml(dir)?;
    let name = app_name(dir, options, &app)?;
    build(dir, &app.build)?;
    let libraries = if app.runtime == TROY { troy::add_flows(dir, &mut app)? } else { Libraries::new() };
    let limits = Limits::default();
    let mut files = Vec::new();
    let archive = format!("{name}.tar");
    let include: Vec<&Path> = app.include.iter().map(|path| Path::new(path.trim_start_matches("./"))).collect();
    for path in include.iter().map(|path| dir.join(path)) {
        fs::metadata(&path)
            .map_err(|error| ArchiveError::io(format!("include in {APP_TOML}: {}", path.display()), error))?;
    }
    let is_wanted = |path: &str| {
        let is_made = path == MANIFEST_NAME || path == archive || path.starts_with(UNFINISHED);
        let is_included = |named: &&Path| named.starts_with(path) || Path::new(path).starts_with(named);
        !is_made && (include.is_empty() || include.iter().any(is_included))
    };
    collect(dir, "", &is_wanted, &limits, &mut files)?;
    for (path, text) in &libraries {
        let sha256 = Digest(Sha256::digest(text).into());
        files.push(FileEntry { path: path.clone(), size: text.len() as u64, sha256, executable: false });
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    let sha256 = manifest::index_digest(&files);
    let AppToml { runtime, flows, requests, .. } = app;
    let manifest = Manifest { format: MANIFEST_FORMAT, name, sha256, runtime, flows, requests, files };
    manifest::check(&manifest, &limits)?;
    let (digest, size) = write((dir, &libraries), &manifest, &limits, out)?;
    Ok(PackReport { manifest, digest, size })
}

fn read_app_toml(dir: &Path) -> Result<AppToml, ArchiveError> {
    let path = dir.join(APP_TOML);
    match fs::read_to_string(&path) {
        Ok(text) => app_toml::parse(&path, &text),
        Err(error) if error.kind() == ErrorKind::NotFound && dir.join(MAIN_TROY).exists() => {
            Ok(AppToml { runtime: TROY.to_owned(), ..AppToml::default() })
        }
        Err(error) if error.kind() == ErrorKind::NotFound && dir.is_dir() => {
            Err(ArchiveError::NoAppToml(dir.to_owned()))
        }
        Err(error) => Err(ArchiveError::io(path.display(), error)),
    }
}

fn build(dir: &Path, command: &[String]) -> Result<(), ArchiveError> {
    let Some((program, args)) = command.split_first() else { return Ok(()) };
    let failed = |why: String| ArchiveError::Build { command: command.join(" "), why };
    // Standard output is for the caller's results.
    match Command::new(program).args(args).current_dir(dir).stdout(io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(failed(status.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

fn app_name(dir: &Path, options: &PackOptions, app: &AppToml) -> Result<String, ArchiveError> {
    let wrong = |why| ArchiveError::AppToml { file: dir.join(APP_TOML), line: 1, why };
    let name = options.name.clone().or_else(|| app.name.clone());
    let name = name.map_or_else(|| folder_name(dir), Ok)?;
    check_name("app", &name).map_err(wrong)?;
    Ok(name)
}

fn folder_name(dir: &Path) -> Result<String, ArchiveError> {
    let folder = dir.canonicalize().map_err(|error| ArchiveError::io(dir.display(), error))?;
    let name = folder.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_', "-");
    Ok(name.trim_matches(['-', '_']).to_owned())
}

/// Finds and hashes the wanted files below `dir`. `prefix` is the path of `dir` inside the archive.
fn collect(
    dir: &Path,
    prefix: &str,
    is_wanted: &dyn Fn(&str) -> bool,
    limits: &Limits,
    files: &mut Vec<FileEntry>,
) -> Result<(), ArchiveError> {
    let unreadable = |source| ArchiveError::io(dir.display(), source);
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let name = entry.file_name();
        if name == LEFT_OUT || !is_wanted(&format!("{prefix}{}", name.display())) {
            continue;
        }
        let inside = [prefix.as_bytes(), name.as_encoded_bytes()].concat();
        let inside = path::check(&inside)?;
        let kind = entry.file_type().map_err(unreadable)?;
        if kind.is_dir() {
            collect(&entry.path(), &format!("{inside}/"), is_wanted, limits, files)?;
        } else if kind.is_file() {
            if files.len() as u64 >= limits.max_files {
                return Err(ArchiveError::TooManyFiles(limits.max_files));
            }
            files.push(hash(&entry.path(), inside)?);
        } else {
            return Err(refusal(kind, inside));
        }
    }
    Ok(())
}

fn refusal(kind: fs::FileType, inside: &str) -> ArchiveError {
    let path = inside.to_owned();
    let kind = match kind {
        kind if kind.is_symlink() => return ArchiveError::Symlink(path),
        kind if kind.is_fifo() => "a pipe",
        kind if kind.is_socket() => "a socket",
        kind if kind.is_block_device() => "a block device",
        _ => "a character device",
    };
    ArchiveError::SpecialFile { path, kind }
}

fn hash(path: &Path, inside: &str) -> Result<FileEntry, ArchiveError> {
    let unreadable = |source| ArchiveError::io(path.display(), source);
    let file = File::open(path).map_err(unreadable)?;
    let executable = file.metadata().map_err(unreadable)?.permissions().mode() & 0o111 != 0;
    let mut reader = Hashing::new(file);
    io::copy(&mut reader, &mut io::sink()).map_err(unreadable)?;
    let (sha256, size) = reader.finish();
    Ok(FileEntry { path: inside.to_owned(), size, sha256, executable })
}

fn write(
    (dir, libraries): (&Path, &Libraries),
    manifest: &Manifest,
    limits: &Limits,
    out: impl Write,
) -> Result<(Digest, u64), ArchiveError> {
    let mut json = serde_json::to_vec_pretty(manifest).expect("a manifest can always be written as JSON");
    json.push(b'\n');
    let size = json.len() as u64;
    if size > limits.max_manifest {
        return Err(ArchiveError::TooLarge { what: MANIFEST_NAME.to_owned(), limit: limits.max_manifest });
    }
    let unwritable = |source| ArchiveError::io("archive", source);
    let mut archive = Builder::new(Hashing::new(out));
    archive.append(&header(MANIFEST_NAME, size, false)?, json.as_slice()).map_err(unwritable)?;
    for file in &manifest.files {
        if let Some(text) = libraries.get(&file.path) {
            archive.append(&header(&file.path, file.size, false)?, text.as_bytes()).map_err(unwritable)?;
            continue;
        }
        let path = dir.join(&file.path);
        let failed = |source| ArchiveError::io(path.display(), source);
        // One byte more than expected is enough to see that the file has grown.
        let mut content = Hashing::new(File::open(&path).map_err(failed)?.take(file.size + 1));
        archive.append(&header(&file.path, file.size, file.executable)?, &mut content).map_err(failed)?;
        if content.finish().0 != file.sha256 {
            return Err(ArchiveError::Changed(file.path.clone()));
        }
    }
    let mut out = archive.into_inner().map_err(unwritable)?;
    out.flush().map_err(unwritable)?;
    let (digest, size) = out.finish();
    if size > limits.max_bytes {
        return Err(ArchiveError::TooLarge { what: "the archive".to_owned(), limit: limits.max_bytes });
    }
    Ok((digest, size))
}

/// A header without anything of this machine: no owner, no time, one of two modes.
fn header(path: &str, size: u64, executable: bool) -> Result<Header, ArchiveError> {
    let mut header = Header::new_ustar();
    header.set_path(path).map_err(|_| ArchiveError::BadPath {
        path: path.to_owned(),
        why: "the path is longer than a tar header can hold (155 bytes before a '/', 100 after it)",
    })?;
    header.set_entry_type(EntryType::Regular);
    header.set_size(size);
    header.set_mode(if executable { 0o755 } else { 0o644 });
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    Ok(header)
}
