//! Round trips with the system's tar, and tars that must be rejected.

use super::*;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use tar::EntryType::{self, Char, Directory, Link, Regular, Symlink};
use tempfile::TempDir;

/// Creates `src`, with everything that a data directory may hold. The sparse file needs two extension blocks.
const SAMPLE: &str = r#"mkdir -p src/pg/empty src/read-only && cd src
long=$(printf 'ü%.0s' $(seq 90))
echo 15 >pg/version; echo x >read-only/file; echo long >"$long"; echo latin >"$(printf 'k\366ln')"; : >'a b'
ln pg/version hard; ln "$long" "$long-2"; ln -s "$long" long-link; ln -s .//pg/ link; ln -s ../../outside pg/out
mkfifo fifo; truncate -s 4M sparse hole
for block in $(seq 1 30); do echo data | dd of=sparse bs=64k seek=$block conv=notrunc status=none; done
chmod 700 pg; chmod 600 pg/version; chmod 555 read-only; chmod 755 'a b'; touch -d 2020-01-01 pg pg/version"#;

fn shell(dir: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout
}

/// Describes a tree: types, modes, links, times and content.
fn listing(dir: &Path) -> String {
    let script = r"find . -mindepth 1 -printf '%p %y %m %l\n' ! -type p -printf '%p %Ts\n' \
        -type f -printf '%p %n\n' -exec cksum {} + | sort";
    String::from_utf8_lossy(&shell(dir, script)).into_owned()
}

fn sample() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), SAMPLE);
    dir
}

/// Unpacks a tar into a new `out` in `dir`.
fn unpack_in(dir: &TempDir, tar: &[u8]) -> Result<PathBuf, TarError> {
    let out = dir.path().join("out");
    crate::remove(&out).unwrap();
    fs::create_dir(&out).unwrap();
    unpack(tar, &out).map(|_| out)
}

/// Builds a tar from types, names and link targets, without validating them.
fn raw_tar(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (kind, name, target) in entries {
        let content = if *kind == Regular { &b"new"[..] } else { b"" };
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_entry_type(*kind);
        header.set_mode(0o6755);
        header.set_size(content.len() as u64);
        header.set_cksum();
        tar.append(&header, content).unwrap();
    }
    tar.into_inner().unwrap()
}

#[test]
fn packed_directory_is_reproducible_and_unpacks_unchanged_with_either_tar() {
    let dir = sample();
    let source = dir.path().join("src");
    let export = dir.path().join("export");
    std::os::unix::net::UnixListener::bind(source.join("socket")).unwrap();
    let packed = pack(&source, Packing::default(), &File::create(&export).unwrap()).unwrap();
    assert_eq!(packed, pack(&source, Packing::default(), &tempfile::tempfile().unwrap()).unwrap());
    assert_eq!((packed.changed_files, packed.external_links), (0, 1));
    fs::remove_file(source.join("socket")).unwrap();

    let export = fs::read(export).unwrap();
    let out = unpack_in(&dir, &export).unwrap();
    assert_eq!(listing(&out), listing(&source));
    let is_sparse = |dir: &Path| dir.join("hole").metadata().unwrap().blocks() < 1024;
    assert_eq!(is_sparse(&out), is_sparse(&source));
    io::copy(&mut decompress(&export[..]).unwrap(), &mut File::create(dir.path().join("a.tar")).unwrap()).unwrap();
    shell(dir.path(), "mkdir gnu && tar -C gnu -xpf a.tar");
    assert_eq!(listing(&dir.path().join("gnu")), listing(&source));
    crate::remove(dir.path()).unwrap();
}

#[test]
fn tars_of_the_system_tar_unpack_unchanged() {
    let dir = sample();
    let source = dir.path().join("src");
    for options in [".", "-S *", "-Sz . hard", "--format=oldgnu -S .", "--format=pax --pax-option=comment=a ."] {
        let tar = shell(&source, &format!("tar -cf - {options}"));
        assert_eq!(listing(&unpack_in(&dir, &tar).unwrap()), listing(&source), "{options}");
    }
    for format in ["v7", "ustar"] {
        let out = unpack_in(&dir, &shell(&source, &format!("tar --format={format} -cf - pg/version"))).unwrap();
        assert_eq!(fs::read(out.join("pg/version")).unwrap(), b"15\n");
        assert_eq!(out.join("pg").metadata().unwrap().mode() & 0o777, 0o700);
    }
    crate::remove(dir.path()).unwrap();
}

