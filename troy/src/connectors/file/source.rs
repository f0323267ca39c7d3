//! The `read` and `follow` modes of `file`: emits the reader's data, and checkpoints the acknowledged position.

use super::missed::Missed;
use super::reader::{Position, ReadStep, Reader};
use super::{File, Mode};
use crate::connectors::shared::disk::{Blocking, replace_file, run_blocking, state_file};
use crate::connectors::shared::{local_origin, read_size};
use crate::format::Decoder;
use crate::hub::{Backlog, Context, Ledger, Outlet, Phase};
use crate::log::log_line;
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow, ensure};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs;
use tokio::time::sleep;

/// How often an idle log is checked for new data.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the generations of a log are recorded. One that exists for a shorter time may be lost uncounted.
const GENERATION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the position is stored. After a crash, up to this interval's worth of events is replayed.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of bytes read between two positions that can be checkpointed. A stop has to deliver up to this many
/// additional bytes.
const BYTES_PER_MARK: usize = 4 << 10;

impl File {
    /// Runs the source: emits the file's content, resuming at the stored position if there is one.
    pub(super) async fn read(&self, context: Context<'_>) -> Result<()> {
        let path = &self.config.path;
        let is_following = self.config.mode == Mode::Follow;
        let mut outlet = Outlet::new(context, local_origin("tremor-file", Some(path.clone())));
        outlet.meta = literal!({"file": {"path": path.clone()}});
        if fs::metadata(path).await.is_ok_and(|file| !file.is_file()) {
            ensure!(!is_following, "cannot follow {path}: not a regular file");
            let pipe = context.open_with_retry(async || Ok(fs::File::open(path).await?)).await?;
            context.mark_ready();
            return outlet.read(pipe, &self.format, read_size(self.config.chunk_size)).await;
        }
        let open = async || {
            let path = PathBuf::from(path);
            Ok(run_blocking(move || if is_following { Reader::open_following(path) } else { Reader::open_once(path) })
                .await?)
        };
        let reader = Blocking::new(context.open_with_retry(open).await?);
        let has_checkpoint = context.has_output() && self.config.resume != Some(false);
        let checkpoint = if has_checkpoint { state_file(context, "position") } else { None };
        let mut start = None;
        if let Some(position) = load_position(context, checkpoint.as_deref()).await {
            match reader.call(move |reader| reader.open_containing(position)).await? {
                Ok(()) => {
                    log_line(format_args!(
                        "connector {}: resuming {path} at byte {}",
                        context.connector().name(),
                        position.offset
                    ));
                    start = Some(position);
                }
                Err(unread) if is_following => self.report_lost_file(context, unread),
                Err(_) => {}
            }
            context
                .hub
                .is_resuming
                .update(|is_resuming| is_resuming || is_following || start.is_some_and(|start| start.offset > 0));
        }
        let ledger = if is_following { Ledger::new(context) } else { Ledger::new(context).without_max_age() };
        let busy = context.busy_guard();
        if start.is_none()
            && let Some(position) = reader.call(|reader| reader.position()).await
        {
            // The log may be rotated before its first event is acknowledged.
            ledger.mark(position);
        }
        context.mark_ready();
        let emit = async {
            let _busy = busy;
            let Some(decoder) = context.run_until(Phase::Draining, self.replay_decoder(&reader, start)).await else {
                return Ok(());
            };
            self.emit(context, &reader, decoder?, (outlet.tracked(&ledger), &ledger)).await
        };
        let watch = async {
            if is_following {
                self.watch_generations(context, &reader).await;
            }
            Ok(())
        };
        tokio::try_join!(emit, watch, store_positions(context, &ledger, checkpoint)).map(drop)
    }

    /// Reports the backlog of a followed log, and the generations that were deleted unread, until the flow stops.
    async fn watch_generations(&self, context: Context<'_>, reader: &Blocking<Reader>) {
        let path = &self.config.path;
        let mut is_running = context.has_output();
        while is_running {
            is_running = context.run_until(Phase::Draining, sleep(GENERATION_POLL_INTERVAL)).await.is_some();
            let (missed, backlog) = reader.call(|reader| (reader.take_missed(), reader.backlog_bytes())).await;
            context.set_backlog(Backlog::Bytes(backlog));
            let Missed { files, bytes, may_be_more } = missed;
            if files > 0 {
                let error = anyhow!("{files} generations of {path} with at least {bytes} bytes were deleted unread");
                context.count_unread(files, &error);
            } else if may_be_more {
                context.log_error(&anyhow!(
                    "{path} rotates faster than it is read; generations may have been deleted unread"
                ));
            }
        }
    }

