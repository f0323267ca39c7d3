//! Reports the progress of a transfer to the job's caller.

use super::jobs::JobOutput;
use longshore_wire::encode;
use longshore_wire::file::FileProgress;
use serde::Serialize;
use std::fs::File;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the length of `file` periodically until `download` completes.
pub(super) async fn with_progress<T>(download: impl Future<Output = T>, file: &File, output: &JobOutput) -> T {
    let received = || FileProgress::Received(file.metadata().map_or(0, |metadata| metadata.len()));
    with_reports(download, received, output).await
}

/// Sends the value of `report` periodically until `work` completes.
pub(super) async fn with_reports<T, R: Serialize>(
    work: impl Future<Output = T>,
    report: impl Fn() -> R,
    output: &JobOutput,
) -> T {
    let reporting = async {
        loop {
            let chunk = encode(&report());
            output.write_chunk(chunk).await;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        result = work => result,
        never = reporting => never,
    }
}
