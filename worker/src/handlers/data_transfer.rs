//! Handles `longshore data save` and `longshore data load`: moves the tar, and leaves the directory to the supervisor.

use super::exports::Exports;
use super::jobs::JobOutput;
use super::progress::with_reports;
use crate::budget::{Kind, SMALL_WRITE};
use crate::download::{Downloader, disk_failure, run_blocking};
use crate::tasks::{Supervisor, transfer_failure};
use longshore_archive::space::{Space, Usage};
use longshore_wire::data_transfer::{DataLoad, DataSave, DataTransfer, Export, Loaded, TransferProgress};
use longshore_wire::file::FileContent;
use longshore_wire::{Code, Failure, encode};
use std::path::Path;
use std::sync::Arc;

pub(super) struct DataTransferHandler {
    pub(super) tasks: Supervisor,
    pub(super) downloader: Downloader,
    pub(super) exports: Arc<Exports>,
}

impl DataTransferHandler {
    pub(super) async fn run(&self, request: DataTransfer, who: &str, output: &JobOutput) -> Result<(), Failure> {
        let result = match request {
            DataTransfer::DeleteExport(id) => return self.exports.delete(id).await,
            DataTransfer::Save(request) => {
                tracing::info!(target: "longshore::audit", who, instance = request.filter.instance, "audit: data save");
                TransferProgress::Saved(self.save(request, output).await?)
            }
            DataTransfer::Load(request) => {
                let Some(content) = request.content else {
                    // Only a lower bound: an earlier attempt may have downloaded any part of the tar.
                    let needed_bytes = request.unpacked_size;
                    return self.tasks.check_load(request, needed_bytes).await.map(drop);
                };
                tracing::info!(target: "longshore::audit", who, instance = request.instance, "audit: data load");
                let received = || TransferProgress::Bytes(self.downloader.spool.received_bytes(content.digest));
                TransferProgress::Loaded(with_reports(self.load(request, content), received, output).await?)
            }
        };
        output.write_chunk(encode(&result)).await;
        Ok(())
    }

    /// The tar's size is not known in advance. While it does not fit, each attempt gets twice the room of the last.
    /// It may never fit, so logs and delivered records are not evicted for it.
    async fn save(&self, request: DataSave, output: &JobOutput) -> Result<Export, Failure> {
        loop {
            let mut path = self.exports.create(output.job_id).await?;
            let packed_bytes = || path.metadata().map_or(0, |metadata| metadata.len());
            let saving = self.tasks.save_data(request.clone(), output.job_id, path.to_path_buf());
            let result = with_reports(saving, || TransferProgress::Bytes(packed_bytes()), output).await;
            if matches!(result, Err(Failure { code: Code::NoSpace, .. })) {
                let budget = Arc::clone(&self.downloader.spool.budget);
                let additional = Usage::file(packed_bytes()).saturating_add(SMALL_WRITE);
                if run_blocking(move || budget.reclaim(additional, Kind::Export).map_err(transfer_failure)).await? {
                    continue;
                }
            }
            path.disable_cleanup(result.is_ok());
            return result;
        }
    }

    async fn load(&self, request: DataLoad, content: FileContent) -> Result<Loaded, Failure> {
        // A retry waits here for the job of the previous attempt, which may still complete the load.
        let partial = self.downloader.spool.claim(content.digest).await;
        let missing_bytes = request.size.saturating_sub(self.downloader.spool.received_bytes(content.digest));
        let needed_bytes = missing_bytes.saturating_add(request.unpacked_size);
        if let Some(loaded) = self.tasks.check_load(request.clone(), needed_bytes).await? {
            return Ok(loaded);
        }
        self.downloader.spool.budget.make_room_for(Usage::file(needed_bytes)).await?;
        self.downloader.download_and_verify(content, request.size, &partial.open()?).await?;
        let result = self.unpack(&request, partial.path().map_err(disk_failure)?).await;
        // After other failures the operator can remove the cause, and repeat the command without another download.
        if matches!(result, Ok(_) | Err(Failure { code: Code::Invalid, .. })) {
            partial.discard();
        }
        result
    }

    /// The number of files is not known in advance, so this makes room as [`Self::save`] does.
    async fn unpack(&self, request: &DataLoad, tar: &Path) -> Result<Loaded, Failure> {
        loop {
            let result = self.tasks.load_data(request.clone(), tar.to_owned()).await;
            let budget = Arc::clone(&self.downloader.spool.budget);
            let double_room = move || {
                let free = Space::of(&budget.disk()?)?.free;
                budget.reclaim(free.saturating_add(free), Kind::Export)
            };
            if !matches!(result, Err(Failure { code: Code::NoSpace, .. }))
                || !run_blocking(move || double_room().map_err(transfer_failure)).await?
            {
                return result;
            }
        }
    }
}
