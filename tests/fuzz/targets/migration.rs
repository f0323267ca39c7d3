//! The records in a snapshot block of build 650837d.

use longshore_state::snapshot;

/// Whatever converts can be written as a snapshot with valid blocks.
pub(crate) fn run(data: &[u8]) {
    let Ok(state) = longshore_migrate::snapshot_block(data) else { return };
    let mut bytes = Vec::new();
    snapshot::write(&state, b"meta", &mut bytes).expect("the converted state can be written");
    assert_eq!(snapshot::check(&mut bytes.as_slice()).expect("it is intact"), b"meta");
}
