//! The whole state as a stream, for a client that saves it.

use crate::consensus::Group;
use bytes::Bytes;
use longshore_storage::saved_snapshot;
use longshore_wire::{Code, Failure};
use std::io::{self, BufWriter, Write};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

/// Bytes of one piece.
const PIECE: usize = 256 * 1024;
/// Pieces that wait for the client.
const QUEUE: usize = 4;
/// The download fails when the client takes nothing for this long.
const STALLED: Duration = Duration::from_secs(30);
/// Downloads at a time. Each keeps a thread and the state of its start.
const MAX_DOWNLOADS: usize = 8;
static PLACES: Semaphore = Semaphore::const_new(MAX_DOWNLOADS);

/// Writes a snapshot of the present state, which has every write that was acknowledged before this call. The node goes on
/// meanwhile.
///
/// # Errors
/// `Busy` when there are too many downloads, `NoQuorum` when no majority answers. An error of the stream means that the snapshot is
/// not complete.
pub(crate) async fn download(group: &Group) -> Result<ReceiverStream<io::Result<Bytes>>, Failure> {
    let place = PLACES.try_acquire().map_err(|_| {
        Failure::new(
            Code::Busy,
            format!("{MAX_DOWNLOADS} snapshots are being downloaded from this node; try again later"),
        )
    })?;
    group.read_index().await?;
    super::tickets::ensure_key(group).await;
    let (state, applied) = group.image();
    let (pieces, download) = mpsc::channel(QUEUE);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        let _place = place;
        let mut out = BufWriter::with_capacity(PIECE, Pieces { pieces: pieces.clone(), runtime: runtime.clone() });
        if let Err(error) = saved_snapshot::write(&state, applied, &mut out).and_then(|()| out.flush()) {
            tracing::warn!(%error, "the download of a snapshot has failed");
            // Else the client would take the part for the whole.
            let _ = runtime.block_on(async { timeout(STALLED, pieces.send(Err(error))).await });
        }
    });
    Ok(ReceiverStream::new(download))
}

/// Passes pieces on from a blocking thread.
struct Pieces {
    pieces: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
}

impl Write for Pieces {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        let sending = self.pieces.send(Ok(Bytes::copy_from_slice(piece)));
        match self.runtime.block_on(async { timeout(STALLED, sending).await }) {
            Ok(Ok(())) => Ok(piece.len()),
            Ok(Err(_)) => Err(io::Error::other("the client has gone")),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the client has stopped reading")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
