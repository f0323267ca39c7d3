//! Compresses a binary once, with xz, for all workers that download it.
//!
//! Other files get fast compression while they are sent: for a large file on a fast link, xz would cost more time than
//! it saves.

use crate::resources::blobs::{COMPRESSION_PERMITS, SendOptions};
use crate::resources::upload::TempFile;
use longshore_spawn::spawn_blocking;
use longshore_storage::DiskSpace;
use lzma_rust2::{FilterType, XzOptions, XzWriter};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use tokio::sync::Semaphore;

/// This preset compresses about 1 MB per second. A worker needs 16 MiB for the dictionary to decompress the result.
const XZ_PRESET: u32 = 7;
/// Larger binaries are not precompressed, because the first worker must wait until compression has finished.
/// A debug build compresses far more slowly, so its limit excludes its own binaries.
const MAX_BINARY_BYTES: u64 = if cfg!(debug_assertions) { 64 << 20 } else { 128 << 20 };
/// Bytes that are compressed before the compression permit is released for other transfers.
const CHUNK_BYTES: u64 = 128 * 1024;
const ELF_MAGIC: &[u8] = b"\x7fELF";
/// The `e_machine` value for ARM64, which forms the last bytes of [`ElfHeader`].
const EM_AARCH64: &[u8] = &[183, 0];

/// An ELF header up to `e_machine`.
type ElfHeader = [u8; 20];

/// A binary as one xz stream, in a file that is removed on drop.
#[derive(Debug)]
pub(super) struct CompressedBinary {
    file: TempFile,
    /// The compressed size divided by the original size.
    ratio: f64,
}

impl CompressedBinary {
    /// Compresses a file. Returns `None` if it is not an ELF binary, is too large, or the disk has no space for the
    /// result.
    pub(super) async fn create(path: &Path, disk: &DiskSpace, permits: &Semaphore) -> io::Result<Option<Self>> {
        let source = path.to_owned();
        let disk = disk.clone();
        let Some((mut source, size, file, mut encoder)) = spawn_blocking(move || prepare(&source, &disk)).await??
        else {
            return Ok(None);
        };
        // Each encoder needs about 190 MiB as soon as it receives data.
        let _encoder_permit = permits.acquire().await;
        for _ in 0..size.div_ceil(CHUNK_BYTES) {
            let _cpu_permit = COMPRESSION_PERMITS.acquire().await;
            let compress_chunk =
                move || io::copy(&mut (&source).take(CHUNK_BYTES), &mut encoder).map(|_| (source, encoder));
            (source, encoder) = spawn_blocking(compress_chunk).await??;
        }
        let compressed_size = spawn_blocking(move || encoder.finish()?.metadata()).await??.len();
        Ok(Some(Self { file, ratio: compressed_size as f64 / size as f64 }))
    }

    /// Returns the path and options for sending the compressed file. `rate` refers to uncompressed bytes, and is
    /// scaled.
    pub(super) fn path_and_options(&self, rate: Option<u64>) -> (&Path, SendOptions) {
        let rate = rate.map(|rate| (rate as f64 * self.ratio) as u64);
        (self.file.path(), SendOptions { rate, ..SendOptions::default() })
    }
}

/// The source file, its size, the output file, and the encoder that writes to it.
type CompressionJob = (File, u64, TempFile, XzWriter<File>);

/// Opens the source and creates the encoder, if the file should be compressed. Blocks.
fn prepare(path: &Path, disk: &DiskSpace) -> io::Result<Option<CompressionJob>> {
    let source = File::open(path)?;
    let mut header = ElfHeader::default();
    let size = source.metadata()?.len();
    source.read_at(&mut header, 0)?;
    if !header.starts_with(ELF_MAGIC) || size > MAX_BINARY_BYTES || !disk.fits(size) {
        return Ok(None);
    }
    let file = TempFile::new(path.with_extension("xz"));
    let encoder = XzWriter::new(File::create(file.path())?, xz_options(&header))?;
    Ok(Some((source, size, file, encoder)))
}

/// The BCJ filter makes call targets absolute, so that they repeat. A filter for the wrong architecture is harmless: it
/// only compresses less.
fn xz_options(header: &ElfHeader) -> XzOptions {
    let mut options = XzOptions::with_preset(XZ_PRESET);
    if header.ends_with(EM_AARCH64) {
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
