//! Gets a new program for this worker, and has the worker go on with it. What follows is decided where the node was started.

use super::jobs::Output;
use super::progress::with_progress;
use crate::download::{Downloader, blocking, disk};
use longshore_upgrade::{Delivery, Upgrades};
use longshore_wire::ask::Ask;
use longshore_wire::file::FileContent;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, Failure, decode, encode};

/// The program of this worker.
pub(super) struct Program {
    pub(super) upgrades: Upgrades,
    pub(super) downloader: Downloader,
}

impl Program {
    pub(super) async fn upgrade(&self, ask: &Ask, output: &Output) -> Result<(), Failure> {
        let step: UpgradeStep =
            decode(&ask.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let state = match step {
            UpgradeStep::Send { content, size } => {
                let state = self.receive(content, size, output).await;
                let (who, sha256) = (&ask.caller, content.digest);
                tracing::info!(target: "longshore::audit", who, %sha256, taken = state.is_ok(), "audit: a new program");
                state?
            }
            UpgradeStep::Start(sha256) => self.upgrades.start(sha256)?,
        };
        output.piece(encode(&state)).await;
        Ok(())
    }

    async fn receive(&self, content: FileContent, size: u64, output: &Output) -> Result<UpgradeState, Failure> {
        match self.upgrades.expect(content.digest, size).await? {
            Delivery::Here(state) => Ok(state),
            Delivery::Missing(arriving) => {
                let partial = self.downloader.spool.claim(content.digest).await;
                let file = partial.open()?;
                with_progress(self.downloader.verified(content, size, &file), &file, output).await?;
                let mut binary = arriving.file.try_clone().await.map_err(disk)?.into_std().await;
                blocking(move || {
                    std::io::copy(&mut partial.reader(size)?, &mut binary).map_err(disk)?;
                    partial.discard();
                    Ok(())
                })
                .await?;
                // Any release can be a worker.
                self.upgrades.keep(arriving, |_| Ok(())).await
            }
        }
    }
}
