//! Logs that the state machine of release 0.9.0 has written must replay to the state that it has reached.
//!
//! Each file in `replay/` holds the proposals of one of that release's scripts. `every_level` starts at feature level 1
//! and rises through the level of each release. It does so in the middle of a rollout each time, and has a worker that
//! stays at level 8. The files are never recorded again.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use longshore_state::{LEVEL, State, snapshot};
use serde::Deserialize;
use serde_bytes::ByteBuf;
use std::fs::File;
use std::path::Path;

/// A log has several parts if the cluster was restored, which is not an entry.
#[derive(Deserialize)]
struct Part {
    /// The snapshot on which the entries follow, if any.
    start: Option<ByteBuf>,
    entries: Vec<(u64, ByteBuf)>,
    /// The snapshot after the last entry.
    end: ByteBuf,
}

fn read(mut snapshot: &[u8]) -> State {
    snapshot::read(&mut snapshot).unwrap().0
}

/// Leaves out the cached outcomes, whose messages may be reworded.
fn write(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot::write(&state.without_outcomes(), b"", &mut bytes).unwrap();
    bytes
}

#[test]
fn recorded_logs_replay_to_the_recorded_states() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/replay");
    let paths = Vec::from_iter(dir.read_dir().unwrap().map(|entry| entry.unwrap().path()));
    assert_eq!(paths.len(), 34);
    for path in paths {
        let bytes = zstd::decode_all(File::open(&path).unwrap()).unwrap();
        for part in longshore_wire::decode::<Vec<Part>>(&bytes).unwrap() {
            let mut state = part.start.map(|start| read(&start)).unwrap_or_default();
            for (index, entry) in &part.entries {
                state.apply_entry(*index, entry, LEVEL).unwrap();
            }
            assert!(write(&state) == write(&read(&part.end)), "{} replays to another state", path.display());
        }
    }
}
