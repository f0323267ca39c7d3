//! How the workers of a version agree on the image that a tag stands for (docs/internals/decisions/0065-image-pins.md).

use crate::data::is_default;
use crate::{Digest, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The limit of [`ImageClaim::name`]: that of a repository, and that of a tag.
pub const MAX_IMAGE_NAME_BYTES: usize = 255 + 1 + 128;
/// The limit of [`ImagePin::digests`].
pub const MAX_PIN_DIGESTS: usize = 4;

/// The number of the latest `apply --pull` of each service. The image of the runtime `docker` has its flow's name.
pub type Pulls = BTreeMap<String, u32>;

/// The image that a tag stands for in one version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePin {
    /// Its digests at the registry. Podman knows an image by that of its index, and by that of its own platform.
    pub digests: Vec<Digest>,
    /// The [number of the pull](Pulls) that has resolved the tag, or 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull: u32,
}

/// Asks for the pin of a tag, and may propose one. The first proposal for a version wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageClaim {
    pub task: TaskId,
    /// Identifies the version.
    pub archive: Digest,
    /// `REPOSITORY:TAG`.
    pub name: String,
    /// The highest [number of a pull](Pulls) among the services that use the tag. An earlier pin is not inherited.
    pub pull: u32,
    /// Whether the version may inherit the pin of another one, which `pull_policy: always` forbids.
    pub inherits: bool,
    /// The digests of the image that the worker has resolved. Empty if it only asks.
    pub proposal: Vec<Digest>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageClaimReply {
    /// `None` if the worker must resolve the tag itself.
    pub pin: Option<ImagePin>,
    /// Whether any version has a pin of this tag, so that it is no name of a local build.
    pub is_from_registry: bool,
}

impl ImageClaim {
    pub const fn is_within_limits(&self) -> bool {
        self.name.len() <= MAX_IMAGE_NAME_BYTES && self.proposal.len() <= MAX_PIN_DIGESTS
    }
}

/// Splits `NAME@sha256:DIGEST`.
pub fn split_reference(reference: &str) -> Option<(&str, Digest)> {
    let (name, digest) = reference.split_once("@sha256:")?;
    Some((name, digest.parse().ok()?))
}
