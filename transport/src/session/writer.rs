//! The writer task, which is the only task that writes to the link.
//!
//! Each round writes all control frames, then small data frames and at most one large one.

use super::driver::TaskExit;
use super::shared::Shared;
use super::state::{Output, State};
use crate::link::Io;
use bytes::Buf;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::time::Instant;

/// A new session's messages come from several tasks at once. For this long the writer lets them run first, so that they
/// share a packet. Later that would only add latency.
const GREETING_PERIOD: Duration = Duration::from_millis(500);

/// Writes queued frames until the session has closed and the queues are drained, or until the link fails.
pub(super) async fn run(shared: Arc<Shared>, io: WriteHalf<Box<dyn Io>>) -> TaskExit {
    TaskExit::Writer(write_loop(&shared, io).await)
}

async fn write_loop(shared: &Shared, mut io: WriteHalf<Box<dyn Io>>) -> io::Result<()> {
    let mut control = Vec::new();
    loop {
        // No arm awaits, so that the output is not part of every session's future.
        let data = match shared.take_output(&mut control) {
            Output::Write { last, copied_bytes } => {
                let data = last.and_then(|data| data.bytes).unwrap_or_default();
                shared.options.traffic.record_sent(control.len() - copied_bytes, copied_bytes + data.len());
                Some(data)
            }
            Output::Idle => None,
            Output::Shutdown => break,
        };
        if let Some(data) = &data {
            write_batch(shared, &mut io, &control, data).await?;
            control.clear();
        } else {
            io.flush().await?;
            if shared.with_state(State::try_park_writer) {
                control = Vec::new();
                shared.writer_notify.notified().await;
                if shared.started.elapsed() < GREETING_PERIOD {
                    tokio::task::yield_now().await;
                }
            }
        }
    }
    io.flush().await?;
    io.shutdown().await
}

/// Writes the encoded control frames in `control`, followed by the stream data in `data`.
async fn write_batch(shared: &Shared, io: &mut WriteHalf<Box<dyn Io>>, control: &[u8], data: &[u8]) -> io::Result<()> {
    let mut bytes = control.chain(data);
    loop {
        match io.write_buf(&mut bytes).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => shared.count_link_bytes(count),
        }
        if !bytes.has_remaining() {
            return Ok(());
        }
        shared.with_state(|state| state.record_write_progress(Instant::now()));
    }
}
