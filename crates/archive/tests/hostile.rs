//! Malicious and malformed archives. `inspect` and `unpack` must reject each with the specific error, leave nothing on
//! disk, and write nothing outside the target directory.
#![allow(clippy::unwrap_used)]

use longshore_archive::{ArchiveError, Limits, inspect, unpack};
use longshore_wire::Digest;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

/// The content of the executable in the test archives.
const SCRIPT: &[u8] = b"#!/bin/sh\necho hello\n";
/// The content of the data file in the test archives.
const DATA: &[u8] = b"some data";

fn digest(bytes: &[u8]) -> Digest {
    Digest(Sha256::digest(bytes).into())
}

/// Returns the manifest entry for a file.
fn manifest_entry(path: &str, content: &[u8], executable: bool) -> Value {
    json!({"path": path, "size": content.len(), "sha256": digest(content), "executable": executable})
}

/// Returns a manifest with a correct index digest.
fn manifest(files: &[Value]) -> Vec<u8> {
    let index: String = files
        .iter()
        .map(|file| {
            let mode = if file["link"].is_string() {
                'l'
            } else if file["executable"] == true {
                'x'
            } else {
                '-'
            };
            let text = |key: &str| file[key].as_str().unwrap().to_owned();
            format!("{}\0{}\0{mode}\0{}\n", text("path"), file["size"], text("sha256"))
        })
        .collect();
    let flows = json!({"main": {"entry": ["./run.sh"], "args": {}}});
    let format = if files.iter().any(|file| file["link"].is_string()) { 2 } else { 1 };
    let document = json!({"format": format, "name": "app", "sha256": digest(index.as_bytes()), "runtime": "exec", "flows": flows, "files": files});
    serde_json::to_vec(&document).unwrap()
}

/// Builds an arbitrary tar file, entry by entry.
#[derive(Default)]
struct TarBuilder(Vec<u8>);

impl TarBuilder {
    /// Appends an entry. The path is copied unchecked, so it may be absolute or contain `..`.
    fn entry(mut self, kind: EntryType, path: &str, mode: u32, content: &[u8]) -> Self {
        let mut header = Header::new_ustar();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(content.len() as u64);
        header.set_cksum();
        self.0.extend_from_slice(header.as_bytes());
        self.content(content)
    }

    /// Appends `content`, padded to whole 512-byte blocks.
    fn content(mut self, content: &[u8]) -> Self {
        self.0.extend_from_slice(content);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    fn file(self, path: &str, content: &[u8]) -> Self {
        self.entry(EntryType::Regular, path, 0o644, content)
    }

    /// Appends a symbolic or hard link.
    fn link(mut self, kind: EntryType, path: &str, target: &str) -> Self {
        let mut header = Header::new_ustar();
        header.set_path(path).unwrap();
        header.set_link_name(target).unwrap();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_cksum();
        self.0.extend_from_slice(header.as_bytes());
        self
    }

    /// Appends the end-of-archive marker and returns the bytes.
    fn finish(mut self) -> Vec<u8> {
        self.0.resize(self.0.len() + 1024, 0);
        self.0
    }
}

/// The manifest entries of a valid archive.
fn valid_files() -> [Value; 2] {
    [manifest_entry("data/a.txt", DATA, false), manifest_entry("run.sh", SCRIPT, true)]
}

/// A valid archive without its end-of-archive marker.
fn valid_tar() -> TarBuilder {
    TarBuilder::default().file("app.json", &manifest(&valid_files())).file("data/a.txt", DATA).entry(
        EntryType::Regular,
        "run.sh",
        0o755,
        SCRIPT,
    )
}

/// Lists a directory recursively.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.symlink_metadata().unwrap().is_dir() {
            paths.extend(tree(&path));
        }
        paths.push(path);
    }
    paths
}

