//! Stores how far each member of the group has stored the log, so that a member that has lost some of it is recognized
//! even after this node has restarted.

use crate::durable;
use crate::layout::PROGRESS_FILE;
use longshore_wire::NodeId;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

/// Stores a log index for each member.
///
/// # Errors
/// On an I/O error.
pub fn write_progress(dir: &Path, progress: &BTreeMap<NodeId, u64>) -> io::Result<()> {
    let write =
        |file: &mut io::BufWriter<_>| progress.iter().try_for_each(|(id, index)| writeln!(file, "{id} {index}"));
    durable::replace_file(dir, PROGRESS_FILE, write)
}

/// Returns what [`write_progress`] has stored. A missing file is empty, because the members tell each other again.
pub fn read_progress(dir: &Path) -> BTreeMap<NodeId, u64> {
    let parse = |line: &str| line.split_once(' ').and_then(|(id, index)| id.parse().ok().zip(index.parse().ok()));
    fs::read_to_string(dir.join(PROGRESS_FILE)).unwrap_or_default().lines().filter_map(parse).collect()
}
