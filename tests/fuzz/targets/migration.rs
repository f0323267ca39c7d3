//! Fuzzes the conversion of snapshot blocks written by build 650837d.

use longshore_state::snapshot;

/// Fuzzes the conversion of old snapshot blocks. Any state that converts must be writable as a snapshot with valid
/// blocks.
pub(crate) fn run(data: &[u8]) {
    let Ok(state) = longshore_migrate::convert_snapshot_block(data) else { return };
    let mut bytes = Vec::new();
    snapshot::write(&state, b"meta", &mut bytes).expect("the converted state can be written");
    assert_eq!(snapshot::check(&mut bytes.as_slice()).expect("the snapshot should be intact"), b"meta");
}
