//! A version is one set of images: the first worker to resolve a tag pins its digest, and later versions inherit that.

use crate::flows::Flows;
use crate::flows::apps::app_not_found;
use crate::flows::record::{App, AppVersion};
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::outcome::{Outcome, Reply};
use longshore_wire::image::{ImageClaim, ImageClaimReply, ImagePin, split_reference};
use longshore_wire::{Code, Digest, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Workers name the tags, so their number is bounded. Further ones are resolved by each worker.
const MAX_PINS_PER_VERSION: usize = 1024;

/// Pins a tag in the versions that have this archive, unless it is pinned there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinImage {
    pub app: String,
    pub archive: Digest,
    pub name: String,
    pub pin: ImagePin,
}

/// What a control node does with a worker's claim.
#[derive(Debug, PartialEq, Eq)]
pub enum ImageDecision {
    Reply(ImageClaimReply),
    /// It commits this, and then decides again.
    Commit(PinImage),
}

#[derive(Clone, Copy)]
pub struct ImagePins<'a> {
    apps: &'a Apps,
    instances: &'a Instances,
    tasks: &'a Tasks,
}

impl<'a> ImagePins<'a> {
    /// # Errors
    /// Fails if the claim is too large, is not for a task of this worker, or would pin a version that the task is not to
    /// run.
    pub fn decide(self, worker: NodeId, claim: &ImageClaim) -> Result<ImageDecision, Failure> {
        if !claim.is_within_limits() {
            return Err(Failure::new(Code::TooLarge, "the image's name is too long, or it has too many digests"));
        }
        let foreign =
            || Failure::new(Code::Forbidden, format!("task {} is not one of this worker's tasks", claim.task));
        let task = self.tasks.desired_on(worker).find(|task| task.id == claim.task).ok_or_else(foreign)?;
        let instance = self.instances.find(&task.instance)?;
        let app = self.apps.get(&instance.app).ok_or_else(|| app_not_found(&instance.app))?;
        let is_from_registry = app.versions.values().any(|version| version.details.pins.contains_key(&claim.name));
        let reply = |pin| Ok(ImageDecision::Reply(ImageClaimReply { pin, is_from_registry }));
        // An archive that was deployed again is the same version to a worker.
        let same = || app.versions.values().filter(|version| version.digest == claim.archive);
        let Some(version) = same().next_back() else { return reply(None) };
        let existing = same().find_map(|version| version.details.pins.get(&claim.name)).cloned();
        if version.details.pins.contains_key(&claim.name) || version.details.pins.len() >= MAX_PINS_PER_VERSION {
            return reply(existing);
        }
        let pin = match existing.or_else(|| inherited_pin(app, instance.version, version.version, claim)) {
            Some(pin) => pin,
            None if claim.proposal.is_empty() => return reply(None),
            None if same().any(|version| task.versions().any(|number| number == version.version)) => {
                ImagePin { digests: claim.proposal.clone(), pull: claim.pull }
            }
            // The worker would keep its own image, and differ from the other sites if the version is tried again.
            None => {
                let message = format!("task {} is not to run version {}", claim.task, version.version);
                return Err(Failure::new(Code::Conflict, message));
            }
        };
        let (app, archive, name) = (app.name.clone(), claim.archive, claim.name.clone());
        Ok(ImageDecision::Commit(PinImage { app, archive, name, pin }))
    }

    /// Returns the version whose images an app's next one keeps: the newest that an instance runs or is changing to.
    /// One that was rolled back therefore passes nothing on.
    pub fn base_version(self, app: &str) -> Option<&'a AppVersion> {
        let targets = self.instances.iter().filter(|instance| instance.app == app).map(|instance| {
            instance.unfinished_rollout().map_or(instance.version, |it| instance.specification(it.spec()).version)
        });
        let app = self.apps.get(app)?;
        targets.max().and_then(|number| app.versions.get(&number)).or_else(|| app.newest())
    }
}

/// Prefers the pin of the instance's `current` version, then that of the nearest version before the `claimed` one.
fn inherited_pin(app: &App, current: u32, claimed: u32, claim: &ImageClaim) -> Option<ImagePin> {
    if !claim.inherits {
        return None;
    }
    let earlier = app.versions.range(..claimed).rev().map(|(_, version)| version);
    let later = app.versions.range(claimed..).map(|(_, version)| version);
    let versions = app.versions.get(&current).into_iter().chain(earlier).chain(later);
    versions.filter_map(|version| pin_of(version, &claim.name)).find(|pin| pin.pull >= claim.pull)
}

/// Returns the pin that a worker or packing has made.
fn pin_of(version: &AppVersion, name: &str) -> Option<ImagePin> {
    let packed = version.manifest.flows.values().flat_map(|flow| flow.settings.packed_images.values());
    let of_packing = packed.filter_map(|reference| split_reference(reference)).find(|(packed, _)| *packed == name);
    let of_packing = of_packing.map(|(_, digest)| ImagePin { digests: vec![digest], pull: 0 });
    version.details.pins.get(name).cloned().or(of_packing)
}

impl Flows {
    pub const fn image_pins(&self) -> ImagePins<'_> {
        ImagePins { apps: &self.apps, instances: &self.instances, tasks: &self.tasks }
    }

    pub(crate) fn pin_image(&mut self, PinImage { app, archive, name, pin }: &PinImage) -> Outcome {
        let stored = self.apps.get(app).ok_or_else(|| app_not_found(app))?;
        let same = || stored.versions.values().filter(|version| version.digest == *archive);
        let first = same().find_map(|version| version.details.pins.get(name)).unwrap_or(pin);
        let has_room = |version: &&AppVersion| version.details.pins.len() < MAX_PINS_PER_VERSION;
        // Most claims of a large first wave come too late, and must not cost a copy of the app.
        let lacking = same().filter(has_room).filter(|version| !version.details.pins.contains_key(name));
        let (numbers, first) = (Vec::from_iter(lacking.map(|version| version.version)), first.clone());
        for number in numbers {
            if let Some(version) =
                self.apps.by_name.get_mut(app).and_then(|it| Arc::make_mut(it).versions.get_mut(&number))
            {
                version.details.pins.insert(name.clone(), first.clone());
            }
        }
        Ok(Reply::Done)
    }
}
