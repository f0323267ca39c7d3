//! Finds the large files of an archive and the layers of its images, without reading their content. All functions block.

use crate::compose::{IMAGES_DIR, REFERENCE_INFIX};
use crate::{ArchiveError, Limits, peek};
use longshore_delta::Part;
use longshore_wire::Digest;
use longshore_wire::app::Manifest;
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// Smaller files are compared by their chunks. This keeps the list of an archive of 8 GiB within a request's size.
const MIN_PART_BYTES: usize = 1 << 20;
/// An image has at most about 128 layers.
const MAX_IMAGE_ENTRIES: usize = 256;
const MAX_CONFIG_BYTES: usize = 1 << 20;

/// An image in an archive that the cluster has. An upload can refer to it, so packing need not get it from the engine.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredImage {
    /// Of its file.
    pub sha256: Digest,
    pub size: u64,
    pub config: Value,
    /// The `NAME@DIGEST` with which it was pulled.
    pub references: BTreeSet<String>,
}

/// Returns the manifest, and the parts in the order of their start. A layer follows the file that contains it.
///
/// # Errors
/// If the file is no archive.
pub fn list(archive: &File) -> Result<(Manifest, Vec<Part>), ArchiveError> {
    let (manifest, files) = list_files(archive)?;
    let mut parts = Vec::new();
    for (path, part) in files {
        let is_image = path.starts_with(IMAGES_DIR);
        let entries = if is_image { list_image(archive, &part.range) } else { Vec::new() };
        parts.extend((is_image || part.range.len() >= MIN_PART_BYTES).then_some(part));
        let layers =
            entries.into_iter().filter(|(name, range)| name.ends_with(".tar") && range.len() >= MIN_PART_BYTES);
        parts.extend(layers.filter_map(|(name, range)| {
            Some(Part { sha256: name.trim_end_matches(".tar").parse::<Digest>().ok()?.0, range })
        }));
    }
    Ok((manifest, parts))
}

/// Describes the images of an archive.
///
/// # Errors
/// If the file is no archive.
pub fn images(archive: &File) -> Result<Vec<StoredImage>, ArchiveError> {
    let (manifest, files) = list_files(archive)?;
    let digests = crate::compose::image_digests(&manifest.files);
    let describe = |Part { sha256, range }: Part| {
        let (_, config) = list_image(archive, &range).into_iter().nth(1)?;
        let mut json = vec![0; config.len().min(MAX_CONFIG_BYTES)];
        archive.read_exact_at(&mut json, config.start as u64).ok()?;
        let mut references = BTreeSet::new();
        for (name, flow) in &manifest.flows {
            let is_own =
                |service| digests.get(name).and_then(|it| it.get(service)) == Some(&Digest(sha256).to_string());
            let packed = flow.settings.packed_images.iter().filter(|(service, _)| is_own(*service));
            references.extend(packed.map(|(_, reference)| reference.clone()));
        }
        for (path, reference) in manifest.files.iter().filter_map(|file| file.path.split_once(REFERENCE_INFIX)) {
            let key = path.strip_prefix(IMAGES_DIR).and_then(|it| it.strip_suffix(".tar")?.split_once('/'));
            if key.and_then(|(flow, service)| digests.get(flow)?.get(service)) == Some(&Digest(sha256).to_string()) {
                references.insert(reference.to_owned());
            }
        }
        let config = serde_json::from_slice(&json).ok()?;
        Some(StoredImage { sha256: Digest(sha256), size: range.len() as u64, config, references })
    };
    Ok(files.into_iter().filter(|(path, _)| path.starts_with(IMAGES_DIR)).filter_map(|(_, it)| describe(it)).collect())
}

/// Returns the manifest, and the path and place of each file that has content.
fn list_files(mut archive: &File) -> Result<(Manifest, Vec<(String, Part)>), ArchiveError> {
    let io_error = |error| ArchiveError::io("the archive", error);
    archive.rewind().map_err(io_error)?;
    let manifest = peek(io::BufReader::new(archive), &Limits::default())?;
    let digests: HashMap<&str, Digest> = manifest.files.iter().map(|file| (file.path.as_str(), file.sha256)).collect();
    archive.rewind().map_err(io_error)?;
    let mut files = Vec::new();
    for entry in tar::Archive::new(archive).entries_with_seek().map_err(io_error)? {
        let entry = entry.map_err(io_error)?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let start = entry.raw_file_position() as usize;
        let is_wanted = entry.size() >= MIN_PART_BYTES as u64 || (entry.size() > 0 && path.starts_with(IMAGES_DIR));
        if is_wanted && let Some(digest) = digests.get(path.as_str()) {
            files.push((path, Part { sha256: digest.0, range: start..start + entry.size() as usize }));
        }
    }
    Ok((manifest, files))
}

/// Returns the entries of an image in [its normal form](crate::image). One that was left out of an upload has none.
fn list_image(mut archive: &File, image: &Range<usize>) -> Vec<(String, Range<usize>)> {
    let (mut entries, mut position) = (Vec::new(), image.start);
    let mut next = || {
        let mut block = [0; crate::layout::BLOCK_BYTES];
        archive.seek(SeekFrom::Start(position as u64)).and_then(|_| archive.read_exact(&mut block)).ok()?;
        let header = tar::Header::from_byte_slice(&block);
        let start = position + block.len();
        let end =
            start.checked_add(usize::try_from(header.entry_size().ok()?).ok()?).filter(|end| *end <= image.end)?;
        position = end.next_multiple_of(block.len());
        Some((String::from_utf8_lossy(&header.path_bytes()).into_owned(), start..end))
    };
    entries.extend(std::iter::from_fn(&mut next).take(MAX_IMAGE_ENTRIES));
    entries
}