/// Asserts that `unpack` and `inspect` both reject `bytes` and leave the disk unchanged. The expected digest is
/// correct, so the error must come from the validation under test.
fn assert_rejected_with_limits(bytes: &[u8], limits: &Limits) -> ArchiveError {
    let outer = tempfile::tempdir().unwrap();
    let parent = outer.path().join("apps");
    fs::create_dir(&parent).unwrap();
    let error = unpack(bytes, digest(bytes), limits, &parent, "app").unwrap_err();
    assert_eq!(tree(outer.path()), std::slice::from_ref(&parent), "{error}");
    let inspected = inspect(bytes, limits).unwrap_err();
    assert_eq!(inspected.to_string(), error.to_string());
    error
}

/// Like `assert_rejected_with_limits`, with the default limits.
fn rejection_error(bytes: &[u8]) -> ArchiveError {
    assert_rejected_with_limits(bytes, &Limits::default())
}

/// Asserts that the archive is rejected with an error that matches the pattern.
macro_rules! assert_rejected {
    ($bytes:expr, $variant:pat $(if $guard:expr)?) => {
        let error = rejection_error(&$bytes);
        assert!(matches!(&error, $variant $(if $guard)?), "{error:?}");
    };
}

#[test]
fn a_correct_archive_is_accepted() {
    let bytes = valid_tar().finish();
    let inspection = inspect(&bytes[..], &Limits::default()).unwrap();
    assert_eq!((inspection.digest, inspection.size), (digest(&bytes), bytes.len() as u64));
    // Other writers pad to whole records.
    let padded = [bytes, vec![0; 9216]].concat();
    inspect(&padded[..], &Limits::default()).unwrap();
}

#[test]
fn rejects_corrupt_header() {
    let mut bytes = valid_tar().finish();
    bytes[100] ^= 1;
    assert_rejected!(bytes, ArchiveError::Corrupt(_));
    assert_rejected!(vec![0xff; 4096], ArchiveError::NotAnArchive(_));
}

#[test]
fn rejects_archive_digest_mismatch() {
    let outer = tempfile::tempdir().unwrap();
    let bytes = valid_tar().finish();
    let error = unpack(&bytes[..], digest(b"another"), &Limits::default(), outer.path(), "app").unwrap_err();
    assert!(matches!(error, ArchiveError::DigestMismatch { actual, .. } if actual == digest(&bytes)), "{error:?}");
    assert!(tree(outer.path()).is_empty());
}

#[test]
fn rejects_file_hash_mismatch() {
    let bytes =
        TarBuilder::default().file("app.json", &manifest(&valid_files())).file("data/a.txt", b"some dat4").finish();
    assert_rejected!(bytes, ArchiveError::FileHashMismatch { path, .. } if path == "data/a.txt");
}

#[test]
fn rejects_file_size_mismatch() {
    let bytes = TarBuilder::default()
        .file("app.json", &manifest(&valid_files()))
        .file("data/a.txt", b"16 bytes of data")
        .finish();
    assert_rejected!(bytes, ArchiveError::SizeMismatch { expected: 9, actual: 16, .. });
}

#[test]
fn rejects_file_mode_mismatch() {
    let bytes = TarBuilder::default().file("app.json", &manifest(&valid_files())).file("run.sh", SCRIPT).finish();
    assert_rejected!(bytes, ArchiveError::ModeMismatch(_));
}

#[test]
fn rejects_path_traversal() {
    assert_rejected!(valid_tar().file("../evil", b"x").finish(), ArchiveError::PathTraversal(_));
    assert_rejected!(valid_tar().file("data/../../evil", b"x").finish(), ArchiveError::PathTraversal(_));
    let listed_too = [manifest_entry("../evil", DATA, false), manifest_entry("run.sh", SCRIPT, true)];
    let bytes = TarBuilder::default().file("app.json", &manifest(&listed_too)).file("../evil", DATA).finish();
    assert_rejected!(bytes, ArchiveError::PathTraversal(_));
}

#[test]
fn rejects_absolute_path() {
    let outside = tempfile::tempdir().unwrap();
    let path = outside.path().join("evil");
    let path = path.to_str().unwrap();
    let files = [manifest_entry(path, DATA, false), manifest_entry("run.sh", SCRIPT, true)];
    let bytes = TarBuilder::default().file("app.json", &manifest(&files)).file(path, DATA).finish();
    assert_rejected!(bytes, ArchiveError::AbsolutePath(_));
    assert_rejected!(valid_tar().file(path, DATA).finish(), ArchiveError::AbsolutePath(_));
    assert!(tree(outside.path()).is_empty());
}

