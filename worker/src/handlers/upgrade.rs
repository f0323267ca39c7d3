//! Downloads a new binary for this worker, and requests a restart with it. The code that started the node performs the
//! restart.

use super::jobs::JobOutput;
use super::progress::with_progress;
use crate::download::{DownloadSource, Downloader, LocalBase, disk_failure, run_blocking};
use longshore_archive::space::Usage;
use longshore_upgrade::{Transfer, Upgrader};
use longshore_wire::file::FileContent;
use longshore_wire::job::JobRequest;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, Failure, decode, encode};
use std::fs::File;
use std::sync::Arc;

/// A smaller file, such as the CLI's probe for the architecture, is not worth hashing this worker's binaries.
const MIN_DIFFERENCE_BYTES: u64 = 1 << 20;

/// Handles upgrade requests.
pub(super) struct UpgradeHandler {
    /// Stages and installs new binaries.
    pub(super) upgrades: Upgrader,
    pub(super) downloader: Downloader,
}

impl UpgradeHandler {
    pub(super) async fn run(&self, request: &JobRequest, output: &JobOutput) -> Result<(), Failure> {
        let step: UpgradeStep =
            decode(&request.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let state = match step {
            UpgradeStep::Send { content, size } => {
                let state = self.receive_binary(content, size, output).await;
                let who = &request.caller;
                let sha256 = content.digest;
                tracing::info!(target: "longshore::audit", who, %sha256, taken = state.is_ok(), "audit: a new program");
                state?
            }
            UpgradeStep::Start(sha256) => self.upgrades.start(sha256)?,
        };
        output.write_chunk(encode(&state)).await;
        Ok(())
    }

    /// Downloads and verifies a binary, if possible as its difference from one that this worker runs.
    async fn download(&self, content: FileContent, size: u64, file: &File) -> Result<(), Failure> {
        let paths = if size < MIN_DIFFERENCE_BYTES { Vec::new() } else { self.upgrades.current_binaries() };
        let bases = run_blocking(move || Ok(paths.into_iter().filter_map(LocalBase::file).collect())).await?;
        self.downloader.try_difference(DownloadSource::File(content, size), bases, file).await?;
        self.downloader.download_and_verify(content, size, file).await
    }

    /// Downloads a new binary unless the worker already has it, and stages it for an upgrade.
    async fn receive_binary(
        &self,
        content: FileContent,
        size: u64,
        output: &JobOutput,
    ) -> Result<UpgradeState, Failure> {
        let budget = Arc::clone(&self.downloader.spool.budget);
        let mut transfer = self.upgrades.prepare_transfer(content.digest, size).await;
        if matches!(transfer, Err(Failure { code: Code::NoSpace, .. })) {
            budget.make_room_for(Usage::file(size)).await?;
            transfer = self.upgrades.prepare_transfer(content.digest, size).await;
        }
        match transfer? {
            Transfer::NotNeeded(state) => Ok(state),
            Transfer::Needed(incoming) => {
                let partial = self.downloader.spool.claim(content.digest).await;
                let file = partial.open()?;
                with_progress(self.download(content, size, &file), &file, output).await?;
                let mut binary = incoming.file.try_clone().await.map_err(disk_failure)?.into_std().await;
                run_blocking(move || {
                    std::io::copy(&mut partial.reader(Vec::new(), Usage::file(size), &budget)?, &mut binary)
                        .map_err(disk_failure)?;
                    partial.discard();
                    Ok(())
                })
                .await?;
                // Any release can run as a worker, so no compatibility check is needed.
                self.upgrades.stage(incoming, |_| Ok(())).await
            }
        }
    }
}
