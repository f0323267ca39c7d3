//! Realistic project directories (links, long names, empty directories, files from Windows), and repair after
//! unpacking.
#![allow(clippy::unwrap_used)]

use longshore_archive::{ArchiveError, Limits, PackOptions, PackReport, inspect, pack, remove, repair, unpack, verify};
use longshore_wire::level::{DURABLE_WORKERS, FIRST};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

/// A minimal `app.toml`.
const APP: &str = "[flows.main]\nentry = [\"./run\"]\n";

/// A temporary directory with an app's source in `shop/`, and its unpacked archive in `out/`.
struct Project(tempfile::TempDir);

impl Project {
    fn new() -> Self {
        let project = Self(tempfile::tempdir().unwrap());
        project.write("app.toml", APP, 0o644);
        project.write("run", "#!/bin/sh\n", 0o755);
        project
    }

    /// Resolves a path within the app's source, and creates its parent directories.
    fn path(&self, path: &str) -> PathBuf {
        let path = self.0.path().join("shop").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>, mode: u32) {
        fs::write(self.path(path), content).unwrap();
        chmod(&self.path(path), mode);
    }

    fn pack(&self) -> Result<(PackReport, Vec<u8>), ArchiveError> {
        let mut bytes = Vec::new();
        pack(&self.path(""), &PackOptions::default(), &mut bytes).map(|report| (report, bytes))
    }

