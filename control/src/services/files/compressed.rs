//! Compresses a program once, at a high level, for all workers that download it.
//!
//! Other files are compressed quickly while they are sent: for a large one on a fast line this would take longer than it saves.

use crate::services::blobs::{COMPRESSORS, Part};
use crate::services::incoming::Incoming;
use longshore_storage::DiskSpace;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use zstd::Encoder;

/// About 3 MB a second.
const LEVEL: i32 = 19;
/// A worker needs a window of 4 MiB to decompress it.
const WINDOW_LOG: u32 = 22;
/// Largest program in bytes: the first worker waits until all of it is compressed.
const MAX_SIZE: u64 = 64 * 1024 * 1024;
/// Bytes that are compressed before other transfers get their turn.
const TURN: u64 = 128 * 1024;
/// Bytes a second. A worker can decode only whole blocks of 128 KiB, and gives up on a download that brings none.
pub(super) const MIN_RATE: u64 = 4096;
const ELF: [u8; 4] = *b"\x7fELF";

/// A program as one Zstandard frame, in a file that is removed when this is dropped.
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
        // Each needs about 50 MiB from its first bytes on.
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
type Begun = (File, u64, Incoming, Encoder<'static, File>);

/// Blocks.
fn begin(path: &Path, disk: &DiskSpace) -> io::Result<Option<Begun>> {
    let (source, mut magic) = (File::open(path)?, [0; ELF.len()]);
    let size = source.metadata()?.len();
    source.read_at(&mut magic, 0)?;
    if magic != ELF || size > MAX_SIZE || !disk.fits(size) {
        return Ok(None);
    }
    let file = Incoming::at(path.with_extension("zst"));
    let mut encoder = Encoder::new(File::create(file.path())?, LEVEL)?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.set_pledged_src_size(Some(size))?;
    Ok(Some((source, size, file, encoder)))
}
