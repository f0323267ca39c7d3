//! Runs openraft's storage test suite on our stores. Crash safety is tested with the log and the state machine.

use crate::consensus::adapter::log_store::LogStore;
use crate::consensus::adapter::machine_store::MachineStore;
use crate::consensus::adapter::types::Types;
use crate::consensus::machine::StateMachine;
use crate::consensus::segment_writer::SegmentWriter;
use crate::consensus::snapshot_transfer::RetainedSnapshot;
use longshore_storage::TopicFiles;
use longshore_storage::{DiskSpace, Log};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

/// Creates the log store and the state machine store for openraft's test suite.
struct TestStoreBuilder;

impl StoreBuilder<Types, LogStore, MachineStore, TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, MachineStore), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let machine = StateMachine::restore(&dir.path().join("snapshots")).unwrap();
        let log = Log::open(&dir.path().join("log")).unwrap();
        let disk = DiskSpace::new(dir.path(), 0, CancellationToken::new());
        let segments = SegmentWriter::new(TopicFiles::at(dir.path().join("topics")));
        Ok((
            dir,
            LogStore(log),
            MachineStore { machine, retained_snapshot: RetainedSnapshot::default(), disk, segments },
        ))
    }
}

#[tokio::test]
async fn stores_pass_the_openraft_suite() {
    Suite::test_all(TestStoreBuilder).await.unwrap();
}
