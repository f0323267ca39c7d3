//! The `read` and `follow` modes of `file`: emits the reader's data, and checkpoints the acknowledged position.

use super::reader::{Position, Reader, Step};
use super::{File, Mode};
use crate::connectors::shared::disk::{Blocking, blocking, replace, state_file};
use crate::connectors::shared::{local_origin, read_size};
use crate::format::Decoder;
use crate::hub::{Context, Ledger, Outlet, Phase};
use crate::log::say;
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow, ensure};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs;
use tokio::time::sleep;

/// How often an idle log is checked for new data.
const POLL: Duration = Duration::from_millis(100);
/// How often the position is stored. After a crash, up to this interval's worth of events is replayed.
const CHECKPOINT: Duration = Duration::from_millis(500);
/// The distance between two ledger marks. A stop has to deliver up to this many additional bytes.
const SLICE: usize = 4 << 10;

impl File {
    pub(super) async fn read(&self, context: Context<'_>) -> Result<()> {
        let path = &self.config.path;
        let follows = self.config.mode == Mode::Follow;
        let mut outlet = Outlet::new(context, local_origin("tremor-file", Some(path.clone())));
        outlet.meta = literal!({"file": {"path": path.clone()}});
        if fs::metadata(path).await.is_ok_and(|file| !file.is_file()) {
            ensure!(!follows, "only a regular file can be followed");
            let pipe = context.open(async || Ok(fs::File::open(path).await?)).await?;
            context.ready();
            return outlet.read(pipe, &self.format, read_size(self.config.chunk_size)).await;
        }
        let open = async || {
            let path = PathBuf::from(path);
            Ok(blocking(move || if follows { Reader::following(path) } else { Reader::once(path) }).await?)
        };
        let reader = Blocking::new(context.open(open).await?);
        let has_checkpoint = context.has_output() && self.config.resume != Some(false);
        let checkpoint = if has_checkpoint { state_file(context, "position") } else { None };
        let mut start = None;
        if let Some(position) = load(context, checkpoint.as_deref()).await {
            match reader.call(move |reader| reader.find(position)).await? {
                Ok(()) => {
                    say(format_args!(
                        "connector {}: resuming {path} at byte {}",
                        context.own().name(),
                        position.offset
                    ));
                    start = Some(position);
                }
                Err(unread) if follows => self.report_gone(context, unread),
                Err(_) => {}
            }
            context.hub.is_resuming.update(|is| is || follows || start.is_some_and(|start| start.offset > 0));
        }
        let ledger = if follows { Ledger::new(context) } else { Ledger::new(context).without_max_age() };
        let busy = context.busy();
        if start.is_none()
            && let Some(position) = reader.call(|reader| reader.position()).await
        {
            // The log may be rotated before its first event is acknowledged.
            ledger.mark(position);
        }
        context.ready();
        let emit = async {
            let _busy = busy;
            let Some(decoder) = context.before(Phase::Draining, self.replay(&reader, start)).await else {
                return Ok(());
            };
            self.emit(context, &reader, decoder?, (outlet.tracked(&ledger), &ledger)).await
        };
        tokio::try_join!(emit, store(context, &ledger, checkpoint)).map(drop)
    }

    /// Restores the preprocessors' state at `start` by rereading the file, because a compressed stream is not seekable.
    async fn replay(&self, reader: &Blocking<Reader>, start: Option<Position>) -> Result<Decoder> {
        let mut decoder = self.format.decoder()?;
        let mut left = start.map_or(0, |start| start.offset);
        while left > 0 {
            let size = left.min(read_size(self.config.chunk_size) as u64);
            match reader.call(move |reader| reader.step(size)).await? {
                Step::Data(bytes, _) => {
                    left -= bytes.len() as u64;
                    decoder.push(&bytes);
                    while decoder.next_message().is_some() {}
                }
                _ => anyhow::bail!("the file changed while it was being read"),
            }
        }
        if start.is_some_and(|start| start.has_ended) { self.format.decoder() } else { Ok(decoder) }
    }

    async fn emit(
        &self,
        context: Context<'_>,
        reader: &Blocking<Reader>,
        mut decoder: Decoder,
        (mut outlet, ledger): (Outlet<'_>, &Ledger<'_, Position>),
    ) -> Result<()> {
        let size = read_size(self.config.chunk_size);
        let slice = if self.format.is_framed() { SLICE } else { size };
        while context.before(Phase::Draining, context.admit()).await.is_some() {
            match reader.call(move |reader| reader.step(size as u64)).await? {
                Step::Data(bytes, mut position) => {
                    for bytes in bytes.chunks(slice).take_while(|_| context.hub.phase() < Phase::Draining) {
                        outlet.feed(&mut decoder, bytes).await;
                        position.advance(bytes);
                        ledger.mark(position);
                    }
                }
                Step::End(mut position) => {
                    outlet.feed(&mut decoder, &[]).await;
                    position.has_ended = true;
                    ledger.mark(position);
                    if self.config.mode == Mode::Read {
                        break;
                    }
                    decoder = self.format.decoder()?;
                }
                Step::Gone(unread) => {
                    self.report_gone(context, unread);
                    outlet.feed(&mut decoder, &[]).await;
                    decoder = self.format.decoder()?;
                }
                Step::Idle => sleep(POLL).await,
            }
        }
        Ok(())
    }

    fn report_gone(&self, context: Context<'_>, unread: u64) {
        let gone = format!("{} was truncated or replaced, and there is no readable copy", self.config.path);
        match unread {
            0 => context.report(&anyhow!("{gone}; any lines written after the last read are lost")),
            _ => context.count_dropped(1, &anyhow!("{gone}; at least {unread} bytes were not read")),
        }
    }
}

async fn load(context: Context<'_>, checkpoint: Option<&Path>) -> Option<Position> {
    let loaded = match fs::read(checkpoint?).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    loaded
        .context("cannot load the position, so events may be duplicated")
        .inspect_err(|error| context.report(error))
        .ok()
}

async fn store(context: Context<'_>, ledger: &Ledger<'_, Position>, checkpoint: Option<PathBuf>) -> Result<()> {
    let mut has_failed = false;
    while let Some(done) = ledger.acknowledged().await {
        let Some(checkpoint) = checkpoint.clone() else { continue };
        let stored = replace(checkpoint, serde_json::to_vec(&done.last())?).await;
        if !has_failed && let Err(error) = &stored {
            context.report(&anyhow!("cannot store the position, so events may be duplicated: {error}"));
        }
        has_failed = stored.is_err();
        context.before(Phase::Closing, sleep(CHECKPOINT)).await;
    }
    Ok(())
}
