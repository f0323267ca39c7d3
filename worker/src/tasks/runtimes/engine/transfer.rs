//! Keeps a pull or a load from filling the engine's disk, and removes what an unfinished one has left.
//!
//! A transfer holds a lock on its `.partial` file. One that nobody has locked stands for data in the engine.

use super::choice;
use super::image::{loading_tag, tag_prefix};
use super::pull_error::failure_of;
use super::{Engine, Error};
use crate::budget::SMALL_WRITE;
use crate::data_dir::{create_private_dir, replace_file};
use futures_util::future::BoxFuture;
use longshore_archive::registry::PullFailure;
use longshore_archive::space::Space;
use longshore_wire::Digest;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A fast disk takes the margin above the reserve in several of these intervals.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Something else may have filled the disk during a transfer, so its marker does not last forever.
const MARKER_LIFETIME: Duration = Duration::from_secs(3600);
/// The time that the engine gets to notice a cancellation.
const CANCEL_DELAY: Duration = Duration::from_secs(1);
const PARTIAL_EXTENSION: &str = "partial";
/// A prune with this filter removes no image. It only frees what unfinished pulls have downloaded.
const NO_IMAGE_FILTER: &str = r#"{"label":["longshore.no-such-label"]}"#;

#[derive(Clone, Copy)]
pub(super) struct Transfer<'a> {
    pub(super) engine: &'a Engine,
    pub(super) archives: &'a Path,
    /// The archive's name for the image.
    pub(super) pin: &'a str,
    pub(super) progress: &'a AtomicU64,
    /// The room that it needs at least.
    pub(super) size: u64,
}

impl Transfer<'_> {
    pub(super) async fn run(self, transfer: BoxFuture<'_, Result<(), Error>>) -> Result<(), Error> {
        let partial = choice::record_path(self.archives, self.pin).with_extension(PARTIAL_EXTENSION);
        // A pull continues with its earlier data, but a load starts anew.
        if self.size > 0 && partial.exists() {
            remove_partial(self.engine, self.archives, &partial).await?;
        }
        let (had_data, progress) = (partial.exists(), self.progress.load(Ordering::Relaxed));
        // A full disk must not keep an image that is up to date from starting.
        let lock = create_private_dir(&choice::records_dir(self.archives))
            .and_then(|()| File::create(&partial))
            .and_then(|file| Ok(file.try_lock_shared().map(|()| file)?));
        let result = self.within_budget(transfer).await;
        drop(lock);
        let has_data = had_data || self.progress.load(Ordering::Relaxed) > progress;
        match &result {
            // On a line that fails, a large layer arrives only if the next attempt resumes it.
            Err(error) if has_data && self.size == 0 && failure_of(error) == PullFailure::Unreachable => {}
            // If this fails, the next attempt or the sweep repeats it.
            Err(_) if has_data => {
                tokio::time::sleep(CANCEL_DELAY).await;
                drop(remove_partial(self.engine, self.archives, &partial).await);
            }
            _ => drop(fs::remove_file(partial)),
        }
        result
    }

    /// Cancels the transfer before it reaches the reserve of the apps' data. A marker then records how much room was too
    /// little, and the transfer is refused until there is more.
    async fn within_budget(self, transfer: BoxFuture<'_, Result<(), Error>>) -> Result<(), Error> {
        let marker = &choice::no_space_path(self.archives, self.pin);
        let disk = self.engine.store().await.disk.map_or_else(|| File::open(self.archives), Ok)?;
        let Space { free, reserve, .. } = Space::of(&disk)?;
        let no_space = || {
            let message = format!(
                "no space: it does not fit into the {} MiB that are free, and is tried again when there are more",
                free.bytes >> 20
            );
            Error::from(io::Error::new(ErrorKind::StorageFull, message))
        };
        let too_little = fs::read_to_string(marker).ok().and_then(|text| text.parse::<u64>().ok());
        let age = marker.metadata().and_then(|it| it.modified()).ok().and_then(|time| time.elapsed().ok());
        if age.is_some_and(|age| age < MARKER_LIFETIME)
            && too_little.is_some_and(|bytes| free.bytes < bytes.saturating_add(reserve.bytes))
        {
            return Err(no_space());
        }
        // An image that is up to date needs no room, even on a disk that is full already.
        let floor = (2 * reserve.bytes).min(free.bytes.saturating_sub(SMALL_WRITE.bytes));
        // An engine that has received a whole file may finish its load although that is cancelled.
        if self.size > free.bytes - floor {
            return Err(no_space());
        }
        let fills_disk = async {
            while !Space::of(&disk).is_ok_and(|space| space.free.bytes < floor) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = transfer => match result {
                Err(error) if failure_of(&error) == PullFailure::NoSpace => {}
                result => return result,
            },
            () = fills_disk => {}
        }
        replace_file(marker, free.bytes.to_string().as_bytes())?;
        Err(no_space())
    }
}

/// Removes what the transfers for archives that are no longer `needed` have left.
pub(super) async fn remove_abandoned(engine: &Engine, archives: &Path, needed: &BTreeSet<Digest>) -> Result<(), Error> {
    for partial in choice::list(archives, PARTIAL_EXTENSION) {
        if choice::split(&partial).and_then(|(digest, _)| digest.parse().ok()).is_none_or(|it| !needed.contains(&it)) {
            remove_partial(engine, archives, &partial).await?;
        }
    }
    Ok(())
}

/// Does nothing while any transfer is in progress, because a prune would take its data too.
async fn remove_partial(engine: &Engine, archives: &Path, partial: &Path) -> Result<(), Error> {
    if choice::list(archives, PARTIAL_EXTENSION).any(|path| File::open(path).is_ok_and(|file| file.try_lock().is_err()))
    {
        return Ok(());
    }
    let pin = format!("{}{}", tag_prefix(archives), partial.file_stem().unwrap_or_default().display());
    engine.delete(&format!("/images/{}", loading_tag(&pin))).await?;
    if engine.store().await.is_containerd {
        engine.post("/images/prune").query("filters", NO_IMAGE_FILTER).call().await?;
    }
    Ok(crate::reserve::remove_file(partial)?)
}
