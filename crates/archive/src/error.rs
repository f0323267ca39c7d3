//! Errors from packing, verifying and unpacking archives.

use longshore_wire::Digest;
use std::io;
use std::path::PathBuf;

/// An error from packing, verifying or unpacking an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// A file path, or `archive` for the archive stream.
        path: String,
        source: io::Error,
    },
    /// The file is of another type, which the string describes.
    /// The file is not a Longshore archive. The value describes what it is instead.
    #[error(
        "the file is not an archive created by Longshore: it is {0}; pass the app's directory, or a file from `longshore app pack`"
    )]
    NotAnArchive(&'static str),
    /// A file of an unpacked archive differs from the manifest.
    #[error("file '{0}' is corrupt or missing in the unpacked archive")]
    CorruptFile(String),
    /// The bytes are not a tar archive.
    #[error("the file is not a tar archive, or is corrupt: {0}")]
    Corrupt(String),
    /// The archive ends prematurely, after this many bytes.
    #[error("the archive is truncated after {0} bytes; upload it again")]
    Truncated(u64),
    /// Non-zero data follows the end-of-archive marker, at this byte offset.
    #[error("unexpected data after the end-of-archive marker, at byte {0}")]
    TrailingGarbage(u64),
    /// The digest of the whole archive differs from the expected one.
    #[error("the archive's SHA-256 is {actual}, expected {expected}; it was corrupted or replaced in transit")]
    DigestMismatch { expected: Digest, actual: Digest },
    /// A file's content does not match the manifest.
    #[error("file '{path}': SHA-256 is {actual}, but the manifest lists {expected}")]
    FileHashMismatch { path: String, expected: Digest, actual: Digest },
    /// The size in a file's tar header does not match the manifest.
    #[error("file '{path}' has {actual} bytes, but the manifest lists {expected}")]
    SizeMismatch { path: String, expected: u64, actual: u64 },
    /// A file's executable bit does not match the manifest.
    #[error("file '{0}': the executable bit does not match the manifest")]
    ModeMismatch(String),
    /// A path contains `..`.
    #[error("entry '{0}' escapes the archive with '..'")]
    PathTraversal(String),
    /// A path starts with `/`.
    #[error("entry '{0}' has an absolute path")]
    AbsolutePath(String),
    /// A path is empty, too long or not UTF-8, or contains a `.` component, a backslash or a control character.
    #[error("entry '{path}': {reason}")]
    BadPath {
        /// The path, converted lossily to UTF-8.
        path: String,
        reason: &'static str,
    },
    /// A symbolic link differs between the archive and the manifest.
    #[error("'{0}' is a symbolic link that does not match the manifest")]
    Symlink(String),
    /// A symbolic link points outside the app.
    /// The symbolic link at `path` points to `target`, which is outside the app.
    #[error(
        "'{path}' is a symbolic link to {target:?}, outside the app; copy its target, or leave it out with `exclude`"
    )]
    LinkOutside { path: String, target: String },
    /// The entry at this path is a hard link, which archives do not support.
    #[error("'{0}' is a hard link; archives can contain only files and symbolic links")]
    HardLink(String),
    /// A device, pipe or socket.
    #[error("'{path}' is {kind}; archives can contain only files and symbolic links")]
    SpecialFile { path: String, kind: &'static str },
    /// A tar entry of an unsupported type: a directory, a pax or GNU extension, or a sparse file.
    #[error("entry '{path}' has the unsupported tar type {kind:?}; create the archive with `longshore app pack`")]
    UnsupportedEntry {
        path: String,
        /// The type flag of the tar header.
        kind: char,
    },
    /// This path occurs twice in the archive.
    #[error("'{0}' is in the archive twice")]
    Duplicate(String),
    /// A path is both a file and the parent directory of another entry.
    #[error("'{0}' is both a file and a directory")]
    FileAndDir(String),
    /// This path is in the archive, but not in its manifest.
    #[error("'{0}' is in the archive but not in its manifest")]
    NotInManifest(String),
    /// This path is in the manifest, but not in the archive.
    #[error("'{0}' is in the manifest but not in the archive")]
    MissingFile(String),
    /// The archive, a file or the manifest exceeds its size limit.
    #[error("{what} is larger than {limit} bytes")]
    TooLarge { what: String, limit: u64 },
    /// The archive has more files than this limit.
    #[error("the archive has more than {0} files")]
    TooManyFiles(u64),
    /// The directory that is being packed exceeds a limit.
    #[error(
        "the app {problem}; the largest directories are {largest}. Remove what it does not need, or list what it needs in `include` of app.toml"
    )]
    AppTooLarge {
        /// The limit that is exceeded, such as `has more than 200000 files`.
        problem: String,
        /// The directories that contribute most, each with its amount.
        largest: String,
    },
    /// The first entry is not `app.json`.
    #[error("the archive does not start with app.json; create it with `longshore app pack`")]
    ManifestMissing,
    /// `app.json` cannot be parsed or fails validation.
    #[error("app.json: {0}")]
    ManifestInvalid(String),
    /// The directory has no `app.toml`.
    #[error("{0} has no app.toml, compose.yaml or main.troy; every app needs one of them")]
    NoAppToml(PathBuf),
    /// A file, such as `compose.yaml`, was given in place of the app's directory.
    #[error("{file} is a file; pass the app's directory, such as '{dir}'")]
    NotADirectory { file: PathBuf, dir: PathBuf },
    /// `main.troy` is invalid, or the `longshore-flow` binary that parses it is missing.
    #[error("cannot pack {file}: {reason}")]
    Troy { file: PathBuf, reason: String },
    /// A flow's Compose project is invalid or cannot be built, or Compose is missing.
    #[error("cannot pack the Compose project of flow '{flow}': {reason}")]
    Compose { flow: String, reason: crate::ProjectError },
    /// The app has no name, and that of its directory does not yield one.
    #[error(
        "cannot name the app after its directory {0}; give that a short name with ASCII letters, set `name` in app.toml, or deploy with --name"
    )]
    NoAppName(PathBuf),
    /// `app.toml` is invalid.
    #[error("{file}:{line}: {reason}")]
    AppToml {
        file: PathBuf,
        /// The 1-based line number.
        line: usize,
        reason: String,
    },
    /// A template is invalid.
    #[error(transparent)]
    Template(#[from] crate::template::TemplateError),
    /// The entry of a flow or a request is not a file of the app.
    /// The executable that an `entry` command line names is not in the archive.
    #[error(
        "{declared_by}: entry '{entry}' is not in the archive; specify a file of the app, such as [\"./run.sh\", \"-v\"], or the absolute path of an installed executable"
    )]
    EntryMissing {
        /// The flow, request or health check that declares the entry.
        declared_by: String,
        entry: String,
    },
    /// The entry of a flow or a request cannot be executed.
    #[error("{declared_by}: entry '{entry}' is not executable; run chmod +x on it")]
    EntryNotExecutable {
        /// The flow, request or health check that declares the entry.
        declared_by: String,
        entry: String,
    },
    /// A flow's image file is not in the archive.
    #[error("flow '{flow}': image '{image}' is not in the archive; create it with `docker save -o {image} NAME`")]
    ImageMissing { flow: String, image: String },
    /// The `build` command of `app.toml` failed.
    #[error("the app's build command `{command}` failed: {reason}")]
    Build {
        command: String,
        /// The exit status, or the error that prevented the command from starting.
        reason: String,
    },
    /// The file at this path changed while it was being packed.
    #[error("'{0}' changed while it was being packed; try again")]
    Changed(String),
    #[error(
        "'{0}' is a git submodule that was never fetched; run `git submodule update --init --recursive`, or leave it out with `exclude`"
    )]
    MissingSubmodule(String),
    #[error("'{0}' is a Git LFS pointer, and not the file itself; run `git lfs pull`, or leave it out with `exclude`")]
    LfsPointer(String),
    /// Packing would leak a file, or give a wrong result. The message says what to write or to change.
    #[error("{0}")]
    Refused(String),
    /// The target directory already exists.
    #[error("{0} already exists")]
    Exists(PathBuf),
}

impl ArchiveError {
    pub(crate) fn io(path: impl std::fmt::Display, source: io::Error) -> Self {
        Self::Io { path: path.to_string(), source }
    }
}
