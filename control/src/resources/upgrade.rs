//! Upgrades the binaries of control nodes. Workers are upgraded through a fan-out request; see `workers/fanout`.

use super::files::{CachedFile, Files};
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_upgrade::{Transfer, Upgrader, VersionInfo};
use longshore_wire::file::FileContent;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, DecodeError, Digest, Failure, NodeId, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// Time for another control node to download and check a binary.
const SEND_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for another control node to acknowledge the request to start a new binary.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// A node copies its own binaries after it has run for this long, so that neither its start nor a crash loop does.
const KEEP_OWN_BINARIES_DELAY: Duration = Duration::from_secs(60);

/// Runs upgrade steps on any control node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ControlUpgrader {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    /// The file cache from which new binaries are read.
    pub(crate) peers: Peers,
    pub(crate) files: Files,
    /// Stores, verifies and starts new binaries on this node.
    pub(crate) upgrades: Upgrader,
    /// Set when this process has kept copies of its own binaries.
    pub(crate) own_binaries_kept: Arc<OnceCell<()>>,
}

impl ControlUpgrader {
    /// Runs an upgrade step on a control node, which may be this one.
    ///
    /// # Errors
    /// If the node is unreachable, or rejects the step.
    pub(crate) async fn run_step_on(&self, node: NodeId, step: UpgradeStep) -> Result<UpgradeState, Failure> {
        if node == self.me {
            return self.run_step(step).await;
        }
        let timeout = if matches!(step, UpgradeStep::Send { .. }) { SEND_TIMEOUT } else { START_TIMEOUT };
        let reply = self.peers.request(node, class::UPGRADE, encode(&step), timeout).await?;
        decode(&reply).map_err(decode_failure)
    }

    /// Keeps a new binary, and this node's own ones, as bases for the differences that workers download.
    pub(crate) async fn keep_binary(&self, digest: Digest, binary: &CachedFile) {
        self.keep_own_binaries().await;
        if let Some(path) = binary.path() {
            self.files.keep_binary(path.to_owned(), Some(digest)).await;
        }
    }

    /// Keeps this node's binaries before a package replaces them, since workers may still run the same ones then.
    pub(crate) async fn keep_own_binaries_later(self) {
        tokio::time::sleep(KEEP_OWN_BINARIES_DELAY).await;
        self.keep_own_binaries().await;
    }

    async fn keep_own_binaries(&self) {
        let keep = async || {
            for path in self.upgrades.current_binaries() {
                self.files.keep_binary(path, None).await;
            }
        };
        self.own_binaries_kept.get_or_init(keep).await;
    }

    /// Runs an encoded step that another control node has sent.
    pub(crate) async fn handle_request(&self, step: &[u8]) -> Result<UpgradeState, Failure> {
        self.run_step(decode(step).map_err(decode_failure)?).await
    }

    async fn run_step(&self, step: UpgradeStep) -> Result<UpgradeState, Failure> {
        match step {
            UpgradeStep::Send { content, size } => self.receive_binary(content, size).await,
            UpgradeStep::Start(sha256) => self.upgrades.start(sha256),
        }
    }

    async fn receive_binary(&self, content: FileContent, size: u64) -> Result<UpgradeState, Failure> {
        let mut download = match self.upgrades.prepare_transfer(content.digest, size).await? {
            Transfer::NotNeeded(state) => return Ok(state),
            Transfer::Needed(download) => download,
        };
        let cached = self.files.get(content).await?;
        self.keep_binary(content.digest, &cached).await;
        let copy = async {
            let path = cached.path().ok_or(std::io::ErrorKind::NotFound)?;
            tokio::io::copy(&mut tokio::fs::File::open(path).await?, &mut download.file).await
        };
        let copy_result = copy.await;
        copy_result.map_err(|error| Failure::new(Code::Internal, format!("cannot copy the new binary: {error}")))?;
        self.upgrades.stage(download, |about| self.check_feature_level(about)).await
    }

    /// Rejects a binary that is too old to read the Raft log.
    fn check_feature_level(&self, binary: &VersionInfo) -> Result<(), Failure> {
        let result = self.group.state().nodes().check_binary_level(binary.feature_level);
        result.map_err(|too_old| Failure::new(Code::Unsupported, too_old.to_string()))
    }
}

fn decode_failure(error: DecodeError) -> Failure {
    Failure::new(Code::Unsupported, format!("{error}; the other control node may run a different release"))
}
