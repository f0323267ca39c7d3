//! All sites of a version run the same image, although its tag keeps moving. The cluster's rules are the real ones. A
//! worker is modelled: it resolves the tag of each version that it has, as soon as it is connected.

use super::coverage::Invariant;
use super::exclusions::Exclusion;
use super::world::World;
use longshore_state::{Command, ImageDecision};
use longshore_wire::image::ImageClaim;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Digest, Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet};

const TAG: &str = "postgres:16";
/// How often the tag moves. The sites of one wave see different releases.
const RELEASE_INTERVAL_MS: u64 = 100;
/// One version in this many is an `apply --pull`.
const VERSIONS_PER_PULL: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Images {
    /// The image that each machine has recorded for each archive.
    choices: BTreeMap<(NodeId, Digest), Digest>,
    /// The revision at which each machine has last announced such a record.
    announced: BTreeMap<(NodeId, Digest), u64>,
    /// The first image of each archive, and the machine that had it.
    first: BTreeMap<Digest, (Digest, NodeId)>,
    /// The archives that were resolved again, before any site could tell a restored cluster of their lost pins.
    lost: BTreeSet<Digest>,
}

pub(super) fn check(world: &mut World) {
    if world.memory.began_at_floor {
        return;
    }
    for site in 0..world.sites.len() {
        if world.sites[site].host.level >= SAFE_DEFAULTS && world.sites[site].is_online() {
            resolve_tags(world, site);
        }
        let node = world.sites[site].host.node;
        for process in world.sites[site].tasks.values().filter_map(|task| task.process.as_ref()) {
            let (images, archive) = (&world.memory.images, process.spec.digest);
            let Some(image) = images.choices.get(&(node, archive)) else { continue };
            if world.coverage.excludes(Exclusion::LostByRestore, images.lost.contains(&archive)) {
                continue;
            }
            let (first, first_node) = images.first[&archive];
            world.coverage.reach_if(node != first_node, Invariant::VersionIsOneSetOfImages);
            assert_eq!(*image, first, "site {site} runs another image of version {}", process.spec.version);
        }
    }
}

fn resolve_tags(world: &mut World, site: usize) {
    let node = world.sites[site].host.node;
    let specs = world.sites[site].tasks.values().flat_map(|task| task.machine.specs.startable());
    let is_due = |spec: &&TaskSpec| world.memory.images.announced.get(&(node, spec.digest)) < Some(&spec.revision);
    for spec in Vec::from_iter(specs.filter(|spec| spec.revision > 0).filter(is_due).cloned()) {
        let key = (node, spec.digest);
        let pull = (world.app.contents(spec.version).first_archive / VERSIONS_PER_PULL) as u32;
        let (task, archive, name) = (spec.task.clone(), spec.digest, TAG.to_owned());
        let query = ImageClaim { task, archive, name, pull, inherits: true, proposal: Vec::new() };
        let propose = |image| ImageClaim { proposal: vec![image], ..query.clone() };
        if let Some(image) = world.memory.images.choices.get(&key).copied() {
            let _ = claim(world, node, &ImageClaim { inherits: false, ..propose(image) });
        } else {
            let is_lost = world.memory.had_restore && !is_pinned(world, &spec);
            let mut release = Digest([0; 32]);
            release.0[..8].copy_from_slice(&(world.now / RELEASE_INTERVAL_MS).to_be_bytes());
            let pinned = match claim(world, node, &query) {
                Ok(None) => claim(world, node, &propose(release)),
                pinned => pinned,
            };
            // A worker whose claim is refused gets no image.
            let Ok(image) = pinned.map(|pinned| pinned.unwrap_or(release)) else { continue };
            let images = &mut world.memory.images;
            if is_lost && images.first.contains_key(&archive) {
                images.lost.insert(archive);
            }
            images.choices.insert(key, image);
            images.first.entry(archive).or_insert((image, node));
        }
        world.memory.images.announced.insert(key, spec.revision);
    }
}

fn is_pinned(world: &World, spec: &TaskSpec) -> bool {
    let details = world.state().flows().apps().version_details(&spec.app, spec.version);
    details.is_some_and(|details| details.pins.contains_key(TAG))
}

/// Handles a claim as a control node does, and returns the pinned image.
fn claim(world: &mut World, node: NodeId, claim: &ImageClaim) -> Result<Option<Digest>, Failure> {
    loop {
        match world.state().flows().image_pins().decide(node, claim)? {
            ImageDecision::Reply(reply) => return Ok(reply.pin.map(|pin| pin.digests[0])),
            ImageDecision::Commit(pin) => drop(world.cluster.apply(Command::PinImage(pin), world.now).unwrap()),
        }
    }
}
