//! Compresses a program once, with xz, for all workers that download it.
//!
//! Other files are compressed quickly while they are sent: for a large one on a fast line this would take longer than it saves.

use crate::services::blobs::{COMPRESSORS, Part};
use crate::services::incoming::Incoming;
use longshore_storage::DiskSpace;
use lzma_rust2::{FilterType, XzOptions, XzWriter};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// About 1 MB a second. A worker needs its dictionary of 16 MiB to decompress it.
const PRESET: u32 = 7;
/// Largest program in bytes: the first worker waits until all of it is compressed.
const MAX_SIZE: u64 = 64 * 1024 * 1024;
/// Bytes that are compressed before other transfers get their turn.
const TURN: u64 = 128 * 1024;
const ELF: &[u8] = b"\x7fELF";
/// `EM_AARCH64`, as the last bytes of [`Header`].
const ARM64: &[u8] = &[183, 0];

/// An ELF header up to `e_machine`.
type Header = [u8; 20];

/// A program as one xz stream, in a file that is removed when this is dropped.
#[derive(Debug)]
pub(super) struct Compressed {
    file: Incoming,
    /// Its size divided by the program's.
    ratio: f64,
}

impl Compressed {
    /// `None` for a file that is no program, is too large, or has no room beside it.
    pub(super) async fn of(path: &Path, disk: &DiskSpace, places: &Semaphore) -> io::Result<Option<Self>> {
        let (source, disk) = (path.to_owned(), disk.clone());
        let Some((mut source, size, file, mut encoder)) = spawn_blocking(move || begin(&source, &disk)).await?? else {
            return Ok(None);
        };
        // Each needs about 190 MiB from its first bytes on.
        let _place = places.acquire().await;
        for _ in 0..size.div_ceil(TURN) {
            let _turn = COMPRESSORS.acquire().await;
            let step = move || io::copy(&mut (&source).take(TURN), &mut encoder).map(|_| (source, encoder));
            (source, encoder) = spawn_blocking(step).await??;
        }
        let length = spawn_blocking(move || encoder.finish()?.metadata()).await??.len();
        Ok(Some(Self { file, ratio: length as f64 / size as f64 }))
    }

    /// The file and the part of it that stand for the whole program at this rate.
    pub(super) fn whole(&self, rate: Option<u64>) -> (&Path, Part) {
        (self.file.path(), Part { rate: rate.map(|rate| (rate as f64 * self.ratio) as u64), ..Part::default() })
    }
}

/// The program with its size, and the new file with what writes to it.
type Begun = (File, u64, Incoming, XzWriter<File>);

/// Blocks.
fn begin(path: &Path, disk: &DiskSpace) -> io::Result<Option<Begun>> {
    let (source, mut header) = (File::open(path)?, Header::default());
    let size = source.metadata()?.len();
    source.read_at(&mut header, 0)?;
    if !header.starts_with(ELF) || size > MAX_SIZE || !disk.fits(size) {
        return Ok(None);
    }
    let file = Incoming::at(path.with_extension("xz"));
    let encoder = XzWriter::new(File::create(file.path())?, options(&header))?;
    Ok(Some((source, size, file, encoder)))
}

/// The filter makes the targets of calls absolute, so that they repeat. The wrong one only saves less.
fn options(header: &Header) -> XzOptions {
    let mut options = XzOptions::with_preset(PRESET);
    if header.ends_with(ARM64) {
        options.prepend_pre_filter(FilterType::BcjArm64, 0);
        // Its instructions are aligned to four bytes; those of x86 are not.
        (options.lzma_options.lp, options.lzma_options.lc) = (2, 2);
    } else {
        options.prepend_pre_filter(FilterType::BcjX86, 0);
        (options.lzma_options.pb, options.lzma_options.lc) = (0, 4);
    }
    options
}
