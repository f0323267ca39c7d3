//! Tests for packing directories and unpacking archives.
#![allow(clippy::unwrap_used)]

use longshore_archive::{ArchiveError, Limits, PackOptions, PackReport, inspect, pack, remove, unpack};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use tempfile::TempDir;

/// A minimal `app.toml`.
const APP: &str = "name = \"greeter\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./greet.sh\"]\n";

/// Creates a minimal app directory.
fn app() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("app.toml"), APP).unwrap();
    write_script(&dir.path().join("greet.sh"), 0o755);
    fs::create_dir_all(dir.path().join("lib/deep")).unwrap();
    fs::write(dir.path().join("lib/deep/a.txt"), "deep").unwrap();
    fs::write(dir.path().join("lib/.hidden"), "").unwrap();
    fs::create_dir_all(dir.path().join(".git/objects")).unwrap();
    for omitted in [".git/HEAD", "lib/.DS_Store", "._greet.sh"] {
        fs::write(dir.path().join(omitted), "x").unwrap();
    }
    dir
}

fn write_script(path: &Path, mode: u32) {
    fs::write(path, "#!/bin/sh\n").unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn pack_to_vec(dir: &Path) -> Result<(PackReport, Vec<u8>), ArchiveError> {
    let mut bytes = Vec::new();
    pack(dir, &PackOptions::default(), &mut bytes).map(|report| (report, bytes))
}

/// Returns a file's permission bits.
fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o7777
}

#[test]
fn packing_is_reproducible() {
    let one = app();
    let other = app();
    // Creation order, timestamps and permission bits other than the executable bit must not matter.
    fs::remove_file(other.path().join("greet.sh")).unwrap();
    write_script(&other.path().join("greet.sh"), 0o700);
    fs::write(other.path().join("app.json"), "").unwrap();
    // Output of a previous and of a running `app pack .`.
    fs::write(other.path().join("greeter.tar"), pack_to_vec(one.path()).unwrap().1).unwrap();
    fs::write(other.path().join(format!("{}x", longshore_archive::TEMP_FILE_PREFIX)), "").unwrap();
    let (first, bytes) = pack_to_vec(one.path()).unwrap();
    let (second, again) = pack_to_vec(other.path()).unwrap();
    assert_eq!(bytes, again);
    assert_eq!((&first.manifest, first.digest), (&second.manifest, second.digest));
    let paths: Vec<&str> = first.manifest.files.iter().map(|file| file.path.as_str()).collect();
    assert_eq!(paths, ["app.toml", "greet.sh", "lib/.hidden", "lib/deep/a.txt"]);
    let inspection = inspect(&bytes[..], &Limits::default()).unwrap();
    assert_eq!((inspection.manifest, inspection.digest, inspection.size), (first.manifest, first.digest, first.size));
}

#[test]
fn an_unpacked_archive_is_complete_read_only_and_removable() {
    let (report, bytes) = pack_to_vec(app().path()).unwrap();
    let parent = tempfile::tempdir().unwrap();
    let manifest = unpack(&bytes[..], report.digest, &Limits::default(), parent.path(), "greeter").unwrap();
    assert_eq!(manifest, report.manifest);
    let dir = parent.path().join("greeter");
    assert_eq!(fs::read_to_string(dir.join("lib/deep/a.txt")).unwrap(), "deep");
    let modes = [("greet.sh", 0o555), ("app.json", 0o444), ("lib/deep/a.txt", 0o444), ("lib/deep", 0o555), ("", 0o555)];
    for (path, expected) in modes {
        assert_eq!(mode(&dir.join(path)), expected, "{path}");
    }
    assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1, "only the app's directory remains");
    let again = unpack(&bytes[..], report.digest, &Limits::default(), parent.path(), "greeter").unwrap_err();
    assert!(matches!(again, ArchiveError::Exists(_)), "{again:?}");
    remove(&dir).unwrap();
    remove(&dir).unwrap();
    assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
}

#[test]
fn name_option_overrides_the_app_name() {
    let options = PackOptions { name: Some("other".to_owned()), ..PackOptions::default() };
    let report = pack(app().path(), &options, &mut Vec::new()).unwrap();
    assert_eq!(report.manifest.name, "other");
    let options = PackOptions { name: Some("Not A Name".to_owned()), ..PackOptions::default() };
    pack(app().path(), &options, &mut Vec::new()).unwrap_err();
}

#[test]
fn outside_links_and_special_files_are_rejected_with_their_path() {
    let dir = app();
    symlink("/etc/passwd", dir.path().join("lib/link")).unwrap();
    assert!(matches!(pack_to_vec(dir.path()), Err(ArchiveError::LinkOutside { path, .. }) if path == "lib/link"));
    let dir = app();
    let _socket = UnixListener::bind(dir.path().join("socket")).unwrap();
    assert!(matches!(pack_to_vec(dir.path()), Err(ArchiveError::SpecialFile { path, .. }) if path == "socket"));
}

#[test]
fn flow_entry_must_exist_and_be_executable() {
    let dir = app();
    fs::set_permissions(dir.path().join("greet.sh"), Permissions::from_mode(0o644)).unwrap();
    assert!(matches!(pack_to_vec(dir.path()), Err(ArchiveError::EntryNotExecutable { .. })));
    fs::remove_file(dir.path().join("greet.sh")).unwrap();
    assert!(matches!(pack_to_vec(dir.path()), Err(ArchiveError::EntryMissing { .. })));
}

