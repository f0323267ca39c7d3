//! The image files of the archive that is being packed. They are unnamed temporary files, which no crash leaves behind.

use super::{Meter, PackPhase, PackProgress};
use crate::compose::IMAGES_DIR;
use crate::image::{ImageError, SavedImage};
use crate::parts::StoredImage;
use crate::{Hashing, manifest};
use longshore_wire::Digest;
use longshore_wire::app::FileEntry;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _};

const BUFFER_BYTES: usize = 256 * 1024;

#[derive(Default)]
pub(super) struct Images {
    files: Vec<ImageFile>,
    /// For the services whose image is another's too.
    links: Vec<FileEntry>,
}

struct ImageFile {
    entry: FileEntry,
    /// `None` if the cluster has it.
    file: Option<File>,
    /// The image as it was saved, if that is smaller.
    compressed: Option<SavedImage>,
}

impl Images {
    /// Adds an image in its normal form, or a link to a file that has it already.
    pub(super) fn add(
        &mut self,
        path: &str,
        saved: SavedImage,
        on_progress: &mut dyn FnMut(PackProgress),
    ) -> Result<(), ImageError> {
        let file = tempfile::tempfile()?;
        let mut meter = Meter::new(PackPhase::Checking, saved.size(), on_progress);
        saved.write_normal(BufWriter::with_capacity(BUFFER_BYTES, &file), &mut |bytes| meter.add(bytes))?;
        let entry = describe(path, &file)?;
        let is_compressed = saved.size() < entry.size - entry.size / 100;
        self.insert(ImageFile { entry, file: Some(file), compressed: is_compressed.then_some(saved) });
        Ok(())
    }

    pub(super) fn add_stored(&mut self, path: &str, StoredImage { sha256, size, .. }: &StoredImage) {
        let entry = FileEntry { sha256: *sha256, size: *size, ..manifest::entry(path, b"") };
        self.insert(ImageFile { entry, file: None, compressed: None });
    }

    fn insert(&mut self, image: ImageFile) {
        match self.files.iter().find(|other| other.entry.sha256 == image.entry.sha256) {
            Some(same) => self.link(&image.entry.path, &same.entry.path.clone()),
            None => self.files.push(image),
        }
    }

    /// The digests of the files that only the cluster has.
    pub(super) fn omitted(&self) -> BTreeSet<Digest> {
        self.files.iter().filter(|image| image.file.is_none()).map(|image| image.entry.sha256).collect()
    }

    pub(super) fn link(&mut self, path: &str, target: &str) {
        let target = target.replacen(IMAGES_DIR, &"../".repeat(path.matches('/').count() - 1), 1);
        self.links.push(FileEntry { link: Some(target.clone()), ..manifest::entry(path, target.as_bytes()) });
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = FileEntry> {
        self.files.iter().map(|image| &image.entry).chain(&self.links).cloned()
    }

    /// Opens the image with this archive path, if there is one.
    pub(super) fn open(&self, path: &str) -> Option<io::Result<File>> {
        let mut file = self.files.iter().find(|image| image.entry.path == path)?.file.as_ref()?;
        Some(file.rewind().and_then(|()| file.try_clone()))
    }

    pub(super) fn size(&self) -> u64 {
        self.files.iter().map(|image| image.entry.size).sum()
    }

    /// Returns the size that remains if every image stays compressed.
    pub(super) fn least_size(&self) -> u64 {
        self.size() - self.files.iter().map(ImageFile::saving).sum::<u64>()
    }

    /// Leaves as few images compressed as it takes to fit into `max_bytes`, and returns their paths.
    pub(super) fn shrink_to(&mut self, max_bytes: u64) -> Result<Vec<String>, ImageError> {
        let (mut size, mut paths) = (self.size(), Vec::new());
        self.files.sort_by_key(|image| Reverse(image.saving()));
        for image in &mut self.files {
            if let Some(saved) = image.compressed.take()
                && size > max_bytes
            {
                size -= image.entry.size;
                let file = &*image.file.insert(tempfile::tempfile()?);
                saved.write_as_saved(BufWriter::with_capacity(BUFFER_BYTES, file), &[])?;
                image.entry = describe(&image.entry.path, file)?;
                size += image.entry.size;
                paths.push(image.entry.path.clone());
            }
        }
        Ok(paths)
    }
}

impl ImageFile {
    fn saving(&self) -> u64 {
        self.compressed.as_ref().map_or(0, |saved| self.entry.size - saved.size())
    }
}

fn describe(path: &str, mut file: &File) -> io::Result<FileEntry> {
    let mut hashing = Hashing::new(io::sink());
    file.rewind()?;
    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut hashing)?;
    let (sha256, size) = hashing.finish();
    Ok(FileEntry { path: path.to_owned(), size, sha256, executable: false, link: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::image_path;
    use crate::image::tests::compressed_image;

    #[test]
    fn an_image_is_packed_once_and_stays_compressed_only_if_it_would_not_fit() {
        for (max_bytes, compressed) in [(70_000, 0), (50_000, 1), (20_000, 2)] {
            let mut images = Images::default();
            for (service, architecture) in [("a", "amd64"), ("b", "amd64"), ("c", "arm64")] {
                images.add(&image_path("main", service), compressed_image(architecture), &mut drop).unwrap();
            }
            assert_eq!(images.shrink_to(max_bytes).unwrap().len(), compressed);
            assert!(images.size() <= max_bytes);
            assert_eq!(Vec::from_iter(images.entries().filter_map(|entry| entry.link)), ["../main/a.tar"]);
            assert!(SavedImage::open(images.open(&image_path("main", "a")).unwrap().unwrap(), "amd64").is_ok());
        }
    }
}
