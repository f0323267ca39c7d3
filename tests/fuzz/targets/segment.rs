//! Fuzzes the file of a topic's segment, which a control node reads from its disk, from peers and from backups.

use longshore_state::Segment;
use serde_json::json;

/// The state has the checksum of the header, so the input must not be able to miss it.
pub(crate) fn run(data: &[u8]) {
    let Some((&[blocks, end], file)) = data.split_first_chunk() else { return };
    let header = &file[..file.len().min(16 + 12 * usize::from(blocks))];
    let segment: Segment = serde_json::from_value(json!({
        "id": {"number": 0, "checksum": crc32fast::hash(header)},
        "size": file.len(),
        "blocks": blocks,
        "end": end,
        "front": {"offset": 0, "seq": 0, "time_ms": 0, "bytes": 0},
    }))
    .expect("these are the fields of a segment");
    let repaired = segment.repair(&[file[..file.len() / 2].to_vec(), file.to_vec()]);
    assert_eq!(repaired.len(), file.len());
    assert!(!segment.is_intact(file) || repaired == file);
}
