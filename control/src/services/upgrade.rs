//! Upgrades the binaries of control nodes. Workers are upgraded through a fan-out request; see `workers/fanout`.

use super::files::Files;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_upgrade::{About, Delivery, Upgrades};
use longshore_wire::file::FileContent;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, DecodeError, Failure, NodeId, class, decode, encode};
use std::time::Duration;

/// Time for another control node to download and check a binary.
const SEND: Duration = Duration::from_secs(600);
const START: Duration = Duration::from_secs(5);

/// Runs upgrade steps on any control node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ControlPrograms {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) files: Files,
    pub(crate) upgrades: Upgrades,
}

impl ControlPrograms {
    /// Runs an upgrade step on a control node, which may be this one.
    ///
    /// # Errors
    /// If the node is unreachable, or rejects the step.
    pub(crate) async fn tell(&self, node: NodeId, step: UpgradeStep) -> Result<UpgradeState, Failure> {
        if node == self.me {
            return self.take(step).await;
        }
        let time = if matches!(step, UpgradeStep::Send { .. }) { SEND } else { START };
        let reply = self.peers.request(node, class::UPGRADE, encode(&step), time).await?;
        decode(&reply).map_err(unreadable)
    }

    /// Runs an encoded step that another control node has sent.
    pub(crate) async fn answer(&self, step: &[u8]) -> Result<UpgradeState, Failure> {
        self.take(decode(step).map_err(unreadable)?).await
    }

    async fn take(&self, step: UpgradeStep) -> Result<UpgradeState, Failure> {
        match step {
            UpgradeStep::Send { content, size } => self.receive(content, size).await,
            UpgradeStep::Start(sha256) => self.upgrades.start(sha256),
        }
    }

    async fn receive(&self, content: FileContent, size: u64) -> Result<UpgradeState, Failure> {
        let mut arriving = match self.upgrades.expect(content.digest, size).await? {
            Delivery::Here(state) => return Ok(state),
            Delivery::Missing(arriving) => arriving,
        };
        let kept = self.files.get(content).await?;
        let copying = async {
            let path = kept.path().ok_or(std::io::ErrorKind::NotFound)?;
            tokio::io::copy(&mut tokio::fs::File::open(path).await?, &mut arriving.file).await
        };
        let copied = copying.await;
        copied.map_err(|error| Failure::new(Code::Internal, format!("cannot copy the new binary: {error}")))?;
        self.upgrades.keep(arriving, |about| self.check(about)).await
    }

    /// Rejects a binary that is too old to read the Raft log.
    fn check(&self, about: &About) -> Result<(), Failure> {
        let known = self.group.state().check_program(about.feature_level);
        known.map_err(|too_old| Failure::new(Code::Unsupported, too_old.to_string()))
    }
}

fn unreadable(error: DecodeError) -> Failure {
    Failure::new(Code::Unsupported, format!("{error}; the other control node may run a different release"))
}
