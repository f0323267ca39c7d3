//! Bounds the queue. Finished entries make room for new ones, oldest first; unfinished ones are never dropped.
//!
//! From feature level 10, site tokens have a quota of their own, apart from all other callers, and each site a share.

use super::Queue;
use super::record::{End, Entry, Request, Target};
use longshore_wire::level::RIGHTS;
use longshore_wire::{Code, Failure, encode};

const MIB: u64 = 1024 * 1024;
/// The size limit of one queued file.
pub const MAX_FILE_BYTES: u64 = 1024 * MIB;
/// The size limit of a command with its arguments. An owner holds a copy for each worker that it is sending it to.
const MAX_REQUEST_BYTES: u64 = 64 * 1024;
/// What a target counts without its output and its error message.
const TARGET_BYTES: u64 = 256;

/// The limits of all site tokens together, and those of all other callers.
pub(super) const QUOTA: Usage = Usage { entries: 1000, record_bytes: 128 * MIB, file_bytes: 4 * MAX_FILE_BYTES };
/// The share of one site.
const SITE_QUOTA: Usage = Usage { entries: 100, record_bytes: 8 * MIB, file_bytes: MAX_FILE_BYTES };
/// Once the sites' unfinished entries take this much, a site gets only [`SMALL_SITE_QUOTA`]. A few sites then cannot
/// fill the quota of all.
const CROWDED: Usage = Usage { entries: 499, record_bytes: 64 * MIB, file_bytes: 2 * MAX_FILE_BYTES - 64 * MIB };
const SMALL_SITE_QUOTA: Usage = Usage { entries: 10, record_bytes: MIB, file_bytes: 64 * MIB };

/// The resources that entries use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub entries: u64,
    /// Requests, targets and output, which every control node holds in memory.
    pub record_bytes: u64,
    /// The files of unfinished entries, which every control node holds on disk.
    pub file_bytes: u64,
}

impl Usage {
    fn plus(self, entry: &Entry) -> Self {
        Self {
            entries: self.entries + 1,
            record_bytes: self.record_bytes + entry.request_bytes + entry.target_bytes,
            file_bytes: self.file_bytes + entry.needed_blob().map_or(0, |blob| blob.size),
        }
    }

    /// Names a limit of `quota` that is exceeded.
    fn exceeded(self, quota: Self) -> Option<String> {
        if self.entries > quota.entries {
            Some(format!("{} unfinished entries", quota.entries))
        } else if self.record_bytes > quota.record_bytes {
            Some(format!("{} MiB of records and output", quota.record_bytes / MIB))
        } else if self.file_bytes > quota.file_bytes {
            Some(format!("{} MiB of files", quota.file_bytes / MIB))
        } else {
            None
        }
    }
}

impl Queue {
    pub fn usage(&self) -> Usage {
        self.entries().fold(Usage::default(), Usage::plus)
    }

    /// The size of the queued files of one site, and of all sites.
    pub fn site_file_bytes(&self, site: &str) -> (u64, u64) {
        let of_sites = || self.entries().filter(|entry| entry.request.site.is_some());
        let own = of_sites().filter(|entry| entry.request.site.as_deref() == Some(site));
        (own.fold(Usage::default(), Usage::plus).file_bytes, of_sites().fold(Usage::default(), Usage::plus).file_bytes)
    }

    /// Checks that a request for this many workers would fit now.
    ///
    /// # Errors
    /// [`Code::TooLarge`] if it never fits, and [`Code::NoSpace`] if the queue is full.
    pub fn check_quota(&self, request: &Request, workers: usize, level: u32) -> Result<(), Failure> {
        self.clone().admit(request, workers, level).map(drop)
    }

