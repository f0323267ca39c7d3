//! Answers a worker's claims for the images of its tasks.

use crate::consensus::Group;
use bytes::Bytes;
use longshore_state::{Command, ImageDecision};
use longshore_wire::image::ImageClaim;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::{Code, Failure, NodeId, encode};

pub(super) async fn claim(group: Group, worker: NodeId, claim: Result<ImageClaim, Failure>) -> Result<Bytes, Failure> {
    let claim = claim?;
    if group.state().level() < SAFE_DEFAULTS {
        return Err(Failure::new(Code::Unsupported, format!("pins of images need feature level {SAFE_DEFAULTS}")));
    }
    let decide = || group.state().flows().image_pins().decide(worker, &claim);
    if let ImageDecision::Commit(pin) = decide()? {
        group.propose_one(Command::PinImage(pin)).await?;
    }
    match decide()? {
        ImageDecision::Reply(reply) => Ok(encode(&reply).into()),
        // The worker asks again.
        ImageDecision::Commit(_) => Err(Failure::new(Code::Unavailable, "this node has yet to apply the image's pin")),
    }
}
