//! Marks a data directory whose node must not serve again, although its service manager restarts it.

use crate::data_dir::DataDir;
use crate::durable;
use crate::layout::RETIRED_FILE;
use longshore_wire::NodeId;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

/// Keeps `node` from starting in this directory. Its data stays as it is.
///
/// # Errors
/// On an I/O error.
pub fn retire(dir: &Path, node: NodeId, reason: &str) -> io::Result<()> {
    durable::replace_file(dir, RETIRED_FILE, |file| writeln!(file, "{node}\n{reason}"))
}

/// Why the directory's node is retired, if it is. A recovery gives the directory a new node, which may start.
pub fn retirement_reason(dir: &DataDir) -> Option<String> {
    let text = fs::read_to_string(dir.path().join(RETIRED_FILE)).ok()?;
    let (node, reason) = text.split_once('\n')?;
    (node == dir.node().to_string()).then(|| reason.trim().to_owned())
}
