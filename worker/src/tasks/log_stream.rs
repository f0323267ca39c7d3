//! Sends a task's output to an operator.

use super::{blocking, log};
use longshore_transport::{Stream, failure_of};
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::LogRequest;
use longshore_wire::{Code, Failure, TaskId};
use std::io::{self, Seek as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

/// How often a followed output is read.
const POLL: Duration = Duration::from_millis(150);

/// Sends the requested output, then finishes the stream.
pub(crate) async fn serve(
    request: LogRequest,
    log: Option<PathBuf>,
    statuses: watch::Receiver<Vec<TaskStatus>>,
    mut stream: Stream,
) {
    let Some(log) = log else {
        return stream.reset(Failure::new(Code::NotFound, format!("task '{}' is not on this worker", request.task)));
    };
    match send(&request, &log, &statuses, &mut stream).await {
        Ok(()) => {
            // The reader may have gone.
            let _ = stream.shutdown().await;
        }
        Err(error) if failure_of(&error).is_some() => tracing::debug!(%error, "a reader of task output has gone"),
        Err(error) => stream.reset(Failure::new(Code::Internal, format!("the output cannot be read: {error}"))),
    }
}

async fn send(
    request: &LogRequest,
    log: &Path,
    statuses: &watch::Receiver<Vec<TaskStatus>>,
    stream: &mut Stream,
) -> io::Result<()> {
    let (mut at, mut tail) = (0, request.tail);
    loop {
        // Checked before the read, so that the last read has all that the task wrote before it ended.
        let live = request.follow && is_live(statuses, &request.task);
        let folder = log.to_owned();
        let (next, bytes) = blocking(move || read(&folder, at)).await?;
        at = next;
        let lines: Vec<_> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
        let wanted = tail.take().and_then(|tail| usize::try_from(tail).ok()).unwrap_or(usize::MAX);
        stream.write_all(&lines[lines.len().saturating_sub(wanted)..].concat()).await?;
        stream.flush().await?;
        if !live {
            return Ok(());
        }
        idle(stream).await?;
    }
}

/// Waits before the next read. A reader sends nothing, so an error of its direction means that it has gone.
async fn idle(stream: &mut Stream) -> io::Result<()> {
    let pause = tokio::time::sleep(POLL);
    tokio::pin!(pause);
    let mut byte = [0];
    tokio::select! {
        biased;
        () = &mut pause => return Ok(()),
        read = stream.read(&mut byte) => read?,
    };
    // The reader has finished its own direction. It still reads.
    pause.await;
    Ok(())
}

/// Whether the task may still write.
fn is_live(statuses: &watch::Receiver<Vec<TaskStatus>>, task: &TaskId) -> bool {
    statuses.borrow().iter().any(|status| status.task == *task && !status.state.is_final())
}

/// The whole lines from a position on, and the position after them.
fn read(folder: &Path, mut at: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut lines = Vec::new();
    for (start, path) in log::files(folder) {
        let Ok(mut file) = std::fs::File::open(path) else { continue };
        let before = lines.len();
        at = at.max(start);
        file.seek(io::SeekFrom::Start(at - start))?;
        io::copy(&mut file, &mut lines)?;
        lines.truncate(lines.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        at += (lines.len() - before) as u64;
    }
    Ok((at, lines))
}
