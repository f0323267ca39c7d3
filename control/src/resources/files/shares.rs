//! Limits the disk space that the uploads of site tokens take, so that other callers always have room.
//!
//! The limits follow the free space: a site holds at most a fifth of what is available, and all sites together half.

use longshore_storage::DiskSpace;
use longshore_wire::{Code, Failure};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A site's files must leave this many times their size free.
const FREE_SPACE_FACTOR: u64 = 4;
/// What a file counts besides its content. This bounds the number of files.
const FILE_OVERHEAD_BYTES: u64 = 64 * 1024;

/// A caller with a site token.
#[derive(Debug, Clone)]
pub(crate) struct Uploader {
    /// The token's selector. Tokens with the same one have one share.
    pub(crate) site: String,
    /// The size of the site's files in the queue, which are on the same disk.
    pub(crate) queued_bytes: u64,
    /// The same for all sites.
    pub(crate) all_queued_bytes: u64,
}

/// The bytes that each site holds. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Shares(Arc<Mutex<BTreeMap<String, u64>>>);

/// The space of one file, which counts against its site until this is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    shares: Shares,
    uploader: Uploader,
    bytes: u64,
}

impl Shares {
    /// Starts counting a new file.
    pub(super) fn charge(&self, uploader: Uploader, disk: &DiskSpace) -> Result<Charge, Failure> {
        let mut charge = Charge { shares: self.clone(), uploader, bytes: 0 };
        charge.grow(FILE_OVERHEAD_BYTES, disk)?;
        Ok(charge)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Charge {
    /// Counts more bytes, unless they exceed a share.
    pub(super) fn grow(&mut self, bytes: u64, disk: &DiskSpace) -> Result<(), Failure> {
        let Uploader { site, queued_bytes, all_queued_bytes } = &self.uploader;
        let mut held = self.shares.lock();
        *held.entry(site.clone()).or_default() += bytes;
        self.bytes += bytes;
        let own = held[site] + queued_bytes;
        let all = held.values().sum::<u64>() + all_queued_bytes;
        drop(held);
        let own_need = own.saturating_mul(FREE_SPACE_FACTOR);
        if disk.fits(own_need.max(all)) {
            return Ok(());
        }
        let whose = if own_need >= all { "this site" } else { "all sites" };
        let message = format!(
            "the uploads of {whose} have reached their share of this control node's disk; unused ones are removed after 10 minutes, and queued ones when their entry ends"
        );
        Err(Failure::new(Code::NoSpace, message))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut held = self.shares.lock();
        let site = &self.uploader.site;
        match held.get_mut(site) {
            Some(bytes) if *bytes > self.bytes => *bytes -= self.bytes,
            _ => drop(held.remove(site)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_util::sync::CancellationToken;

    #[test]
    fn a_site_and_all_sites_together_leave_room() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpace::new(dir.path(), 0, CancellationToken::new());
        let (free, _) = disk.free_and_total_bytes().unwrap();
        let shares = Shares::default();
        // Nothing is written, so the free space stays the same, and four such files fit.
        let upload = |site: u32, queued_bytes| {
            let uploader = Uploader { site: site.to_string(), queued_bytes, all_queued_bytes: queued_bytes };
            let mut charge = shares.charge(uploader, &disk)?;
            charge.grow(free / 9 * 2, &disk).map(|()| charge)
        };
        assert!(upload(0, free / 8).is_err(), "queued files count too");
        let mut held = vec![upload(0, 0).unwrap()];
        assert!(upload(0, 0).unwrap_err().message.contains("this site"));
        held.extend((1..4).map(|site| upload(site, 0).unwrap()));
        assert!(upload(4, 0).unwrap_err().message.contains("all sites"));
        held.clear();
        assert!(shares.lock().is_empty());
    }
}
