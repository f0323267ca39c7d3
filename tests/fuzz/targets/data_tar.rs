//! Fuzzes the reader of the tars for `data load`.

use longshore_archive::data_tar::{check, unpack};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

/// Larger tars are only checked, to spare the disk.
const MAX_UNPACKED_BYTES: u64 = 1 << 20;
const CHECKSUM_FIELD: Range<usize> = 148..156;
const MAGIC_FIELD: Range<usize> = 257..262;

/// Any input is rejected, or unpacked without a change outside its directory.
pub(crate) fn run(data: &[u8]) {
    let tar = with_valid_checksums(data);
    let Ok(..=MAX_UNPACKED_BYTES) = check(tar.as_slice()).map(|summary| summary.bytes) else { return };
    let dir = tempfile::tempdir().expect("the disk is writable");
    let root = dir.path().join("root");
    let other = dir.path().join("other");
    let file = other.join("file");
    fs::create_dir(&root).expect("the disk is writable");
    fs::create_dir(&other).expect("the disk is writable");
    fs::write(&file, "old").expect("the disk is writable");
    let describe_outside = || {
        [dir.path(), &other, &file].map(|path| {
            let metadata = path.symlink_metadata().expect("nothing is removed outside");
            (metadata.mode(), metadata.nlink(), fs::read(path).ok(), fs::read_dir(path).map(Iterator::count).ok())
        })
    };
    let before = describe_outside();
    let _ = unpack(tar.as_slice(), &root);
    assert_eq!(describe_outside(), before);
    longshore_archive::remove(&root).expect("unpacked files can be removed");
}

/// Without this, nearly every changed header would be rejected before it is parsed.
fn with_valid_checksums(data: &[u8]) -> Vec<u8> {
    let mut tar = data.to_vec();
    for block in tar.as_chunks_mut::<512>().0 {
        if &block[MAGIC_FIELD] == b"ustar" {
            block[CHECKSUM_FIELD].fill(b' ');
            let sum: u32 = block.iter().copied().map(u32::from).sum();
            block[CHECKSUM_FIELD].copy_from_slice(format!("{sum:07o}\0").as_bytes());
        }
    }
    tar
}