#[test]
fn directory_without_app_toml_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(pack_to_vec(dir.path()), Err(ArchiveError::NoAppToml(_))));
    assert!(matches!(pack_to_vec(&dir.path().join("nowhere")), Err(ArchiveError::Io { .. })));
}

#[test]
fn a_file_in_place_of_the_directory_is_rejected_with_the_directory_to_pass() {
    let dir = app();
    let error = pack_to_vec(&dir.path().join("app.toml")).unwrap_err().to_string();
    assert!(error.ends_with(&format!("pass the app's directory, such as '{}'", dir.path().display())), "{error}");
}

#[test]
fn only_paths_too_long_for_ustar_need_format_2() {
    let dir = app();
    let nested = dir.path().join("x".repeat(90)).join("y".repeat(60));
    fs::create_dir_all(&nested).unwrap();
    fs::write(nested.join("z".repeat(100)), "far").unwrap();
    let (report, bytes) = pack_to_vec(dir.path()).unwrap();
    assert_eq!(inspect(&bytes[..], &Limits::default()).unwrap().manifest, report.manifest);
    fs::write(nested.join("z".repeat(101)), "too far").unwrap();
    assert_eq!((report.manifest.format, pack_to_vec(dir.path()).unwrap().0.manifest.format), (1, 2));
}

#[test]
fn the_examples_can_be_packed() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    for name in ["greeter", "counter"] {
        let (report, bytes) = pack_to_vec(&examples.join(name)).unwrap();
        assert_eq!(report.manifest.name, name);
        inspect(&bytes[..], &Limits::default()).unwrap();
    }
}

/// Adds `count` empty files with paths of about 1 KB to an app.
fn add_long_paths(app: &Path, count: usize) {
    let dir = app.join(["d".repeat(250).as_str(); 4].join("/"));
    fs::create_dir_all(&dir).unwrap();
    for number in 0..count {
        fs::write(dir.join(number.to_string()), "").unwrap();
    }
}

#[test]
fn only_a_long_file_list_needs_format_3_and_level_9() {
    let dir = app();
    add_long_paths(dir.path(), 800);
    assert_eq!(pack_to_vec(dir.path()).unwrap().0.manifest.format, 2);
    add_long_paths(dir.path(), 1000);
    let (report, bytes) = pack_to_vec(dir.path()).unwrap();
    let target = tempfile::tempdir().unwrap();
    let mut manifest = unpack(&bytes[..], report.digest, &Limits::default(), target.path(), "app").unwrap();
    longshore_archive::verify(&target.path().join("app"), &Limits::default(), None).unwrap();
    remove(&target.path().join("app")).unwrap();
    assert_eq!(manifest, report.manifest);
    // An older worker would be offered this manifest, but could not read it.
    let mislabelled = serde_json::to_vec(&longshore_wire::app::Manifest { format: 2, ..report.manifest }).unwrap();
    let parsed = longshore_archive::parse_manifest(&mislabelled, &Limits::default());
    assert!(matches!(parsed, Err(ArchiveError::TooLarge { .. })));
    manifest.omit_files();
    assert_eq!((manifest.format, manifest.level(), manifest.files.len()), (3, 9, 0));
}

#[test]
fn oversized_app_error_names_the_largest_directories() {
    let dir = app();
    for name in ["lib/deep/a", "lib/deep/b"] {
        fs::File::create(dir.path().join(name)).unwrap().set_len(4200 << 20).unwrap();
    }
    let error = pack_to_vec(dir.path()).unwrap_err().to_string();
    assert!(error.contains("the largest directories are lib/deep (8401 MiB)"), "{error}");
}

#[test]
fn interpreter_of_a_virtual_environment_is_packed_as_a_copy() {
    let dir = app();
    let system = tempfile::tempdir().unwrap();
    write_script(&system.path().join("python3.11"), 0o755);
    fs::create_dir_all(dir.path().join("venv/bin")).unwrap();
    symlink(system.path().join("python3.11"), dir.path().join("venv/bin/python3")).unwrap();
    symlink("python3", dir.path().join("venv/bin/python")).unwrap();
    assert!(matches!(pack_to_vec(dir.path()), Err(ArchiveError::LinkOutside { .. })));
    fs::write(dir.path().join("venv/pyvenv.cfg"), "").unwrap();
    let files = pack_to_vec(dir.path()).unwrap().0.manifest.files;
    let in_bin = files.iter().filter(|file| file.path.starts_with("venv/bin/"));
    let in_bin: Vec<_> = in_bin.map(|file| (file.link.as_deref(), file.executable)).collect();
    assert_eq!(in_bin, [(Some("python3"), false), (None, true)]);
}

#[test]
fn a_directory_whose_name_has_no_ascii_letter_needs_another_name_for_the_app() {
    let dir = tempfile::tempdir().unwrap();
    let app = dir.path().join("店");
    fs::create_dir(&app).unwrap();
    fs::write(app.join("compose.yaml"), "services: {}").unwrap();
    let error = pack_to_vec(&app).unwrap_err().to_string();
    assert!(error.contains("店; give that a short name with ASCII letters"), "{error}");
}
