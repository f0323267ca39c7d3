//! Compresses a binary once, with xz, for all workers that download it.
//!
//! Other files get fast compression while they are sent: for a large file on a fast link, xz would cost more time than
//! it saves.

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

/// This preset compresses about 1 MB per second. A worker needs 16 MiB for the dictionary to decompress the result.
const PRESET: u32 = 7;
/// Larger binaries are not precompressed, because the first worker must wait until compression has finished.
const MAX_SIZE: u64 = 64 * 1024 * 1024;
/// Bytes that are compressed before the compression permit is released for other transfers.
const TURN: u64 = 128 * 1024;
const ELF: &[u8] = b"\x7fELF";
/// The `e_machine` value for ARM64, which forms the last bytes of [`Header`].
const ARM64: &[u8] = &[183, 0];

/// An ELF header up to `e_machine`.
type Header = [u8; 20];

/// A binary as one xz stream, in a file that is removed on drop.
#[derive(Debug)]
pub(super) struct Compressed {
    file: Incoming,
    /// The compressed size divided by the original size.
    ratio: f64,
}

impl Compressed {
    /// Compresses a file. Returns `None` if it is not an ELF binary, is too large, or the disk has no space for the
    /// result.
    pub(super) async fn of(path: &Path, disk: &DiskSpace, places: &Semaphore) -> io::Result<Option<Self>> {
        let source = path.to_owned();
        let disk = disk.clone();
        let Some((mut source, size, file, mut encoder)) = spawn_blocking(move || begin(&source, &disk)).await?? else {
            return Ok(None);
        };
        // Each encoder needs about 190 MiB as soon as it receives data.
        let _encoder_permit = places.acquire().await;
        for _ in 0..size.div_ceil(TURN) {
            let _cpu_permit = COMPRESSORS.acquire().await;
            let step = move || io::copy(&mut (&source).take(TURN), &mut encoder).map(|_| (source, encoder));
            (source, encoder) = spawn_blocking(step).await??;
        }
        let length = spawn_blocking(move || encoder.finish()?.metadata()).await??.len();
        Ok(Some(Self { file, ratio: length as f64 / size as f64 }))
    }

    /// Returns the path and options for sending the compressed file. `rate` refers to uncompressed bytes, and is
    /// scaled.
    pub(super) fn whole(&self, rate: Option<u64>) -> (&Path, Part) {
        let rate = rate.map(|rate| (rate as f64 * self.ratio) as u64);
        (self.file.path(), Part { rate, ..Part::default() })
    }
}

/// The source file, its size, the output file, and the encoder that writes to it.
type Begun = (File, u64, Incoming, XzWriter<File>);

/// Opens the source and creates the encoder, if the file should be compressed. Blocks.
fn begin(path: &Path, disk: &DiskSpace) -> io::Result<Option<Begun>> {
    let source = File::open(path)?;
    let mut header = Header::default();
    let size = source.metadata()?.len();
    source.read_at(&mut header, 0)?;
    if !header.starts_with(ELF) || size > MAX_SIZE || !disk.fits(size) {
        return Ok(None);
    }
    let file = Incoming::at(path.with_extension("xz"));
    let encoder = XzWriter::new(File::create(file.path())?, options(&header))?;
    Ok(Some((source, size, file, encoder)))
}

/// The BCJ filter makes call targets absolute, so that they repeat. A filter for the wrong architecture is harmless: it
/// only compresses less.
fn options(header: &Header) -> XzOptions {
    let mut options = XzOptions::with_preset(PRESET);
    if header.ends_with(ARM64) {
        options.prepend_pre_filter(FilterType::BcjArm64, 0);
        // ARM64 instructions are aligned to four bytes; x86 instructions are not.
        options.lzma_options.lp = 2;
        options.lzma_options.lc = 2;
    } else {
        options.prepend_pre_filter(FilterType::BcjX86, 0);
        options.lzma_options.pb = 0;
        options.lzma_options.lc = 4;
    }
    options
}
