//! Keeps an image from filling the engine's disk. Its unpacked size is not known in advance.

use super::pull_error::PullError;
use super::{Engine, Error};
use crate::budget::SMALL_WRITE;
use crate::data_dir::{create_private_dir, replace_file};
use futures_util::future::BoxFuture;
use longshore_archive::space::Space;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

/// A fast disk takes the margin above the reserve in several of these intervals.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Something else may have filled the disk during a transfer, so its marker does not last forever.
const MARKER_LIFETIME: Duration = Duration::from_secs(3600);
/// Where the containerd image store is, whatever the engine's own directory.
const CONTAINERD_DIR: &str = "/var/lib/containerd";

impl Engine {
    /// Runs a pull or a load, and cancels it before it reaches the reserve of the apps' data. The file `marker` then
    /// records how much room was too little, and the transfer is refused until there is more.
    pub(super) async fn within_budget(
        &self,
        marker: &Path,
        transfer: BoxFuture<'_, Result<(), Error>>,
    ) -> Result<(), Error> {
        let records = marker.parent().unwrap_or(marker);
        let info = self.get("/info").call().await.unwrap_or_default();
        // A worker in a container does not see the engine's directory, which is usually on the disk of its own.
        let uses_containerd = info["DriverStatus"].to_string().contains("io.containerd.snapshotter");
        let mut dirs = uses_containerd.then_some(CONTAINERD_DIR).into_iter().chain(info["DockerRootDir"].as_str());
        let root = dirs.find_map(|dir| File::open(dir).ok());
        let disk = root.map_or_else(|| File::open(records.parent().unwrap_or(records)), Ok)?;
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
        let fills_disk = async {
            while !Space::of(&disk).is_ok_and(|space| space.free.bytes < floor) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = transfer => match result {
                Err(error) if PullError::of(&error) == PullError::NoSpace => {}
                result => return result,
            },
            () = fills_disk => {}
        }
        create_private_dir(records).and_then(|()| replace_file(marker, free.bytes.to_string().as_bytes()))?;
        Err(no_space())
    }
}
