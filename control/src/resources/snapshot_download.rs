//! Streams a snapshot of the whole state to a client that saves it.

use super::history::History;
use crate::consensus::Group;
use crate::secret_keys::SecretKeys;
use bytes::Bytes;
use longshore_state::{Segment, SegmentFiles as _};
use longshore_storage::saved_snapshot;
use longshore_wire::{Code, Failure};
use std::io::{self, BufWriter, Write};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

const CHUNK_BYTES: usize = 256 * 1024;
/// The number of chunks that are buffered for the client.
const QUEUE_CAPACITY: usize = 4;
/// The download fails if the client reads nothing for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit of concurrent downloads. Each one occupies a thread and pins the state from the time it started.
const MAX_DOWNLOADS: usize = 8;
static DOWNLOAD_PERMITS: Semaphore = Semaphore::const_new(MAX_DOWNLOADS);

/// Streams a snapshot of the current state, which includes every write that was acknowledged before this call. The node
/// continues to serve requests meanwhile.
///
/// # Errors
/// [`Code::Busy`] if there are too many downloads, [`Code::NoQuorum`] without a quorum. An error in the stream means
/// that the snapshot is incomplete.
pub(crate) async fn download(
    group: &Group,
    history: History,
    keys: &SecretKeys,
) -> Result<ReceiverStream<io::Result<Bytes>>, Failure> {
    let permit = DOWNLOAD_PERMITS.try_acquire().map_err(|_| {
        Failure::new(
            Code::Busy,
            format!(
                "too many downloads: {MAX_DOWNLOADS} snapshots are being downloaded from this node; try again later"
            ),
        )
    })?;
    group.read_index().await?;
    super::tickets::ensure_ticket_key(group).await;
    let pin = history.files().pin();
    let (state, applied) = group.state_with_position();
    let keys = keys.wrap_on_all_nodes().await?;
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let runtime = Handle::current();
    longshore_spawn::spawn_blocking(move || {
        let _held = (permit, pin);
        let mut load = |segment: &Segment| {
            let file = history.files().load(segment)?;
            if segment.is_intact(&file) || history.files().is_lost(segment) {
                return Ok(Some(file));
            }
            runtime.block_on(history.repair(segment)).map_err(io::Error::other)?;
            history.files().load(segment).map(Some)
        };
        let mut out =
            BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter { sender: sender.clone(), runtime: runtime.clone() });
        if let Err(error) =
            saved_snapshot::write(&state, applied, &keys, &mut out, &mut load).and_then(|()| out.flush())
        {
            tracing::warn!(%error, "snapshot download failed");
            // Send the error, or the client would mistake the partial snapshot for a complete one.
            let _ = runtime.block_on(async { timeout(SEND_TIMEOUT, sender.send(Err(error))).await });
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Sends what a blocking thread writes into an async channel.
struct ChannelWriter {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
}

impl Write for ChannelWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let send = self.sender.send(Ok(Bytes::copy_from_slice(chunk)));
        match self.runtime.block_on(async { timeout(SEND_TIMEOUT, send).await }) {
            Ok(Ok(())) => Ok(chunk.len()),
            Ok(Err(_)) => Err(io::Error::other("the client disconnected")),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "snapshot download timed out: the client has stopped reading",
            )),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
