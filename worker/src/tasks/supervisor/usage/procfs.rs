//! Parses the CPU and memory counters in `/proc/PID`.

/// Returns the bytes of a line such as `RssAnon:   120 kB`.
pub(super) fn size_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// User and system time in clock ticks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CpuTicks {
    pub(super) own: u64,
    /// The time of the children that the process has waited for.
    pub(super) children: u64,
}

impl CpuTicks {
    /// Reads fields 14 to 17 of `/proc/PID/stat`.
    pub(super) fn parse(stat: &str) -> Option<Self> {
        let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
        let mut next = || fields.next()?.parse::<u64>().ok();
        Some(Self { own: next()?.checked_add(next()?)?, children: next()?.checked_add(next()?)? })
    }
}
