//! Keeps an archive within the size that its cluster accepts.

use super::collect::too_many_bytes;
use super::images::Images;
use crate::layout::{self, BLOCK_BYTES};
use crate::{ArchiveError, Limits};
use longshore_wire::app::FileEntry;

/// Room for the flows in the manifest, and for the headers and configurations of images.
const MARGIN_BYTES: u64 = 1 << 20;

/// Returns the size of an archive of these files, whose `app.json` has `manifest_bytes`.
pub(super) fn of_archive(manifest_bytes: usize, files: &[FileEntry]) -> u64 {
    let of_file = |file| {
        let header = layout::header(file).map_or(0, |header| header.len());
        header as u64 + layout::content_len(file).next_multiple_of(BLOCK_BYTES as u64)
    };
    (BLOCK_BYTES + manifest_bytes.next_multiple_of(BLOCK_BYTES) + layout::END.len()) as u64
        + files.iter().map(of_file).sum::<u64>()
}

/// Fails if no archive can hold these files and images.
pub(super) fn check(files: &[FileEntry], images: &Images) -> Result<(), ArchiveError> {
    let limits = Limits::default();
    if files.iter().map(|file| file.size).sum::<u64>() + images.least_size() <= limits.max_bytes {
        return Ok(());
    }
    let images = Vec::from_iter(images.entries());
    Err(too_many_bytes(files.iter().chain(&images).map(|file| (file.path.as_str(), file.size)), &limits))
}

/// Leaves images compressed if they would not fit beside `files`. Returns a warning for each.
pub(super) fn fit(files: &[FileEntry], images: &mut Images) -> Result<Vec<String>, ArchiveError> {
    check(files, images)?;
    // An entry of the manifest is smaller than a block.
    let others = of_archive(files.len() * BLOCK_BYTES, files) + MARGIN_BYTES;
    let limit = Limits::default().max_bytes;
    let compressed = images.shrink_to(limit.saturating_sub(others));
    let compressed = compressed.map_err(|error| ArchiveError::io("a temporary file", std::io::Error::other(error)))?;
    let describe = |path| {
        format!(
            "'{path}' stays compressed to fit into {} GiB, so workers download each changed layer whole",
            limit >> 30
        )
    };
    Ok(compressed.iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::tests::compressed_image;
    use crate::manifest::entry;

    #[test]
    fn an_image_stays_compressed_only_if_it_does_not_fit_otherwise() {
        let count_compressed = |size: u64| {
            let mut images = Images::default();
            images.add("web.tar", compressed_image("amd64"), &mut drop).unwrap();
            fit(&[FileEntry { size, ..entry("large", b"") }], &mut images).map(|it| it.len()).ok()
        };
        let tight = Limits::default().max_bytes - 20_000;
        assert_eq!([100, 2 << 30, tight, 8 << 30].map(count_compressed), [Some(0), Some(0), Some(1), None]);
    }
}
