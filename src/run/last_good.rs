//! Keeps a worker reachable after a mistake in its configuration files.
//!
//! The first start with invalid files fails, so that a person at the machine sees the error. The next start with the
//! same files, which is the service manager's, uses the last ones with which the worker has connected.

use super::options::environment;
use longshore_cli::args::local::UpgradePhase;
use longshore_config::{Config, Files, Overlay};
use longshore_transport::Secret;
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::Role;
use std::path::Path;
use std::{fs, io};

/// The file in the data directory that holds the last good configuration.
const LAST_GOOD_FILE: &str = "config-last-good.json";
/// The file in the data directory that holds the configuration with which the last start has failed.
const REJECTED_FILE: &str = "config-rejected.json";
const UNPROVEN_FILES: &str = "the files have changed, and the last `node configure` has failed with them; run `node configure` again, and also set the key that is wrong in the files";

/// The configuration with which a node starts.
pub(super) struct Loaded {
    pub(super) config: Config,
    /// What `config` has from `node configure`.
    pub(super) overlay: Overlay,
    /// Why the files are not used, if `config` is the last good configuration.
    pub(super) error: Option<String>,
    /// The files from which `config` was loaded, if they can become the last good ones.
    files: Option<Files>,
}

impl Loaded {
    /// Calls `load` for the files at `path`, falls back to the last good ones, and lays `overlay` over them.
    pub(super) fn new(
        path: &Path,
        overlay: Overlay,
        phase: Option<UpgradePhase>,
        load: impl FnOnce() -> anyhow::Result<Config>,
    ) -> anyhow::Result<Self> {
        let files = Files::read(path);
        let complete = |config| check_worker_files(overlay.apply(config)?);
        let loaded = load().and_then(complete);
        // A trial of settings also reads the files anew, so they may be what has failed.
        if (loaded.is_err() || phase == Some(UpgradePhase::Revert))
            && let Some(Ok(config)) = fall_back(path, &files, phase).map(complete)
        {
            let error = loaded.map_or_else(|error| format!("{error:#}"), |_| UNPROVEN_FILES.to_owned());
            tracing::error!(error, "the configuration is invalid; using the last good one");
            return Ok(Self { config, overlay, error: Some(error), files: None });
        }
        let config = loaded?;
        // It usually does not exist.
        let _ = fs::remove_file(config.node.data_dir.join(REJECTED_FILE));
        Ok(Self { files: (config.node.roles == [Role::Worker]).then_some(files), config, overlay, error: None })
    }

    /// Stores the files as the last good ones.
    pub(super) fn mark_good(&self) {
        let path = self.config.node.data_dir.join(LAST_GOOD_FILE);
        if let Some(files) = self.files.as_ref().filter(|files| read(&path).as_ref() != Some(*files))
            && let Err(error) = write(&path, files)
        {
            tracing::warn!(file = %path.display(), %error, "cannot store the last good configuration");
        }
    }
}

/// A mistyped path stops a worker as surely as a mistyped key.
fn check_worker_files(config: Config) -> anyhow::Result<Config> {
    if config.node.roles == [Role::Worker] {
        Secret::from_file(config.auth.worker_secret_path())?;
        super::dial_options(&config)?;
    }
    Ok(config)
}

/// Returns the last good configuration, unless this is the first start with these invalid files.
fn fall_back(path: &Path, invalid: &Files, phase: Option<UpgradePhase>) -> Option<Config> {
    let data_dir = longshore_config::read_data_dir(path, environment())?;
    let last_good = read(&data_dir.join(LAST_GOOD_FILE)).filter(|files| files != invalid)?;
    let config = last_good.load_instead_of(invalid, environment())?;
    // Nobody is at the machine to see the error of such a start.
    if matches!(phase, Some(UpgradePhase::Configure | UpgradePhase::Revert)) {
        return Some(config);
    }
    let rejected = data_dir.join(REJECTED_FILE);
    // A start that cannot be recorded would be the first one for ever.
    let is_repeated = read(&rejected).as_ref() == Some(invalid) || write(&rejected, invalid).is_err();
    is_repeated.then_some(config)
}

fn read(path: &Path) -> Option<Files> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write(path: &Path, files: &Files) -> io::Result<()> {
    atomic_file::replace(path, &path.with_extension("new"), PRIVATE_MODE, &serde_json::to_vec(files)?)
}