    /// Packs the app and unpacks it again. Returns the pack report and the unpacked directory.
    fn unpack(&self) -> (PackReport, PathBuf) {
        let (report, bytes) = self.pack().unwrap();
        unpack(&bytes[..], report.digest, &Limits::default(), self.0.path(), "out").unwrap();
        (report, self.0.path().join("out"))
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        remove(&self.0.path().join("out")).unwrap();
    }
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn links_inside_the_app_are_preserved() {
    let project = Project::new();
    project.write("modules/serve/cli.js", "served", 0o755);
    fs::remove_file(project.path("run")).unwrap();
    symlink("../serve/cli.js", project.path("modules/.bin/serve")).unwrap();
    symlink("./modules/.bin/", project.path("bin")).unwrap();
    symlink("bin/serve", project.path("run")).unwrap();
    symlink(project.path("run"), project.path("modules/absolute")).unwrap();
    symlink("bin/../serve", project.path("detour")).unwrap();
    symlink(".", project.path("here")).unwrap();
    let (report, out) = project.unpack();
    assert_eq!((report.manifest.level(), report.warnings), (DURABLE_WORKERS, vec![]));
    assert_eq!(fs::read_link(out.join("modules/.bin/serve")).unwrap(), Path::new("../serve/cli.js"));
    fs::remove_dir_all(project.path("")).unwrap();
    for path in ["run", "modules/absolute", "detour/cli.js", "here/here/run"] {
        assert_eq!(fs::read_to_string(out.join(path)).unwrap(), "served", "{path}");
    }
}

#[test]
fn link_escaping_through_another_link_is_rejected() {
    let project = Project::new();
    symlink(".", project.path("here")).unwrap();
    symlink("here/..", project.path("out")).unwrap();
    assert!(matches!(project.pack(), Err(ArchiveError::LinkOutside { path, .. }) if path == "out"));
}

#[test]
fn long_names_are_preserved_and_readable_by_other_tar_readers() {
    let project = Project::new();
    let paths = ["港".repeat(85), "deeper/".repeat(90) + "file", "x".repeat(97) + "/..y" + &"z".repeat(120)];
    for path in &paths {
        project.write(path, path, 0o644);
    }
    symlink(&paths[1], project.path(&"l".repeat(200))).unwrap();
    let (report, out) = project.unpack();
    for path in &paths {
        assert_eq!(fs::read_to_string(out.join(path)).unwrap(), *path);
    }
    assert_eq!(fs::read_to_string(out.join("l".repeat(200))).unwrap(), paths[1]);
    let bytes = project.pack().unwrap().1;
    let mut tar = tar::Archive::new(&bytes[..]);
    let listed = tar.entries().unwrap().skip(1).map(|entry| entry.unwrap().path().unwrap().display().to_string());
    assert!(listed.eq(report.manifest.files.into_iter().map(|file| file.path)));
}

#[test]
fn empty_directories_are_preserved_and_need_no_newer_worker() {
    let project = Project::new();
    fs::create_dir(project.path("var/empty")).unwrap();
    project.write("app.toml", format!("include = [\".\"]\n{APP}"), 0o644);
    let (report, out) = project.unpack();
    assert_eq!((report.manifest.format, report.manifest.level()), (1, FIRST));
    assert_eq!(fs::read_dir(out.join("var/empty")).unwrap().count(), 0);
}

#[test]
fn suspicious_files_produce_warnings() {
    for (path, content, mode, expected) in
        [("run", "#!/bin/sh\r\n", 0o755, "CRLF"), ("bin/helper", "\u{feff}#!/bin/sh\n", 0o755, "byte order mark")]
    {
        let project = Project::new();
        project.write(".env.example", "PIN=", 0o644);
        project.write(path, content, mode);
        let warnings = project.pack().unwrap().0.warnings;
        assert!(matches!(&warnings[..], [one] if one.contains(path) && one.contains(expected)), "{path}: {warnings:?}");
    }
    let project = Project::new();
    project.write(".env", "PIN=1", 0o600);
    symlink("app.toml", project.path("link")).unwrap();
    project.write("app.toml", format!("include = [\"run\", \"./.env\", \"link\"]\n{APP}"), 0o644);
    assert_eq!(
        project.pack().unwrap().0.warnings,
        ["the link 'link' points to 'app.toml', which is not in the archive"]
    );
}

#[test]
fn a_saved_image_does_not_look_private() {
    let project = Project::new();
    project.write("app.toml", "runtime = 'docker'\n[flows.main]\nimage = './image.tar'", 0o644);
    project.write("image.tar", "layers", 0o600);
    let warnings = project.pack().unwrap().0.warnings;
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn app_toml_with_bom_crlf_or_utf16_parses_the_same() {
    let project = Project::new();
    let clean = format!("{APP}args.text = \"\"\"\none\ntwo\"\"\" \t\n\n");
    let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
    for saved in [windows.encode_utf16().flat_map(u16::to_le_bytes).collect(), windows.into_bytes()] {
        project.write("app.toml", saved, 0o644);
        assert_eq!(project.pack().unwrap().0.manifest.flows["main"].args["text"], "one\ntwo");
    }
}

#[test]
fn non_archive_is_reported_with_its_file_type() {
    for (bytes, expected) in [(APP.as_bytes(), "not a tar file"), (b"\x1f\x8b\x08", "gzip"), (b"#!/bin/sh", "a script")]
    {
        let message = inspect(bytes, &Limits::default()).unwrap_err().to_string();
        assert!(message.contains("not an archive") && message.contains(expected), "{message}");
    }
}

#[test]
fn corruption_is_detected_and_repaired_in_place() {
    let project = Project::new();
    let limits = Limits::default();
    project.write("lib/deep/data", "data", 0o644);
    fs::create_dir(project.path("empty")).unwrap();
    symlink("run", project.path("link")).unwrap();
    let (report, out) = project.unpack();
    let (_, bytes) = project.pack().unwrap();
    let inode = out.join("app.toml").metadata().unwrap().ino();
    let delete: fn(&Path) = |path| remove(path).unwrap();
    let overwrite: fn(&Path) = |path| {
        chmod(path, 0o755);
        fs::write(path, vec![0; fs::read(path).unwrap().len()]).unwrap();
    };
    let deleted = ["app.json", "run", "lib", "empty", "link"].map(|path| (path, delete));
    let changed = [("app.json", overwrite), ("lib/deep/data", overwrite), ("run", |path| chmod(path, 0o444))];
    for (path, corrupt) in deleted.into_iter().chain(changed) {
        let known = verify(&out, &limits, None).unwrap();
        chmod(&out, 0o755);
        corrupt(&out.join(path));
        chmod(&out, 0o555);
        assert!(verify(&out, &limits, Some(known)).is_err(), "{path}");
        repair(&bytes[..], report.digest, &limits, &out).unwrap();
    }
    verify(&out, &limits, None).unwrap();
    assert_eq!(out.join("app.toml").metadata().unwrap().ino(), inode, "an intact file was replaced");
}

#[test]
fn python_bytecode_produces_one_warning_unless_it_is_validated_by_hash() {
    for (count, flags, expected_warnings) in [(100, 0, 1), (100, 3, 0), (5, 0, 0)] {
        let project = Project::new();
        for number in 0..count {
            let header = [0xa7, 0x0d, b'\r', b'\n', flags, 0, 0, 0];
            project.write(&format!("lib/__pycache__/m{number}.cpython-311.pyc"), header, 0o644);
        }
        let warnings = project.pack().unwrap().0.warnings;
        assert_eq!(warnings.len(), expected_warnings, "{warnings:?}");
        assert!(warnings.iter().all(|warning| warning.contains("checked-hash")));
    }
}

#[test]
fn a_large_file_is_kept_once_unless_its_earlier_copy_is_damaged() {
    let (project, cache) = (Project::new(), tempfile::tempdir().unwrap());
    project.write("large", vec![1; 1 << 20], 0o644);
    let install = |version: &str| {
        project.write("version", version, 0o644);
        let (report, bytes) = project.pack().unwrap();
        unpack(&bytes[..], report.digest, &Limits::default(), cache.path(), version).unwrap();
        cache.path().join(version).join("large")
    };
    let (first, second) = (install("1"), install("2"));
    assert_eq!(first.metadata().unwrap().ino(), second.metadata().unwrap().ino());
    chmod(&first, 0o644);
    fs::write(&first, vec![2; 1 << 20]).unwrap();
    chmod(&first, 0o444);
    assert!(fs::read(install("3")).unwrap() == vec![1; 1 << 20]);
    remove(cache.path()).unwrap();
}
