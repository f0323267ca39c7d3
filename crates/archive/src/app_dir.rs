//! What an app's directory declares, for commands that change the directory instead of packing it.

use crate::app_toml::{self, APP_TOML};
use crate::pack::{PackOptions, app_name, read_app_toml};
use crate::site::{SITE_ENV, SITE_FILE};
use crate::{ArchiveError, compose};
use longshore_wire::app::Flow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub struct AppDir {
    pub name: String,
    pub flows: BTreeMap<String, Flow>,
    path: PathBuf,
}

impl AppDir {
    /// # Errors
    /// Fails if the directory is no app, or its `app.toml` is invalid.
    pub fn read(path: &Path) -> Result<Self, ArchiveError> {
        let app = read_app_toml(path)?;
        Ok(Self { name: app_name(path, &PackOptions::default(), &app)?, flows: app.flows, path: path.to_owned() })
    }

    /// Checks a text that is to become the `app.toml` at `path`.
    ///
    /// # Errors
    /// Returns the first error in it.
    pub fn check_app_toml(path: &Path, text: &str) -> Result<(), ArchiveError> {
        app_toml::parse(path, text).map(drop)
    }

    pub fn has_file(&self, path: &str) -> bool {
        self.path.join(path).is_file()
    }

    /// Whether a file at this path would define the app or a flow's project, as opposed to being mounted.
    pub fn is_definition(&self, flow: &str, path: &str) -> bool {
        let named = self.flows.get(flow).map_or(&[][..], |flow| &flow.settings.compose);
        let is_compose_file = named.iter().cloned().chain(compose::default_files()).any(|file| file == path);
        is_compose_file || [APP_TOML, SITE_FILE, SITE_ENV].contains(&path)
    }
}
