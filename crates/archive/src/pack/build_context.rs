//! Refuses an image into which its build has copied a private file, or a Git LFS pointer.
//!
//! Only Docker knows what `.dockerignore` and the Dockerfile let through, so this searches the image for each such
//! file of the context. Most contexts have none, and then no image is read.

use super::checkout::lacks_lfs_content;
use super::collect::is_metadata;
use super::ignored::Ignored;
use super::images::Images;
use super::private::{Sample, is_dependency};
use super::screen::Screen;
use crate::ArchiveError;
use crate::layout::{BLOCK_BYTES, padding};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const READ_BUFFER_BYTES: usize = 1 << 20;

/// A file that must not be in an image.
struct Suspect {
    /// Its start, as a tar has it.
    blocks: Vec<u8>,
    refusal: String,
}

pub(super) fn check(contexts: &BTreeSet<PathBuf>, images: &Images, screen: &Screen<'_>) -> Result<(), ArchiveError> {
    let mut suspects = Vec::new();
    for context in contexts {
        let (mut pending, mut ignored) = (vec![PathBuf::new()], Ignored::new(context));
        while let Some(dir) = pending.pop() {
            let subdirs = find_suspects(context, &dir, (screen, &mut ignored), &mut suspects);
            pending.extend(subdirs.map_err(|source| ArchiveError::io(context.display(), source))?);
        }
    }
    if suspects.is_empty() {
        return Ok(());
    }
    for entry in images.entries() {
        let Some(image) = images.open(&entry.path) else { continue };
        let found = image.and_then(|image| search(&image, &suspects));
        if let Some(suspect) = found.map_err(|source| ArchiveError::io(&entry.path, source))? {
            return Err(ArchiveError::Refused(suspect.refusal.clone()));
        }
    }
    Ok(())
}

/// Searches one directory, and returns its subdirectories. Skips what this user cannot read, because the build cannot
/// have copied that.
fn find_suspects(
    context: &Path,
    dir: &Path,
    (screen, ignored): (&Screen<'_>, &mut Ignored),
    suspects: &mut Vec<Suspect>,
) -> io::Result<Vec<PathBuf>> {
    let mut subdirs = Vec::new();
    let Ok(entries) = fs::read_dir(context.join(dir)) else { return Ok(subdirs) };
    ignored.enter(dir)?;
    for entry in entries.flatten().filter(|it| !is_metadata(&it.file_name())) {
        let (path, kind) = (dir.join(entry.file_name()), entry.file_type()?);
        if kind.is_dir() && !is_dependency(&path) {
            subdirs.push(path);
        } else if kind.is_file()
            && let Ok(file) = File::open(entry.path())
        {
            let sample = Sample::read(&path, &file)?;
            // The image may have a sample, such as `.env.example`, of which this file is an unchanged copy.
            let is_sample = |other: fs::DirEntry| {
                ignored.entries_of(&dir.join(other.file_name())).next().is_none()
                    && other.metadata().is_ok_and(|it| it.len() == sample.metadata.len())
                    && fs::read(other.path()).is_ok_and(|content| content == sample.head)
            };
            let is_private = sample.may_be_node_secret()
                || (screen.is_ignored_and_private(&sample, ignored)
                    && !fs::read_dir(context.join(dir))?.flatten().any(is_sample));
            let problem = if sample.own_credential().is_some() || (is_private && !screen.is_named(&entry.path())) {
                "it looks private; list it in the .dockerignore of that build's context"
            } else if lacks_lfs_content(&entry.path(), sample.metadata.len()) {
                "it is a Git LFS pointer, and not the file itself; run `git lfs pull`"
            } else {
                continue;
            };
            // Zeros are all over a tar.
            if sample.head.iter().take(BLOCK_BYTES).any(|byte| *byte != 0) {
                let refusal = format!("a build has copied '{}' into its image, but {problem}", entry.path().display());
                suspects.push(Suspect { blocks: [&sample.head, padding(sample.head.len() as u64)].concat(), refusal });
            }
        }
    }
    Ok(subdirs)
}

/// The layers are uncompressed tars within a tar, so the content of each of their files starts at a block.
fn search<'a>(image: &File, suspects: &'a [Suspect]) -> io::Result<Option<&'a Suspect>> {
    let (mut reader, mut block) = (BufReader::with_capacity(READ_BUFFER_BYTES, image), [0; BLOCK_BYTES]);
    for index in 0..image.metadata()?.len() / BLOCK_BYTES as u64 {
        reader.read_exact(&mut block)?;
        for suspect in suspects.iter().filter(|it| it.blocks.starts_with(&block)) {
            let mut content = vec![0; suspect.blocks.len()];
            if image.read_exact_at(&mut content, index * BLOCK_BYTES as u64).is_ok() && content == suspect.blocks {
                return Ok(Some(suspect));
            }
        }
    }
    Ok(None)
}
