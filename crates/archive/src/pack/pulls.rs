//! What a version keeps of the images of the one before, and what `apply --pull` changes about that.

use super::docker::Image;
use super::{ProjectError, Session};
use crate::ArchiveError;
use crate::app_toml::AppToml;
use longshore_wire::image::Pulls;
use std::collections::{BTreeMap, BTreeSet};

/// The services whose tags are resolved anew.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PullRequest {
    #[default]
    None,
    All,
    Services(BTreeSet<String>),
}

/// The images of the version that an app's next one follows.
#[derive(Debug, Default)]
pub struct BaseImages {
    /// The `NAME@DIGEST` of each tag that was resolved.
    pub references: Vec<String>,
    /// By flow.
    pub pulls: BTreeMap<String, Pulls>,
    /// The number for a new pull.
    pub next_pull: u32,
}

impl PullRequest {
    pub(super) fn includes(&self, service: &str) -> bool {
        match self {
            Self::None => false,
            Self::All => true,
            Self::Services(names) => names.contains(service),
        }
    }
}

impl Session<'_> {
    /// Returns the reference of a tag in the version before, or else in the app's newest one.
    pub(super) fn kept_reference(&self, image: &Image) -> Result<Option<&str>, ProjectError> {
        let is_of_tag = |reference: &&String| reference.split('@').next() == Some(&image.name);
        let base = Vec::from_iter(self.base_images()?.references.iter().filter(is_of_tag));
        let stored = self.stored_images();
        let mut newest = stored.iter().flat_map(|image| &image.references).filter(is_of_tag);
        // The flows for other platforms may have other digests.
        let fits = |reference: &&String| image.find_stored(stored, |other| other == *reference).is_some();
        let kept = base.iter().copied().find(fits).or(base.first().copied()).or_else(|| newest.find(fits));
        Ok(kept.map(String::as_str))
    }

    /// Sets the pulls of the flows whose `image` is in a registry.
    pub(super) fn add_container_pulls(&mut self, app: &mut AppToml) -> Result<(), ArchiveError> {
        for (name, flow) in &mut app.flows {
            if flow.settings.image.as_ref().is_some_and(|image| !image.starts_with("./")) {
                flow.settings.pulls = self.pulls(name, [(name.clone(), true)].into())?;
            }
        }
        Ok(())
    }

    /// Returns a flow's pulls. `services` says of each whether workers pull its image.
    pub(super) fn pulls(&mut self, flow: &str, services: BTreeMap<String, bool>) -> Result<Pulls, ArchiveError> {
        self.services.extend(services.keys().cloned());
        let mut pulls = Pulls::new();
        for (service, _) in services.into_iter().filter(|(_, is_pulled)| *is_pulled) {
            let base = self.base_images().map_err(|reason| ArchiveError::Compose { flow: flow.to_owned(), reason })?;
            let kept = base.pulls.get(flow).and_then(|pulls| pulls.get(&service)).copied();
            if let Some(number) = if self.pull.includes(&service) { Some(base.next_pull.max(1)) } else { kept } {
                pulls.insert(service, number);
            }
        }
        Ok(pulls)
    }

    fn base_images(&self) -> Result<&BaseImages, ProjectError> {
        let base = self.base_images.get_or_init(|| (self.cluster.base_images)(self.app));
        base.as_ref().map_err(|message| ProjectError::Destination(message.clone()))
    }
}