    /// Creates the decoder for one file.
    fn decoder(&self) -> Result<Decoder> {
        if self.config.mode == Mode::Follow { self.format.log_decoder() } else { self.format.decoder() }
    }

    /// Restores the preprocessors' state at `start` by rereading the file, because a compressed stream is not seekable.
    async fn replay_decoder(&self, reader: &Blocking<Reader>, start: Option<Position>) -> Result<Decoder> {
        let mut decoder = self.decoder()?;
        let mut remaining = start.map_or(0, |start| start.offset);
        while remaining > 0 {
            let size = remaining.min(read_size(self.config.chunk_size) as u64);
            match reader.call(move |reader| reader.read_next(size)).await? {
                ReadStep::Data(bytes, _) => {
                    remaining -= bytes.len() as u64;
                    decoder.push(&bytes);
                    while decoder.next_message().is_some() {}
                }
                _ => anyhow::bail!("the file changed while it was being read"),
            }
        }
        if start.is_some_and(|start| start.has_ended) { self.decoder() } else { Ok(decoder) }
    }

    /// Emits the reader's data and marks each position in the ledger, until the file ends or the flow stops.
    async fn emit(
        &self,
        context: Context<'_>,
        reader: &Blocking<Reader>,
        mut decoder: Decoder,
        (mut outlet, ledger): (Outlet<'_>, &Ledger<'_, Position>),
    ) -> Result<()> {
        let size = read_size(self.config.chunk_size);
        let slice = if self.format.is_framed() { BYTES_PER_MARK } else { size };
        while context.run_until(Phase::Draining, context.wait_to_emit()).await.is_some() {
            match reader.call(move |reader| reader.read_next(size as u64)).await? {
                ReadStep::Data(bytes, mut position) => {
                    for bytes in bytes.chunks(slice).take_while(|_| context.hub.phase() < Phase::Draining) {
                        outlet.feed(&mut decoder, bytes).await;
                        position.advance(bytes);
                        ledger.mark(position);
                    }
                }
                ReadStep::End(mut position) => {
                    outlet.feed(&mut decoder, &[]).await;
                    position.has_ended = true;
                    ledger.mark(position);
                    if self.config.mode == Mode::Read {
                        break;
                    }
                    decoder = self.decoder()?;
                }
                ReadStep::Gone(unread) => {
                    self.report_lost_file(context, unread);
                    outlet.feed(&mut decoder, &[]).await;
                    decoder = self.decoder()?;
                }
                ReadStep::Idle => sleep(POLL_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Reports that the file was truncated or replaced while at least `unread` bytes were not yet read.
    fn report_lost_file(&self, context: Context<'_>, unread: u64) {
        let message = format!("{} was truncated or replaced, and there is no readable copy", self.config.path);
        match unread {
            0 => context.log_error(&anyhow!("{message}; any lines written after the last read are lost")),
            _ => context.count_unread(1, &anyhow!("{message}; at least {unread} bytes were not read")),
        }
    }
}

/// Loads the stored read position. An unreadable checkpoint is logged and ignored.
async fn load_position(context: Context<'_>, checkpoint: Option<&Path>) -> Option<Position> {
    let result = match fs::read(checkpoint?).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    result
        .context("cannot load the position, so events may be duplicated")
        .inspect_err(|error| context.log_error(error))
        .ok()
}

/// Periodically writes the last acknowledged position to the checkpoint file, until the flow closes.
async fn store_positions(
    context: Context<'_>,
    ledger: &Ledger<'_, Position>,
    checkpoint: Option<PathBuf>,
) -> Result<()> {
    let mut has_failed = false;
    while let Some(positions) = ledger.acknowledged().await {
        let Some(checkpoint) = checkpoint.clone() else { continue };
        let result = replace_file(checkpoint, serde_json::to_vec(&positions.last())?).await;
        if !has_failed && let Err(error) = &result {
            context.log_error(&anyhow!("cannot store the position, so events may be duplicated: {error}"));
        }
        has_failed = result.is_err();
        context.run_until(Phase::Closing, sleep(CHECKPOINT_INTERVAL)).await;
    }
    Ok(())
}
