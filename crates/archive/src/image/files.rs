//! Random access to the files in the tar of an image.

use super::ImageError;
use crate::link;
use serde_json::Value;
use std::collections::HashMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Take};
use std::ops::Range;

/// An image has at most about 128 layers, each with up to four entries.
const MAX_ENTRIES: usize = 10_000;
/// Registries accept manifests of up to this size.
const MAX_JSON_BYTES: u64 = 4 << 20;

pub(super) struct Files {
    tar: File,
    ranges: HashMap<String, Range<u64>>,
}

impl Files {
    pub(super) fn list(mut tar: File) -> Result<Self, ImageError> {
        tar.rewind()?;
        let (mut ranges, mut links, size) = (HashMap::new(), Vec::new(), tar.metadata()?.len());
        for entry in tar::Archive::new(&tar).entries_with_seek()?.take(MAX_ENTRIES) {
            let entry = entry.map_err(|_| ImageError::NotTar)?;
            let path = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            let range = entry.raw_file_position()..entry.raw_file_position().saturating_add(entry.size());
            if range.end > size {
                return Err(ImageError::NotTar);
            }
            if entry.header().entry_type().is_file() {
                ranges.insert(path, range);
            } else if let Some(target) = entry.link_name_bytes() {
                // Docker stores a layer that occurs twice as a link.
                links.extend(link::destination(&path, &String::from_utf8_lossy(&target)).zip(Some(path)));
            }
        }
        for (target, path) in links {
            ranges.extend(Some(path).zip(ranges.get(&target).cloned()));
        }
        Ok(Self { tar, ranges })
    }

    pub(super) fn contains(&self, path: &str) -> bool {
        self.ranges.contains_key(path)
    }

    /// Only the latest reader is valid, because all share one position.
    pub(super) fn open(&self, path: &str) -> Result<Take<&File>, ImageError> {
        let range =
            self.ranges.get(path.trim_start_matches("./")).ok_or_else(|| ImageError::Incomplete(path.to_owned()))?;
        (&self.tar).seek(SeekFrom::Start(range.start))?;
        Ok((&self.tar).take(range.end - range.start))
    }

    pub(super) fn bytes(&self, path: &str) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        self.open(path)?.take(MAX_JSON_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn json(&self, path: &str) -> Result<Value, ImageError> {
        serde_json::from_slice(&self.bytes(path)?).map_err(|_| ImageError::Invalid(path.to_owned()))
    }
}