#[test]
fn rejects_invalid_path() {
    assert_rejected!(valid_tar().file("a\nb", b"x").finish(), ArchiveError::BadPath { .. });
    assert_rejected!(valid_tar().file("./run.sh", b"x").finish(), ArchiveError::BadPath { .. });
}

#[test]
fn rejects_symlink_escape() {
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().to_str().unwrap();
    // The classic attack: a link to an outside directory, followed by a file written through the link.
    let files = [manifest_entry("data/a.txt", DATA, false), manifest_entry("run.sh", SCRIPT, true)];
    let bytes = TarBuilder::default()
        .file("app.json", &manifest(&files))
        .link(EntryType::Symlink, "data", target)
        .file("data/a.txt", DATA)
        .finish();
    assert_rejected!(bytes, ArchiveError::Symlink(_));
    assert!(tree(outside.path()).is_empty());
}

#[test]
fn listed_links_stay_inside_and_match_their_entries() {
    let with = |links: &[(&str, &str)]| {
        let mut files = valid_files().to_vec();
        for (path, target) in links {
            files.push(manifest_entry(path, target.as_bytes(), false));
            files.last_mut().unwrap()["link"] = json!(target);
        }
        TarBuilder::default().file("app.json", &manifest(&files))
    };
    for target in ["/outside", "..", "here/.."] {
        assert_rejected!(with(&[("here", "."), ("out", target)]).finish(), ArchiveError::LinkOutside { .. });
    }
    assert_rejected!(with(&[("here", "."), ("here/out", "..")]).finish(), ArchiveError::FileAndDir(_));
    let one = || with(&[("link", "data")]);
    assert_rejected!(one().link(EntryType::Symlink, "link", "..").finish(), ArchiveError::Symlink(_));
    assert_rejected!(one().file("link", b"data").finish(), ArchiveError::Symlink(_));
    let named =
        |name: &[u8]| one().entry(EntryType::GNULongName, "long", 0o644, name).file("data/a.txt", DATA).finish();
    assert_rejected!(named(b"../evil"), ArchiveError::PathTraversal(_));
    assert_rejected!(named(&[b'a'; 5000]), ArchiveError::UnsupportedEntry { .. });
}

#[test]
fn rejects_hard_link() {
    assert_rejected!(valid_tar().link(EntryType::Link, "passwd", "/etc/passwd").finish(), ArchiveError::HardLink(_));
}

#[test]
fn rejects_devices_and_pipes() {
    for kind in [EntryType::Char, EntryType::Block, EntryType::Fifo] {
        assert_rejected!(valid_tar().entry(kind, "device", 0o666, b"").finish(), ArchiveError::SpecialFile { .. });
    }
}

#[test]
fn rejects_extension_headers() {
    // Each of these could claim a name or sparse regions of gigabytes, so none is interpreted.
    for kind in [
        EntryType::GNULongName,
        EntryType::GNULongLink,
        EntryType::GNUSparse,
        EntryType::XHeader,
        EntryType::XGlobalHeader,
        EntryType::Directory,
        EntryType::Continuous,
    ] {
        assert_rejected!(
            valid_tar().entry(kind, "more", 0o644, b"30 path=../evil\n").finish(),
            ArchiveError::UnsupportedEntry { .. }
        );
        assert_rejected!(
            TarBuilder::default().entry(kind, "app.json", 0o644, b"x").finish(),
            ArchiveError::UnsupportedEntry { .. }
        );
    }
}

#[test]
fn rejects_duplicate_entry() {
    assert_rejected!(valid_tar().file("data/a.txt", DATA).finish(), ArchiveError::Duplicate(_));
    assert_rejected!(valid_tar().file("app.json", b"{}").finish(), ArchiveError::Duplicate(_));
    let twice = [manifest_entry("run.sh", SCRIPT, true), manifest_entry("run.sh", SCRIPT, true)];
    assert_rejected!(TarBuilder::default().file("app.json", &manifest(&twice)).finish(), ArchiveError::Duplicate(_));
}

