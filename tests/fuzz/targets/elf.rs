//! Fuzzes the check of an app's executable. It includes the source, so the fuzzer need not build the worker.

#[path = "../../../worker/src/tasks/process/foreign_binary/header.rs"]
mod header;

use std::io::Write as _;

/// No input panics, and an accepted file stays so with data appended, as self-extracting programs have.
pub(crate) fn run(data: &[u8]) {
    let Some(start) = data.first_chunk() else { return };
    header::parse_target(start);
    let mut file = tempfile::tempfile().expect("the disk is writable");
    file.write_all(data).expect("the disk is writable");
    if header::check_segments(&file, start).is_some() {
        file.write_all(data).expect("the disk is writable");
        assert!(header::check_segments(&file, start).is_some());
    }
}