    /// Makes room for a new entry, and returns the size of its request.
    pub(super) fn admit(&mut self, request: &Request, workers: usize, level: u32) -> Result<u64, Failure> {
        let request_bytes = encode(request).len() as u64;
        if request_bytes > MAX_REQUEST_BYTES {
            let limit = MAX_REQUEST_BYTES / 1024;
            let message = format!("queued arguments are limited to {limit} KiB; pass a script as standard input");
            return Err(Failure::new(Code::TooLarge, message));
        }
        let file_bytes = request.blob.map_or(0, |blob| blob.size);
        if file_bytes > MAX_FILE_BYTES {
            let limit = MAX_FILE_BYTES / MIB;
            let message = format!(
                "{file_bytes} bytes are too large for the queue, whose quota for one file is {limit} MiB; split the file, or send it without --queue"
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        let record_bytes = request_bytes + workers as u64 * TARGET_BYTES;
        self.make_room(request, Usage { entries: 1, record_bytes, file_bytes }, level)?;
        Ok(request_bytes)
    }

    /// Removes finished entries until the caller of `request` can store `needed`. Removes nothing if that fails.
    pub(super) fn make_room(&mut self, request: &Request, needed: Usage, level: u32) -> Result<(), Failure> {
        let full = |whose: &str, limit: String| {
            let message = format!(
                "the queue is full: {whose} quota is {limit}; wait for entries to finish, or see `longshore queue list` and cancel some"
            );
            Failure::new(Code::NoSpace, message)
        };
        let mut trimmed = self.clone();
        let has_shares = level >= RIGHTS;
        let has_same_quota = |entry: &Entry| !has_shares || entry.request.site.is_some() == request.site.is_some();
        if request.site.is_some() {
            let is_own = |entry: &Entry| {
                if has_shares { entry.request.site == request.site } else { entry.request.token == request.token }
            };
            let unfinished = self.entries().filter(|entry| has_same_quota(entry) && entry.finished_ms.is_none());
            let is_crowded = unfinished.fold(Usage::default(), Usage::plus).exceeded(CROWDED).is_some();
            let share = if has_shares && is_crowded && needed.entries > 0 { SMALL_SITE_QUOTA } else { SITE_QUOTA };
            trimmed.evict(is_own, needed, share).map_err(|limit| full("a site token's", limit))?;
        }
        trimmed.evict(has_same_quota, needed, QUOTA).map_err(|limit| full("its", limit))?;
        *self = trimmed;
        Ok(())
    }

    /// Keeps, of the finished entries that `is_counted` selects, the most recently finished that fit into `quota`.
    fn evict(&mut self, is_counted: impl Fn(&Entry) -> bool, needed: Usage, quota: Usage) -> Result<(), String> {
        let counted = || self.entries().filter(|entry| is_counted(entry));
        if counted().fold(needed, Usage::plus).exceeded(quota).is_none() {
            return Ok(());
        }
        let (mut finished, unfinished): (Vec<_>, Vec<_>) = counted().partition(|entry| entry.finished_ms.is_some());
        let mut usage = unfinished.into_iter().fold(needed, Usage::plus);
        if let Some(limit) = usage.exceeded(quota) {
            return Err(limit);
        }
        finished.sort_by_key(|entry| (super::reboots::may_hold_site(entry), entry.finished_ms));
        let mut evicted = Vec::new();
        for entry in finished.into_iter().rev() {
            usage = usage.plus(entry);
            if usage.exceeded(quota).is_some() {
                evicted.push(entry.seq);
            }
        }
        for seq in evicted {
            self.entries.remove(&seq);
        }
        Ok(())
    }
}

/// What a target counts towards the quota.
pub(super) fn target_bytes(target: &Target) -> u64 {
    let text_bytes = match target.end() {
        Some(End::Written(text) | End::Succeeded(text)) => text.len(),
        Some(End::Failed(failure)) => failure.message.len(),
        _ => 0,
    };
    let machine_bytes = target.machine.as_ref().map_or(0, |machine| encode(machine).len());
    TARGET_BYTES + (target.output.bytes() + text_bytes + machine_bytes) as u64
}