#[test]
fn rejects_path_that_is_both_file_and_directory() {
    let files = [
        manifest_entry("data", DATA, false),
        manifest_entry("data/a.txt", DATA, false),
        manifest_entry("run.sh", SCRIPT, true),
    ];
    assert_rejected!(TarBuilder::default().file("app.json", &manifest(&files)).finish(), ArchiveError::FileAndDir(_));
}

#[test]
fn rejects_file_not_in_manifest() {
    assert_rejected!(valid_tar().file("extra", b"x").finish(), ArchiveError::NotInManifest(_));
}

#[test]
fn rejects_missing_file() {
    let bytes = TarBuilder::default().file("app.json", &manifest(&valid_files())).file("data/a.txt", DATA).finish();
    assert_rejected!(bytes, ArchiveError::MissingFile(path) if path == "run.sh");
}

#[test]
fn rejects_oversized_content() {
    let small = |max_bytes, max_file, max_manifest| Limits {
        max_bytes,
        max_file_bytes: max_file,
        max_manifest_bytes: max_manifest,
        ..Limits::default()
    };
    let bytes = valid_tar().finish();
    let defaults = Limits::default();
    for (limits, what) in [
        (small(2000, defaults.max_file_bytes, defaults.max_manifest_bytes), "the archive"),
        (small(defaults.max_bytes, 15, defaults.max_manifest_bytes), "file 'run.sh'"),
        (small(defaults.max_bytes, defaults.max_file_bytes, 100), "app.json"),
    ] {
        let error = assert_rejected_with_limits(&bytes, &limits);
        assert!(matches!(&error, ArchiveError::TooLarge { what: found, .. } if found == what), "{error:?}");
    }
    // Excessive zero padding after the end-of-archive marker.
    let bomb = [bytes.clone(), vec![0; 1 << 20]].concat();
    let error = assert_rejected_with_limits(&bomb, &small(bytes.len() as u64 + 4096, 1 << 20, 1 << 20));
    assert!(matches!(error, ArchiveError::TooLarge { .. }), "{error:?}");
}

#[test]
fn a_huge_size_allocates_nothing() {
    // The header claims 8 EiB using the base-256 extension. The manifest below claims a similar size.
    let mut header = Header::new_gnu();
    header.set_path("app.json").unwrap();
    header.set_entry_type(EntryType::Regular);
    header.set_size(i64::MAX as u64);
    header.set_cksum();
    assert_rejected!(header.as_bytes()[..], ArchiveError::TooLarge { .. });
    let mut file = manifest_entry("run.sh", SCRIPT, true);
    file["size"] = json!(u64::MAX);
    assert_rejected!(
        TarBuilder::default().file("app.json", &manifest(&[file])).finish(),
        ArchiveError::TooLarge { .. }
    );
}

#[test]
fn rejects_too_many_files() {
    let limits = Limits { max_files: 1, ..Limits::default() };
    let error = assert_rejected_with_limits(&valid_tar().finish(), &limits);
    assert!(matches!(error, ArchiveError::TooManyFiles(1)), "{error:?}");
}

#[test]
fn rejects_truncation_at_any_offset() {
    let bytes = valid_tar().finish();
    // This includes cuts at entry boundaries and inside the end-of-archive marker.
    assert_rejected!(bytes[..0], ArchiveError::NotAnArchive("empty"));
    for length in (128..bytes.len()).step_by(128).chain([bytes.len() - 1]) {
        let error = rejection_error(&bytes[..length]);
        assert!(matches!(error, ArchiveError::Truncated(at) if at == length as u64), "{length}: {error:?}");
    }
}

#[test]
fn rejects_trailing_garbage() {
    let mut bytes = valid_tar().finish();
    bytes.extend_from_slice(b"more");
    assert_rejected!(bytes, ArchiveError::TrailingGarbage(_));
    // A second archive after a single block of zeros.
    let mut second = valid_tar().0;
    second.resize(second.len() + 512, 0);
    second.extend(valid_tar().finish());
    assert_rejected!(second, ArchiveError::TrailingGarbage(_));
}

