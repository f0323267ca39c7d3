//! Converts a task's raw output to log lines. Each line gets the file's modification time, run 1 and stream `stdout`.

use crate::staging;
use longshore_storage::durable;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;

/// Maximum length of a line in the current task log format. Old output that exceeds this or the following limits
/// remains only in the original files.
const MAX_LINE_BYTES: u64 = 16 * 1024;
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;
const MAX_FILES: usize = 4;

/// Converts `log.1` and `log` in `task` to files in `target`, each named after its starting byte position.
pub(super) fn convert(task: &Path, target: &Path) -> io::Result<()> {
    let mut files = VecDeque::new();
    let mut current = Vec::new();
    for path in [task.join("log.1"), task.join("log")].iter().filter(|path| path.is_file()) {
        let time = longshore_wire::time::format_system_time(path.metadata()?.modified()?);
        let mut input = BufReader::new(File::open(path)?);
        let mut text = Vec::new();
        while input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut text)? > 0 {
            // "F" marks a full line, and "P" a partial one.
            let tag = if text.pop_if(|last| *last == b'\n').is_some() { "F" } else { "P" };
            let line = [format!("{time} 1 stdout {tag} ").as_bytes(), &text, b"\n"].concat();
            if current.len() + line.len() > MAX_FILE_BYTES {
                files.push_back(std::mem::take(&mut current));
                files.drain(..files.len().saturating_sub(MAX_FILES - 1));
            }
            current.extend(line);
            text.clear();
        }
    }
    staging::create_dir(target)?;
    let mut position = 0;
    for lines in files.into_iter().chain([current]) {
        durable::replace_file(target, &format!("{position:020}"), |out| out.write_all(&lines))?;
        position += lines.len();
    }
    Ok(())
}