/// Unpacks the pax tars that these commands create, and compares holes and exact times too.
fn check_pax_tars(commands: &[&str]) {
    let dir = sample();
    let source = dir.path().join("src");
    let script = r#"ln sparse sparse-link; cp sparse "$(printf 'ü%.0s' $(seq 90))-sparse"; echo end >>sparse
        for block in $(seq 1 90); do echo data | dd of=many bs=64k seek=$block conv=notrunc status=none; done
        touch -h -d @1700000000.123456789 sparse link fifo pg; touch -d @-86400 'a b'; touch -d @0 hard"#;
    shell(&source, script);
    let times = |dir: &Path| shell(dir, r"find . -mindepth 1 -printf '%p %T@\n' | sort");
    let is_sparse = |dir: &Path| dir.join("sparse").metadata().unwrap().blocks() < 1024;
    for command in commands {
        let tar = shell(&source, &format!("{command} --format=pax -cf - ."));
        assert_eq!(tar.windows(11).any(|bytes| bytes == b"GNU.sparse."), is_sparse(&source), "{command}");
        let out = unpack_in(&dir, &tar).unwrap();
        assert_eq!(listing(&out), listing(&source), "{command}");
        assert_eq!(String::from_utf8_lossy(&times(&out)), String::from_utf8_lossy(&times(&source)), "{command}");
        assert_eq!(is_sparse(&out), is_sparse(&source), "{command}");
    }
    crate::remove(dir.path()).unwrap();
}

#[test]
fn pax_tars_of_gnu_tar_keep_holes_and_exact_times() {
    check_pax_tars(&["tar -S", "tar --sparse-version=0.1", "tar --sparse-version=0.0"]);
}

#[test]
fn pax_tars_of_bsdtar_keep_holes_and_exact_times() {
    if longshore_testkit::has_executables(&["bsdtar"]) {
        check_pax_tars(&["bsdtar"]);
    }
}

#[test]
fn pax_time_is_a_signed_decimal_number() {
    let dir = tempfile::tempdir().unwrap();
    for (text, expected) in
        [("7.5", (7, 500_000_000)), ("-0.25", (-1, 750_000_000)), ("1.0000000019", (1, 1)), ("", (0, 0))]
    {
        let out = unpack_in(&dir, &pax_tar(&[("mtime", text)], Regular)).unwrap();
        let metadata = out.join("k?ln").metadata().unwrap();
        assert_eq!((metadata.mtime(), metadata.mtime_nsec()), expected, "{text}");
    }
}

#[test]
fn sparse_map_must_describe_the_content() {
    let dir = tempfile::tempdir().unwrap();
    let tar =
        |name, map| pax_tar(&[("GNU.sparse.name", name), ("GNU.sparse.size", "6"), ("GNU.sparse.map", map)], Regular);
    let out = unpack_in(&dir, &tar("a", "1,1,3,2")).unwrap();
    assert_eq!(fs::read(out.join("a")).unwrap(), b"\0n\0ew\0");
    for map in ["0,2", "0,4", "4,3", "0,3,4", "3,2,1,1", "0,2,1,1", "18446744073709551615,3"] {
        assert!(matches!(check(&tar("a", map)[..]), Err(TarError::InvalidEntry { .. })), "{map}");
    }
    assert!(matches!(check(&tar("../a", "0,3")[..]), Err(TarError::InvalidEntry { .. })));
}

#[test]
fn entries_that_would_be_misread_are_rejected() {
    let mut link = tar::Header::from_byte_slice(&raw_tar(&[(Link, "a", "b")])[..512]).clone();
    link.set_size(1);
    link.set_cksum();
    let tar = [&link.as_bytes()[..], &raw_tar(&[(Directory, "skipped", "")])].concat();
    assert!(matches!(check(&tar[..]), Err(TarError::InvalidEntry { .. })));
    for key in ["GNU.sparse.major", "size"] {
        let tar = pax_tar(&[("SCHILY.xattr.user.a", "\n"), (key, "1")], Regular);
        assert!(matches!(check(&tar[..]), Err(TarError::InvalidEntry { .. })), "{key}");
    }
}

/// Builds a tar of one entry with these pax records, whose own header has the name `k?ln`.
fn pax_tar(records: &[(&str, &str)], kind: EntryType) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_pax_extensions(records.iter().map(|(key, value)| (*key, value.as_bytes()))).unwrap();
    [tar.get_ref().clone(), raw_tar(&[(kind, "k?ln", "?")])].concat()
}

#[test]
fn line_breaks_in_pax_records_change_no_name() {
    let dir = tempfile::tempdir().unwrap();
    for value in ["a\n", "a\nb", "a\n\nb", "a\n11 path=no\nb"] {
        let records = [("SCHILY.xattr.user.a", value), ("path", "köln"), ("linkpath", "ü\n")];
        let out = unpack_in(&dir, &pax_tar(&records, Regular)).unwrap();
        assert_eq!(fs::read(out.join("köln")).unwrap(), b"new");
        let out = unpack_in(&dir, &pax_tar(&records, Symlink)).unwrap();
        assert_eq!(fs::read_link(out.join("köln")).unwrap(), Path::new("ü\n"));
        assert!(unpack_in(&dir, &pax_tar(&records[..1], Regular)).unwrap().join("k?ln").exists());
    }
    let name = format!("{}\nb", "a".repeat(120));
    std::os::unix::fs::symlink(&name, dir.path().join(&name)).unwrap();
    for format in ["pax", "gnu"] {
        let out = unpack_in(&dir, &shell(dir.path(), &format!("tar --format={format} -cf - a*"))).unwrap();
        assert_eq!(fs::read_link(out.join(&name)).unwrap(), Path::new(&name));
    }
}

