//! Fuzzes the parsers of the counters in `/proc/PID`. It includes their source, and opens no file.

#[path = "../../../worker/src/tasks/supervisor/usage/procfs.rs"]
mod parsers;

use parsers::{CpuTicks, size_field};

/// No input panics, and a process cannot falsify its CPU time through its name.
pub(crate) fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = CpuTicks::parse(&text);
    let _ = size_field(&text, "RssAnon:");
    let stat = format!("7 ({text}) S 1 7 7 0 -1 0 9 9 9 9 1 2 30 40 20");
    assert_eq!(CpuTicks::parse(&stat), Some(CpuTicks { own: 3, children: 70 }));
}
