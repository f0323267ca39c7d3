//! Sends a task's claims for images to the cluster. A launcher has no session, so they pass the worker's own socket.

use super::Error;
use super::client::Request;
use crate::socket::IMAGE_CLAIM_PATH;
use hyper::Method;
use longshore_wire::image::{ImageClaim, ImageClaimReply, Pulls};
use longshore_wire::{Digest, TaskId};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a claim waits for the worker and its cluster. An outage is no failure of the version.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a run needs to get the images that the other sites of its version have.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PinClient {
    /// The path of the worker's own socket.
    pub(crate) socket: String,
    pub(crate) task: TaskId,
    pub(crate) archive: Digest,
    /// The archive that has last run on the task's data.
    pub(crate) previous: Option<Digest>,
    /// Whether the task's first version takes over a hand-run project.
    pub(crate) adopts: bool,
    pub(crate) pulls: Pulls,
}

impl PinClient {
    pub(super) async fn send(&self, claim: &ImageClaim) -> Result<ImageClaimReply, Error> {
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        loop {
            let request = Request::new(&self.socket, Method::POST, IMAGE_CLAIM_PATH).json(json!(claim));
            match request.call_as().await {
                Err(Error::NoResponse(_) | Error::Rejected { status: 500.., .. }) if Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                Err(Error::NoResponse(_)) => return Err(Error::other("the worker does not answer")),
                Err(error) => return Err(Error::other(&format!("the cluster has not named its digest: {error}"))),
                Ok(reply) => return Ok(reply),
            }
        }
    }
}
