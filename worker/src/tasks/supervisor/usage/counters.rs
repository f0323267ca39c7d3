//! Adds up the kernel's CPU and memory counters for a set of processes. All functions block.

use super::procfs::{CpuTicks, size_field};
use crate::tasks::process::{read_live, stat};
use std::time::Duration;

/// Returns the CPU time of the processes, and of all that they or `reaper` have waited for. With parents first in
/// `pids`, a child that exits meanwhile is never counted twice.
pub(super) fn cpu_time(reaper: i32, pids: &[i32]) -> Duration {
    let read = |pid| stat(pid).ok().and_then(|stat| CpuTicks::parse(&stat));
    let orphans = read(reaper).map_or(0, |ticks| ticks.children);
    let others: u64 = pids.iter().filter_map(|pid| read(*pid)).map(|ticks| ticks.own + ticks.children).sum();
    Duration::from_millis((orphans + others) * 1000 / rustix::param::clock_ticks_per_second())
}

/// Returns the resident anonymous and shared memory of the processes, or `None` if none can be read. File pages are
/// left out, because the kernel can reclaim them.
pub(super) fn memory_bytes(pids: &[i32]) -> Option<u64> {
    sum_memory(pids, |pid, file| String::from_utf8_lossy(&read_live(pid, file)).into_owned())
}

fn sum_memory(pids: &[i32], read: impl Fn(i32, &str) -> String) -> Option<u64> {
    let mut total_anonymous = None;
    let mut proportional_shared = 0;
    let mut largest_shared = 0;
    for pid in pids {
        let read_sizes = |file, anonymous, shared| {
            let text = read(*pid, file);
            size_field(&text, anonymous).zip(size_field(&text, shared))
        };
        // The proportional set size divides each page among the processes that map it.
        if let Some((anonymous, shared)) = read_sizes("smaps_rollup", "Pss_Anon:", "Pss_Shmem:") {
            *total_anonymous.get_or_insert(0) += anonymous;
            proportional_shared += shared;
        } else if let Some((anonymous, shared)) = read_sizes("status", "RssAnon:", "RssShmem:") {
            // The kernel is old, or the worker may not trace the process. Assume that all map the same shared memory.
            *total_anonymous.get_or_insert(0) += anonymous;
            largest_shared = shared.max(largest_shared);
        }
    }
    total_anonymous.map(|anonymous: u64| anonymous + u64::max(proportional_shared, largest_shared))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_ticks_are_parsed_after_any_command_name() {
        let stat = "12 (a) 1) S 1 12 12 0 -1 4194560 9 9 9 9 1 2 30 40 20 0 1 0 98765";
        assert_eq!(CpuTicks::parse(stat), Some(CpuTicks { own: 3, children: 70 }));
    }

    #[test]
    fn shared_memory_counts_once_and_file_pages_not_at_all() {
        for (readable, text) in [
            ("smaps_rollup", "Pss: 560 kB\nPss_Anon:  10 kB\nPss_File: 500 kB\nPss_Shmem: 50 kB\n"),
            ("status", "RssAnon:\t 10 kB\nRssFile:\t 1000 kB\nRssShmem:\t 100 kB\n"),
        ] {
            let read = |_, file: &str| if file == readable { text.to_owned() } else { String::new() };
            assert_eq!(sum_memory(&[1, 2], read), Some(120 * 1024), "{readable}");
        }
        assert_eq!(sum_memory(&[1], |_, _| String::new()), None);
    }
}
