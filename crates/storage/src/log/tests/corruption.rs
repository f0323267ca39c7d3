//! Corruption is reported as an error, while a torn last frame is discarded.

use super::super::segment;
use super::*;

/// The file name of the log's first segment.
const FIRST_SEGMENT: &str = "00000000000000000001.seg";

/// Writes five entries, one per frame, and returns the disk as a killed process would leave it.
async fn log_with_five_entries() -> (TestDisk, Log) {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    for index in 0..5 {
        append(&log, entries(1, index..index + 1)).await;
    }
    (disk.after_crash(disk::Unsynced::KeepAll), log)
}

/// Offset of the payload of entry `index`.
fn payload_offset(bytes: &[u8], index: u64) -> usize {
    bytes.windows(100).position(|window| window == [fill_byte(index); 100]).unwrap()
}

/// Asserts that opening the log reports corruption, and returns the error message.
fn expect_corruption(disk: &TestDisk) -> String {
    let error = open(disk).unwrap_err();
    assert!(matches!(error, LogError::Corrupt { .. }), "{error:?}");
    error.to_string()
}

#[tokio::test]
async fn corruption_is_detected_on_open() {
    for index in 0..5 {
        let (disk, _log) = log_with_five_entries().await;
        let flip = |bytes: &mut Vec<u8>| {
            let offset = payload_offset(bytes, index);
            bytes[offset] ^= 1;
        };
        disk.modify_file(FIRST_SEGMENT, flip);
        let error = expect_corruption(&disk);
        let expected = format!("checksum of frame {}", index + 1);
        assert!(error.contains(&expected) && error.contains(FIRST_SEGMENT), "{error}");
        disk.modify_file(FIRST_SEGMENT, |bytes| {
            let offset = bytes.windows(99).position(|window| window == [fill_byte(index); 99]).unwrap() - 1;
            bytes[offset] ^= 1;
        });
        assert_eq!(indexes(&open(&disk).unwrap()), [0, 1, 2, 3, 4]);
    }
}

/// Flipping any byte either reports corruption or is harmless.
#[tokio::test]
async fn no_corrupt_byte_silently_loses_an_entry() {
    let (disk, _log) = log_with_five_entries().await;
    let mut end = 0;
    disk.modify_file(FIRST_SEGMENT, |bytes| end = bytes.iter().rposition(|byte| *byte != 0).unwrap());
    for offset in (0..44).chain(segment::FIRST_FRAME_OFFSET..=end) {
        let copy = disk.after_crash(disk::Unsynced::KeepAll);
        copy.modify_file(FIRST_SEGMENT, |bytes| bytes[offset] ^= 0x40);
        match open(&copy) {
            Ok(log) => assert_eq!(indexes(&log), [0, 1, 2, 3, 4], "byte {offset}"),
            Err(error) => assert!(matches!(error, LogError::Corrupt { .. }), "byte {offset}: {error:?}"),
        }
    }
}

