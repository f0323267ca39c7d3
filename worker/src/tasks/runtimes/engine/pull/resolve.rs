//! Decides which image a tag stands for in a version that this worker has not run yet: the one that the cluster has
//! pinned. If there is no pin, the worker resolves the tag as Compose would, and proposes the result.

use super::{Provided, Pull, PullPolicy, Record, is_recorded};
use crate::tasks::runtimes::engine::choice::{Choice, choice_path};
use crate::tasks::runtimes::engine::pull_error::failure_of;
use crate::tasks::runtimes::engine::{Error, PinClient, elements};
use longshore_archive::image::{OWN_ARCHITECTURE, architecture_of};
use longshore_archive::registry::{DOCKER_HUB, PullFailure, host_of, is_same_repository, repository_of};
use longshore_wire::image::{ImageClaim, ImagePin, MAX_PIN_DIGESTS, split_reference};
use longshore_wire::{Digest, TaskId};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

/// An image in the engine, with its digests in the tag's repository.
#[derive(Clone)]
struct Found {
    image: Value,
    digests: Vec<Digest>,
}

impl Pull<'_> {
    /// Gets the image for an archive whose earlier choice, if it has made one, is gone.
    pub(super) async fn resolve(&self) -> Result<Provided, Error> {
        let name = self.full_name()?;
        if let Some(record) = self.record_of(&self.archive_name(), &name) {
            return self.restore(&record).await.map(|image| Provided { image, differs: false });
        }
        match self.pins {
            Some(pins) if self.policy != PullPolicy::Never && !name.contains('@') => self.agree(pins, name).await,
            _ => Ok(self.keep(self.find_by_name(&name, self.policy).await?, None, false)),
        }
    }

    /// Gets the image again that this version has run here.
    async fn restore(&self, record: &Record) -> Result<Value, Error> {
        let found = match (self.recall(record).await?, &record.reference) {
            (Some(found), _) => found,
            (None, None) => self.find_by_name(&record.name, PullPolicy::Missing).await?,
            (None, Some(reference)) => match self.fetch(reference, PullPolicy::Missing).await {
                Ok(image) => self.describe(image),
                // The containerd image store also gives a digest to a local build, which may since have been replaced.
                Err(_) if !record.is_from_registry() => self.find_by_name(&record.name, PullPolicy::Missing).await?,
                Err(error) => return Err(Error::other(&format!("this version has run {reference}: {error}"))),
            },
        };
        Ok(self.keep(found, record.pull, false).image)
    }

    async fn agree(&self, pins: &PinClient, name: String) -> Result<Provided, Error> {
        let (task, archive, inherits) = (pins.task.clone(), pins.archive, self.policy != PullPolicy::Always);
        let mut claim = ImageClaim { task, archive, name, pull: self.pull, inherits, proposal: Vec::new() };
        let reply = pins.send(&claim).await?;
        let is_refresh = self.pull > 0 || !inherits;
        let running = if is_refresh { None } else { self.find_unpinned(pins, &claim.name).await? };
        let (pin, resolved) = match reply.pin {
            Some(pin) => (pin, None),
            None => {
                let found = match running.clone().filter(|it| self.has_pulled(&it.image)) {
                    Some(running) => running,
                    None if is_refresh => self.refresh(&claim.name, reply.is_from_registry).await?,
                    None => self.find_by_name(&claim.name, PullPolicy::Missing).await?,
                };
                claim.proposal = self.registry_digests(&found, is_refresh).await;
                let pin = if claim.proposal.is_empty() { None } else { pins.send(&claim).await?.pin };
                let Some(pin) = pin else { return Ok(self.keep(found, None, false)) };
                (pin, Some(found))
            }
        };
        let is_pinned = |found: &Found| found.digests.iter().any(|digest| pin.digests.contains(digest));
        let found = match (resolved.filter(is_pinned), running) {
            (Some(found), _) => found,
            (None, Some(running)) if is_pinned(&running) => running,
            // The pin may be an older release than this site's data has seen, so only a pull replaces its image.
            (None, Some(running)) if pin.pull == 0 => return Ok(self.keep(running, None, true)),
            (None, _) => self.follow(&pin).await?,
        };
        Ok(self.keep(found, Some(pin.pull), false))
    }

    /// Returns the image that the site runs without a pin, as after an upgrade from 0.9.0, or before an adoption.
    async fn find_unpinned(&self, pins: &PinClient, name: &str) -> Result<Option<Found>, Error> {
        match pins.previous.and_then(|archive| self.record_of(&archive.to_string(), name)) {
            Some(record) if record.pull.is_none() => self.recall(&record).await,
            None if pins.adopts => Ok(self.find(name).await?.map(|image| self.describe(image))),
            _ => Ok(None),
        }
    }

    /// Pulls the tag. `apply --pull` passes over the machine's own builds, which no registry has.
    async fn refresh(&self, name: &str, is_from_registry: bool) -> Result<Found, Error> {
        let error = match self.fetch(name, PullPolicy::Always).await {
            Ok(image) => return Ok(self.describe(image)),
            Err(error) => error,
        };
        if self.policy != PullPolicy::Always
            && !is_from_registry
            && let Ok(found) = self.find_by_name(name, PullPolicy::Never).await
            && !self.has_pulled(&found.image)
            // Only the containerd image store gives a digest to a local build, whose name then has no registry.
            && (found.digests.is_empty() || (host_of(name) == DOCKER_HUB && self.engine.store().await.is_containerd))
        {
            return Ok(found);
        }
        Err(error)
    }

    async fn find_by_name(&self, name: &str, policy: PullPolicy) -> Result<Found, Error> {
        let error = match self.fetch(name, policy).await {
            Ok(image) => return Ok(self.describe(image)),
            Err(error) if policy == PullPolicy::Always => return Err(error),
            Err(error) => error,
        };
        // A prune leaves an image in use one name, which may be another version's.
        let latest = Choice::latest_like(self.archives(), &choice_path(self.archives(), &self.pin_name()));
        self.find_choice(latest.as_ref()).await?.map(|image| self.describe(image)).ok_or(error)
    }

    /// Returns the digests by which other sites can pull an image. Some engines also give one to a local build.
    async fn registry_digests(&self, found: &Found, is_refresh: bool) -> Vec<Digest> {
        if self.has_pulled(&found.image) {
            return found.digests.clone();
        }
        let mut digests = Vec::new();
        for digest in &found.digests {
            let reference = self.reference(*digest);
            // Podman can answer only with a pull, which is worth its time only if one was asked for.
            if self.engine.look_up(&reference, self.login).await.is_ok()
                || (is_refresh && self.send(&reference, self.login).await.is_ok())
            {
                digests.push(*digest);
            }
        }
        digests
    }

    /// Gets the pinned image for this machine's platform.
    async fn follow(&self, pin: &ImagePin) -> Result<Found, Error> {
        let architecture = self.platform.and_then(architecture_of).unwrap_or(OWN_ARCHITECTURE);
        let fits = |found: &Found| [architecture, ""].iter().any(|it| found.image["Architecture"] == *it);
        let mut result = Err(Error::other("its pin has no digest"));
        for digest in &pin.digests {
            let reference = self.reference(*digest);
            // An image loses its digest with its name, and must be found without the registry.
            for record in
                Record::read_all(self.archives()).iter().filter(|it| it.reference.as_ref() == Some(&reference))
            {
                if let Some(found) = self.recall(record).await?.filter(fits) {
                    return Ok(found);
                }
            }
            result = match self.fetch(&reference, PullPolicy::Missing).await {
                Ok(image) => Ok(Found { image, digests: vec![*digest] }),
                Err(error) if failure_of(&error) != PullFailure::Other => Err(error),
                Err(error) => Err(Error::other(&format!(
                    "{error}; if the registry has deleted sha256:{:.12}, run `longshore apply --pull`",
                    digest.to_string()
                ))),
            };
            if result.as_ref().is_ok_and(fits) {
                break;
            }
        }
        result
    }

    /// Returns the image of a record, if the engine still has it.
    async fn recall(&self, record: &Record) -> Result<Option<Found>, Error> {
        let choice = Choice::read(&choice_path(self.archives(), &record.pin));
        let names = [choice.map(|choice| choice.id), record.id.clone(), record.reference.clone()];
        for name in names.into_iter().flatten() {
            if let Some(image) = self.find(&name).await?.filter(|image| self.has_platform(image)) {
                let digests = match record.digest() {
                    Some(digest) => vec![digest],
                    None => self.describe(image.clone()).digests,
                };
                return Ok(Some(Found { image, digests }));
            }
        }
        Ok(None)
    }

    /// Records an image as this version's. `pull` is that of the pin, if the image is the pinned one.
    fn keep(&self, Found { image, digests }: Found, pull: Option<u32>, differs: bool) -> Provided {
        let records = Record::read_all(self.archives());
        let is_own = is_recorded(&records, &image);
        if is_own || self.policy != PullPolicy::Never {
            let id = image["Id"].as_str().filter(|_| is_own).map(str::to_owned);
            let reference = digests.first().map(|digest| self.reference(*digest));
            // A full disk must not keep a task from starting. The image then stays on the machine.
            let _ = Record { id, reference, pull, ..self.new_record(&records) }.write(self.archives());
        }
        Provided { image, differs }
    }

    fn record_of(&self, archive: &str, name: &str) -> Option<Record> {
        let records = Record::read_all(self.archives()).into_iter();
        let own = records.filter(|record| record.archive == archive && record.name == name && !record.is_download);
        // A record with another pin is from `share_images`.
        own.max_by_key(|record| record.pin == self.pin_name())
    }

    fn has_pulled(&self, image: &Value) -> bool {
        is_recorded(&Record::read_all(self.archives()), image)
    }

    pub(super) fn digests_of(&self, image: &Value) -> Vec<Digest> {
        let references = elements(&image["RepoDigests"]).iter().filter_map(|it| split_reference(it.as_str()?));
        let own = references.filter(|(repository, _)| is_same_repository(repository, self.name));
        BTreeSet::from_iter(own.map(|(_, digest)| digest)).into_iter().take(MAX_PIN_DIGESTS).collect()
    }

    fn describe(&self, image: Value) -> Found {
        Found { digests: self.digests_of(&image), image }
    }

    pub(super) fn reference(&self, digest: Digest) -> String {
        format!("{}@sha256:{digest}", repository_of(self.name))
    }
}

/// Returns the claims that tell the cluster which images an archive runs here. It lacks their pins after an upgrade from
/// 0.9.0, after a restore, and for a version that has taken over without a restart. Blocks.
pub(crate) fn recorded_claims(archives: &Path, task: &TaskId, archive: Digest) -> Vec<ImageClaim> {
    let is_wanted = |record: &Record| {
        record.archive == archive.to_string()
            && record.is_from_registry()
            && !record.is_download
            && !record.name.contains('@')
    };
    let claim = |record: Record| {
        let (proposal, pull) = (vec![record.digest()?], record.pull.unwrap_or(0));
        // A version that has taken over without a restart keeps the pin of the one before, which this site may lack.
        let inherits = record.is_shared(archives);
        Some(ImageClaim { task: task.clone(), archive, name: record.name, pull, inherits, proposal })
    };
    Record::read_all(archives).into_iter().filter(is_wanted).filter_map(claim).collect()
}
