//! Downloads a new binary for this worker, and requests a restart with it. The code that started the node performs the
//! restart.

use super::jobs::Output;
use super::progress::with_progress;
use crate::download::{Downloader, blocking, disk};
use longshore_upgrade::{Delivery, Upgrades};
use longshore_wire::ask::Ask;
use longshore_wire::file::FileContent;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, Failure, decode, encode};

/// Handles upgrade requests.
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
                let who = &ask.caller;
                let sha256 = content.digest;
                tracing::info!(target: "longshore::audit", who, %sha256, taken = state.is_ok(), "audit: binary upload");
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
                // Any release can run as a worker, so no compatibility check is needed.
                self.upgrades.keep(arriving, |_| Ok(())).await
            }
        }
    }
}