#[test]
fn rejects_missing_manifest() {
    assert_rejected!(TarBuilder::default().finish(), ArchiveError::ManifestMissing);
    assert_rejected!(TarBuilder::default().file("run.sh", SCRIPT).finish(), ArchiveError::ManifestMissing);
}

#[test]
fn rejects_invalid_manifest() {
    let with = |change: fn(&mut Value)| {
        let mut value: Value = serde_json::from_slice(&manifest(&valid_files())).unwrap();
        change(&mut value);
        TarBuilder::default().file("app.json", value.to_string().as_bytes()).finish()
    };
    assert_rejected!(TarBuilder::default().file("app.json", b"{not json").finish(), ArchiveError::ManifestInvalid(_));
    assert_rejected!(with(|value| value["format"] = json!(5)), ArchiveError::ManifestInvalid(_));
    assert_rejected!(with(|value| value["name"] = json!("../app")), ArchiveError::ManifestInvalid(_));
    assert_rejected!(with(|value| value["sha256"] = json!(Digest([0; 32]))), ArchiveError::ManifestInvalid(_));
    assert_rejected!(with(|value| value["colour"] = json!("red")), ArchiveError::ManifestInvalid(_));
    assert_rejected!(with(|value| value["flows"] = json!({})), ArchiveError::ManifestInvalid(_));
    assert_rejected!(with(|value| value["flows"]["main"]["entry"] = json!([])), ArchiveError::ManifestInvalid(_));
}

#[test]
fn rejects_missing_or_non_executable_entry() {
    let with = |executable: &str| {
        let mut value: Value = serde_json::from_slice(&manifest(&valid_files())).unwrap();
        value["flows"]["main"]["entry"] = json!([executable]);
        TarBuilder::default().file("app.json", value.to_string().as_bytes()).finish()
    };
    assert_rejected!(with("sh"), ArchiveError::EntryMissing { .. });
    assert_rejected!(with("data/a.txt"), ArchiveError::EntryNotExecutable { .. });
}

#[test]
fn read_error_leaves_no_files() {
    /// A reader that returns an I/O error when the inner reader reaches EOF.
    struct FailAtEof<R>(R);
    impl<R: Read> Read for FailAtEof<R> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            match self.0.read(buffer)? {
                0 => Err(io::Error::other("connection lost")),
                count => Ok(count),
            }
        }
    }
    let outer = tempfile::tempdir().unwrap();
    let bytes = valid_tar().finish();
    let half = io::BufReader::new(FailAtEof(&bytes[..2000]));
    let error = unpack(half, digest(&bytes), &Limits::default(), outer.path(), "app").unwrap_err();
    assert!(matches!(error, ArchiveError::Io { .. }), "{error:?}");
    assert!(tree(outer.path()).is_empty());
}

#[test]
fn invalid_target_directory_name_is_rejected() {
    let outer = tempfile::tempdir().unwrap();
    let bytes = valid_tar().finish();
    for name in ["../app", "a/b", "", ".", ".hidden", "/abs"] {
        unpack(&bytes[..], digest(&bytes), &Limits::default(), outer.path(), name).unwrap_err();
    }
    assert!(tree(outer.path()).is_empty());
}

/// Flipping any byte of a valid archive is detected. If the byte is in an unused field (uid, mtime), the archive's
/// digest still differs.
#[test]
fn any_flipped_byte_is_detected() {
    let original = valid_tar().finish();
    let outer = tempfile::tempdir().unwrap();
    for offset in (0..original.len()).step_by(7) {
        let mut bytes = original.clone();
        bytes[offset] ^= 0x41;
        unpack(&bytes[..], digest(&original), &Limits::default(), outer.path(), "app").unwrap_err();
    }
    assert!(tree(outer.path()).is_empty());
}

proptest::proptest! {
    #[test]
    fn random_input_never_panics(noise in proptest::collection::vec(proptest::num::u8::ANY, 0..2048), cut in 0..4000_usize) {
        inspect(&noise[..], &Limits::default()).unwrap_err();
        let mut bytes = valid_tar().finish();
        bytes.truncate(cut.min(bytes.len() - 1));
        bytes.extend(noise);
        let _ = inspect(&bytes[..], &Limits::default());
    }
}
