//! Reports the progress of a download to the job's caller.

use super::jobs::JobOutput;
use longshore_wire::encode;
use longshore_wire::file::FileProgress;
use std::fs::File;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the length of `file` periodically until `download` completes.
pub(super) async fn with_progress<T>(download: impl Future<Output = T>, file: &File, output: &JobOutput) -> T {
    let reporting = async {
        loop {
            let received = file.metadata().map_or(0, |metadata| metadata.len());
            output.write_chunk(encode(&FileProgress::Received(received))).await;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        result = download => result,
        never = reporting => never,
    }
}