#[test]
fn size_of_metadata_is_limited_but_not_that_of_content() {
    let size = read::MAX_METADATA_BYTES + 4096;
    let check_large = |kind| {
        let mut header = tar::Header::from_byte_slice(&raw_tar(&[(kind, "a", "")])[..512]).clone();
        header.set_size(size);
        header.set_cksum();
        let rest = raw_tar(&[(Regular, "b", "")]);
        check(header.as_bytes().chain(io::repeat(b'a').take(size)).chain(&rest[..]))
    };
    assert_eq!(check_large(Regular).unwrap().bytes, size + 3);
    for kind in [EntryType::GNULongName, EntryType::XHeader] {
        assert!(matches!(check_large(kind), Err(TarError::Corrupt(_))), "{kind:?}");
    }
}

#[test]
fn truncation_is_detected_at_any_length() {
    let tar = raw_tar(&[(Regular, "a", ""), (Regular, "b", "")]);
    // One block of the end marker proves that no entry is missing.
    for length in 512..tar.len() - 512 {
        assert!(matches!(check(&tar[..length]), Err(TarError::Truncated)), "{length}");
    }
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&tar).unwrap();
    let mut xz = lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(0)).unwrap();
    xz.write_all(&tar).unwrap();
    for compressed in [gzip.finish().unwrap(), xz.finish().unwrap(), zstd::encode_all(&tar[..], 0).unwrap()] {
        assert_eq!(check(&compressed[..]).unwrap().bytes, 6);
        let two_frames_and_padding = [&compressed[..], &compressed, &[0; 512]].concat();
        let mut content = Vec::new();
        io::copy(&mut decompress(&two_frames_and_padding[..]).unwrap(), &mut content).unwrap();
        assert_eq!(content, tar.repeat(2));
        for length in 0..compressed.len() {
            assert!(check(&compressed[..length]).is_err(), "{length} of {compressed:?}");
        }
    }
    assert!(matches!(check(&tar.repeat(2)[..]), Err(TarError::Corrupt(_))));
}

#[test]
fn other_files_are_named() {
    let cases: [(&[u8], &str); 4] =
        [(b"", "empty"), (&[0; 2048], "empty"), (b"PK\x03\x04", "a zip file"), (&[b'7'; 2048], "not a tar file")];
    for (file, expected) in cases {
        assert!(matches!(check(file), Err(TarError::NotATar(actual)) if actual == expected), "{expected}");
    }
}

#[test]
fn nothing_is_written_outside_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), "mkdir -p other/dir && echo old >other/file");
    let other = dir.path().join("other");
    let before = listing(&other);
    let absolute = other.join("file");
    let link = (Symlink, "link", "../other");
    let cases: [&[_]; 9] = [
        &[(Regular, "../other/file", "")],
        &[(Regular, absolute.to_str().unwrap(), "")],
        &[link, (Regular, "link/file", "")],
        &[link, (Directory, "link/dir", "")],
        &[link, (Link, "hard", "link/file")],
        &[(Link, "hard", "../other/file")],
        &[(Directory, "link", ""), link],
        &[(Symlink, ".", "../other")],
        &[(Char, "device", "")],
    ];
    for entries in cases {
        assert!(matches!(unpack_in(&dir, &raw_tar(entries)), Err(TarError::InvalidEntry { .. })), "{entries:?}");
    }
    let out = unpack_in(&dir, &raw_tar(&[(Symlink, "a", "../other/file"), (Link, "b", "a"), (Regular, "a", "")]));
    assert_eq!(out.unwrap().join("a").symlink_metadata().unwrap().mode(), 0o100_755, "a file without setuid");
    assert_eq!(listing(&other), before);
}

#[test]
fn empty_tar_is_recognized_as_ours_even_without_a_comment() {
    let (source, out) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    pack(source.path(), Packing::default(), out.as_file()).unwrap();
    assert!(check(out.reopen().unwrap()).unwrap().is_own);
    assert!(!check(&shell(source.path(), "tar -cf - .")[..]).unwrap().is_own);
}

#[test]
fn only_links_to_writable_data_outside_the_directory_count_as_omitted() {
    let dir = tempfile::tempdir().unwrap();
    let links = "ln -s ../wal src/wal; ln -s $PWD/src/base src/own; ln -s /bin/sh src/sh; ln -s /absent src/dangling";
    shell(dir.path(), &format!("mkdir -p src/base wal; {links}"));
    let packing = Packing { verify: true, ..Packing::default() };
    let packed = pack(&dir.path().join("src"), packing, &tempfile::tempfile().unwrap()).unwrap();
    assert_eq!(packed.linked_data, [dir.path().join("wal").canonicalize().unwrap().display().to_string()]);
    assert!(packed.is_verified);
}
