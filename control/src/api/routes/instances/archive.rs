//! Lets a dry run plan with an archive that has not been deployed.

use crate::clock::now_ms;
use longshore_api::apps::PlannedArchive;
use longshore_http::Problem;
use longshore_state::{Command, State};
use longshore_wire::app::Manifest;
use longshore_wire::version::VersionDetails;
use std::sync::Arc;

/// What a request names as the target of its change.
pub(super) struct Target<'a> {
    pub(super) app: &'a str,
    pub(super) version: Option<u32>,
    pub(super) archive: Option<PlannedArchive>,
    pub(super) dry_run: bool,
}

impl Target<'_> {
    /// Returns the state to plan with, and the version. With an archive, that state is a copy which has it installed.
    pub(super) fn resolve(self, state: Arc<State>) -> Result<(Arc<State>, Option<u32>), Problem> {
        let Some(PlannedArchive { manifest, sha256, images, sites, mounts }) = self.archive else {
            return Ok((state, self.version));
        };
        if !self.dry_run || self.version.is_some() {
            return Err(Problem::invalid("archive: allowed only in a dry run that names no version"));
        }
        let manifest: Manifest =
            serde_json::from_value(manifest).map_err(|error| Problem::invalid(format!("archive.manifest: {error}")))?;
        if manifest.name != self.app {
            return Err(Problem::invalid(format!("archive.manifest: it is not of the app '{}'", self.app)));
        }
        let digest = sha256.parse().map_err(|_| Problem::invalid("archive.sha256: expected 64 hexadecimal digits"))?;
        let details = VersionDetails { images, mounts, sites, ..VersionDetails::default() };
        let install = Command::InstallApp { manifest, digest, size: 0, details };
        let (state, version) = state.plan_install(&install, now_ms())?;
        Ok((Arc::new(state), Some(version)))
    }
}
