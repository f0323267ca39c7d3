//! Why a directory cannot be packed, or an archive is refused.

use longshore_wire::Digest;
use std::io;
use std::path::PathBuf;

/// Why an archive is refused, or cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// What was read or written: a path, or `archive` for the stream.
        path: String,
        /// How.
        source: io::Error,
    },
    /// A file of another kind.
    #[error(
        "this is not an archive of an app: it is {0}; name the app's directory, or a file from `longshore app pack`"
    )]
    NotAnArchive(&'static str),
    /// A file of an unpacked archive differs from the manifest.
    #[error("'{0}' is damaged or missing")]
    Damaged(String),
    /// The bytes are not a tar archive.
    #[error("this is not a tar archive, or it is damaged: {0}")]
    Corrupt(String),
    /// The archive ends too early.
    #[error("the archive ends too early, after {0} bytes; send it again")]
    Truncated(u64),
    /// Something other than zeros follows the end mark.
    #[error("there is data after the archive's end mark, at byte {0}")]
    TrailingGarbage(u64),
    /// This is not the expected archive.
    #[error("the archive's SHA-256 is {actual}, expected {expected}; it was damaged or replaced on the way")]
    DigestMismatch {
        /// Expected.
        expected: Digest,
        /// Found.
        actual: Digest,
    },
    /// A file's content is not what the manifest says.
    #[error("file '{path}': SHA-256 is {actual}, the manifest says {expected}")]
    FileHashMismatch {
        /// The file.
        path: String,
        /// In the manifest.
        expected: Digest,
        /// Found.
        actual: Digest,
    },
    /// A file's length is not what the manifest says.
    #[error("file '{path}' has {actual} bytes, the manifest says {expected}")]
    SizeMismatch {
        /// The file.
        path: String,
        /// In the manifest.
        expected: u64,
        /// In the entry's header.
        actual: u64,
    },
    /// A file's mode is not what the manifest says.
    #[error("file '{0}': whether it is executable differs between archive and manifest")]
    ModeMismatch(String),
    /// A path with `..`.
    #[error("entry '{0}' leaves its directory with '..'")]
    PathTraversal(String),
    /// A path that begins with `/`.
    #[error("entry '{0}' has an absolute path")]
    AbsolutePath(String),
    /// Another path that is not allowed: not UTF-8, empty, too long, with `.`, a backslash or a control character.
    #[error("entry '{path}': {why}")]
    BadPath {
        /// The path, as far as it is text.
        path: String,
        /// What is wrong.
        why: &'static str,
    },
    /// A symbolic link about which archive and manifest disagree.
    #[error("'{0}' is a symbolic link that does not match the manifest")]
    Symlink(String),
    /// A symbolic link that leaves the app.
    #[error(
        "'{path}' is a symbolic link to {target:?}, outside the app; copy its target, or leave it out of `include`"
    )]
    LinkOutside {
        /// The link.
        path: String,
        /// Where it points.
        target: String,
    },
    /// A hard link.
    #[error("'{0}' is a hard link; archives hold only files and symbolic links")]
    HardLink(String),
    /// A device, pipe or socket.
    #[error("'{path}' is {kind}; archives hold only files and symbolic links")]
    SpecialFile {
        /// The entry.
        path: String,
        /// What it is.
        kind: &'static str,
    },
    /// A tar entry that archives do not use: a directory, a pax or GNU extension, a sparse file.
    #[error("entry '{path}' is of tar type {kind:?}, which archives do not use; make it with `longshore app pack`")]
    UnsupportedEntry {
        /// The entry.
        path: String,
        /// The type byte.
        kind: char,
    },
    /// The same path twice.
    #[error("'{0}' is in the archive twice")]
    Duplicate(String),
    /// One path is a file and also the directory of another.
    #[error("'{0}' is both a file and a directory")]
    FileAndFolder(String),
    /// An entry that is not in the manifest.
    #[error("'{0}' is in the archive but not in its manifest")]
    NotInManifest(String),
    /// A file of the manifest that is not there.
    #[error("'{0}' is in the manifest but not in the archive")]
    MissingFile(String),
    /// More bytes than allowed.
    #[error("{what} is larger than {limit} bytes")]
    TooLarge {
        /// The archive, a file or the manifest.
        what: String,
        /// The limit.
        limit: u64,
    },
    /// More files than allowed.
    #[error("the archive has more than {0} files")]
    TooManyFiles(u64),
    /// The first entry is not `app.json`.
    #[error("the archive does not begin with app.json; make it with `longshore app pack`")]
    ManifestMissing,
    /// `app.json` is not a manifest.
    #[error("app.json: {0}")]
    ManifestInvalid(String),
    /// The directory has no `app.toml`.
    #[error("{0} has no app.toml and no main.troy; every app needs one of them")]
    NoAppToml(PathBuf),
    /// `main.troy` is wrong, or the program that reads it is missing.
    #[error("cannot pack {file}: {why}")]
    Troy {
        /// Its path.
        file: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// `app.toml` is wrong.
    #[error("{file}:{line}: {why}")]
    AppToml {
        /// The file.
        file: PathBuf,
        /// Counted from 1.
        line: usize,
        /// What is wrong.
        why: String,
    },
    /// A template has a mistake.
    #[error(transparent)]
    Template(#[from] crate::template::TemplateError),
    /// The entry of a flow or a request is not a file of the app.
    #[error(
        "{of}: entry '{entry}' is not in the archive; name a file of the app, such as [\"./run.sh\", \"-v\"], or an installed program by its absolute path"
    )]
    EntryMissing {
        /// The flow or request.
        of: String,
        /// Its program.
        entry: String,
    },
    /// The entry of a flow or a request cannot be executed.
    #[error("{of}: entry '{entry}' is not executable; run chmod +x on it")]
    EntryNotExecutable {
        /// The flow or request.
        of: String,
        /// Its program.
        entry: String,
    },
    /// The file of a flow's image is not a file of the app.
    #[error("flow '{flow}': image '{image}' is not in the archive; write it with `docker save -o {image} NAME`")]
    ImageMissing {
        /// The flow.
        flow: String,
        /// The file.
        image: String,
    },
    /// The command `build` of `app.toml` has failed.
    #[error("the app's build command `{command}` failed: {why}")]
    Build {
        /// The command line.
        command: String,
        /// How it ended.
        why: String,
    },
    /// A file changed while it was packed.
    #[error("'{0}' changed while it was being packed; try again")]
    Changed(String),
    /// The directory to unpack to exists already.
    #[error("{0} exists already")]
    Exists(PathBuf),
}

impl ArchiveError {
    pub(crate) fn io(path: impl std::fmt::Display, source: io::Error) -> Self {
        Self::Io { path: path.to_string(), source }
    }
}