#[tokio::test]
async fn a_torn_frame_at_the_end_is_removed() {
    let (disk, _log) = log_with_five_entries().await;
    let mut intact = Vec::new();
    disk.modify_file(FIRST_SEGMENT, |bytes| intact = bytes.clone());
    let last_payload = payload_offset(&intact, 4);
    let end = intact.iter().rposition(|byte| *byte != 0).unwrap();
    let frame_start = (segment::FIRST_FRAME_OFFSET..last_payload)
        .rev()
        .find(|offset| intact[offset + 24..].starts_with(b"fram"))
        .unwrap();
    // The frame is still valid if only the padding after the end marker is missing.
    for tear_offset in frame_start..=end {
        let copy = disk.after_crash(disk::Unsynced::KeepAll);
        copy.modify_file(FIRST_SEGMENT, |bytes| bytes[tear_offset..].fill(0));
        let log = open(&copy).unwrap_or_else(|error| panic!("torn at {}: {error}", tear_offset - frame_start));
        let stored = indexes(&log);
        assert!(
            stored == [0, 1, 2, 3]
                || (stored == [0, 1, 2, 3, 4] && intact[tear_offset..=end].iter().all(|byte| *byte == 0xff))
        );
        let next = stored.len() as u64;
        append(&log, entries(2, next..6)).await;
        drop(log);
        assert_eq!(indexes(&open(&copy).unwrap()), [0, 1, 2, 3, 4, 5]);
    }
    // A torn frame that is followed by data is corruption.
    let copy = disk.after_crash(disk::Unsynced::KeepAll);
    copy.modify_file(FIRST_SEGMENT, |bytes| {
        bytes[last_payload..=end].fill(0);
        bytes[end + 512] = 1;
    });
    expect_corruption(&copy);
    // So are zeroed frames before a valid one.
    let copy = disk.after_crash(disk::Unsynced::KeepAll);
    copy.modify_file(FIRST_SEGMENT, |bytes| bytes[segment::FIRST_FRAME_OFFSET..frame_start].fill(0));
    assert!(expect_corruption(&copy).contains("frame 5 follows bytes"));
}

#[tokio::test]
async fn missing_segment_is_detected_on_open() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    for index in 0..300 {
        append(&log, entries(1, index..index + 1)).await;
    }
    drop(log);
    let names = disk.names();
    assert!(names.len() > 4, "{names:?}");
    for (lost, expected) in [(0, "are missing; older segments"), (2, "segment 3 is missing")] {
        let copy = disk.after_crash(disk::Unsynced::KeepAll);
        copy.delete_file(&names[lost]);
        let error = expect_corruption(&copy);
        assert!(error.contains(expected), "{error}");
    }
    let copy = disk.after_crash(disk::Unsynced::KeepAll);
    for name in &names[..names.len() - 1] {
        copy.delete_file(name);
    }
    let error = expect_corruption(&copy);
    assert!(error.contains("no segment contains the vote"), "{error}");
    // If a later segment is in use, a torn frame had already been synced, so it is corruption.
    let copy = disk.after_crash(disk::Unsynced::KeepAll);
    copy.modify_file(&names[1], |bytes| {
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[end - 40..].fill(0);
    });
    let error = expect_corruption(&copy);
    assert!(error.contains("a later segment is in use"), "{error}");
    // The same holds for a frame that is missing from the end of such a segment.
    let copy = disk.after_crash(disk::Unsynced::KeepAll);
    copy.modify_file(&names[1], |bytes| {
        let last = (segment::FIRST_FRAME_OFFSET..bytes.len() - 32)
            .rev()
            .find(|offset| bytes[offset + 24..].starts_with(b"fram"));
        bytes[last.unwrap()..].fill(0);
    });
    let error = expect_corruption(&copy);
    assert!(error.contains("expected frame"), "{error}");
}

#[tokio::test]
async fn unknown_format_is_rejected_with_advice() {
    let (disk, _log) = log_with_five_entries().await;
    disk.modify_file(FIRST_SEGMENT, |bytes| {
        bytes[8] = 2;
        let crc = crc32fast::hash(&bytes[..40]).to_le_bytes();
        bytes[40..44].copy_from_slice(&crc);
    });
    let error = open(&disk).unwrap_err();
    assert!(matches!(error, LogError::Format { found: 2, .. }), "{error:?}");
    assert!(error.to_string().contains("start the release of longshore that wrote it"), "{error}");
}

#[tokio::test]
async fn corruption_is_detected_on_read() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    append(&log, entries(1, 0..3)).await;
    append(&log, vec![entry(1, 3, 5 * 1024 * 1024)]).await;
    append(&log, entries(1, 4..5)).await;
    disk.modify_file(FIRST_SEGMENT, |bytes| {
        let offset = payload_offset(bytes, 1);
        bytes[offset] ^= 1;
    });
    let error = log.read(0, 2, usize::MAX).unwrap_err();
    assert!(matches!(error, LogError::Corrupt { .. }), "{error:?}");
}
