//! What has run on a data directory. The record belongs to the data: it outlives tasks, and travels in a saved tar.
//!
//! Versions are identified by digest and cluster, because their numbers are reused. A missing or foreign record
//! restricts nothing. These types are stored, so no serialized name may change.

use longshore_wire::data::DataPolicy;
use longshore_wire::task::TaskSpec;
use longshore_wire::{ClusterId, Digest};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    origin: Origin,
    pub(crate) last_run: VersionStamp,
    pub(crate) last_good: Option<VersionStamp>,
}

/// The app whose version numbers a record uses. An app that was removed and deployed again is another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    cluster: Option<ClusterId>,
    app: String,
    app_removed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionStamp {
    version: u32,
    pub(crate) digest: Digest,
    /// The SHA-256 of the arguments.
    args: Digest,
    /// See [`longshore_wire::data::DataSpec::chosen_revision`].
    pub(crate) chosen_revision: u64,
}

/// How a task uses its data directory now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DataUse {
    pub(crate) origin: Origin,
    /// The policy of the active specification.
    pub(crate) policy: DataPolicy,
    /// The active specification, from just before its process starts until that has exited.
    pub(crate) running: Option<VersionStamp>,
    /// Whether a process of the active specification is known to have started.
    pub(crate) has_started: bool,
    pub(crate) last_good: Option<VersionStamp>,
}

impl Lineage {
    pub(crate) fn archives(&self) -> impl Iterator<Item = Digest> {
        self.last_good.iter().chain([&self.last_run]).map(|version| version.digest)
    }
}

impl Origin {
    pub(crate) fn new(cluster: Option<ClusterId>, spec: &TaskSpec) -> Self {
        Self { cluster, app: spec.app.clone(), app_removed: spec.data.app_removed }
    }

    /// Returns the record, unless it is foreign.
    pub(crate) fn own(&self, lineage: Option<Lineage>) -> Option<Lineage> {
        lineage.filter(|lineage| lineage.origin == *self)
    }
}

impl VersionStamp {
    pub(crate) fn of(spec: &TaskSpec) -> Self {
        let args = Digest(Sha256::digest(serde_json::to_vec(&spec.args).unwrap_or_default()).into());
        Self { version: spec.version, digest: spec.digest, args, chosen_revision: spec.data.chosen_revision }
    }

    /// Whether a specification has this archive and these arguments.
    pub(crate) fn matches(&self, spec: &TaskSpec) -> bool {
        spec.digest == self.digest && Self::of(spec).args == self.args
    }

    /// Returns why `spec` must not start on data that this version has used: it is older, and was not chosen later.
    pub(crate) fn conflict_with(&self, spec: &TaskSpec) -> Option<String> {
        let TaskSpec { version, instance, .. } = spec;
        let is_older = *version < self.version && spec.digest != self.digest;
        // A cluster below feature level 10 sends 0, and cannot say what was chosen when.
        let is_unasked = (1..=self.chosen_revision).contains(&spec.data.chosen_revision);
        (is_older && is_unasked).then(|| format!(
            "the newer version {} has run on its data; upgrade the instance, or start version {version} on that data with `longshore flow upgrade {instance} --to {version}`",
            self.version
        ))
    }
}

impl DataUse {
    /// Updates a directory's record. Data becomes `scratch` only when a version that says so runs on it.
    pub(crate) fn record(&self, policy: &mut DataPolicy, lineage: &mut Option<Lineage>) {
        if self.policy != DataPolicy::Scratch || self.has_started {
            *policy = self.policy;
        }
        let earlier = self.origin.own(lineage.clone());
        if let Some(last_run) = self.running.or(earlier.as_ref().map(|earlier| earlier.last_run)) {
            let last_good = self.last_good.or(earlier.and_then(|earlier| earlier.last_good));
            *lineage = Some(Lineage { origin: self.origin.clone(), last_run, last_good });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(version: u32, archive: u8, chosen_revision: u64) -> TaskSpec {
        let mut spec = TaskSpec { version, digest: Digest([archive; 32]), ..crate::testing::spec("t-1", &["x"]) };
        spec.data.chosen_revision = chosen_revision;
        spec
    }

    #[test]
    fn older_version_conflicts_unless_it_is_chosen_later_or_has_the_same_archive() {
        let last_run = VersionStamp::of(&spec(2, 2, 20));
        assert!(last_run.conflict_with(&spec(1, 1, 10)).unwrap().contains("version 2 has run"));
        for allowed in [spec(1, 1, 21), spec(1, 2, 10), spec(3, 3, 10), spec(1, 1, 0)] {
            assert_eq!(last_run.conflict_with(&allowed), None);
        }
    }

    #[test]
    fn data_becomes_scratch_only_once_the_process_has_started() {
        let spec = spec(2, 2, 20);
        for (has_started, expected) in [(false, DataPolicy::Keep), (true, DataPolicy::Scratch)] {
            let (origin, running) = (Origin::new(None, &spec), Some(VersionStamp::of(&spec)));
            let mut policy = DataPolicy::Keep;
            DataUse { origin, policy: DataPolicy::Scratch, running, has_started, last_good: None }
                .record(&mut policy, &mut None);
            assert_eq!(policy, expected);
        }
    }

    #[test]
    fn record_of_another_cluster_or_of_a_removed_app_is_foreign() {
        let mut spec = spec(2, 2, 20);
        let origin = Origin::new(None, &spec);
        let lineage = Some(Lineage { origin: origin.clone(), last_run: VersionStamp::of(&spec), last_good: None });
        assert_eq!(origin.own(lineage.clone()), lineage);
        assert_eq!(Origin::new(Some(ClusterId::default()), &spec).own(lineage.clone()), None);
        spec.data.app_removed = 30;
        assert_eq!(Origin::new(None, &spec).own(lineage), None);
    }
}
