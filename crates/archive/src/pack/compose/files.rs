//! Checks the files that a project reads from its app.

use super::{Project, ProjectError};
use crate::compose::{entries, explicit_files, items};
use longshore_input::yaml::{self, YamlError};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// What the aliases of one Compose file may stand for. Compose needs a few seconds for that much.
const MAX_ALIAS_BYTES: usize = 8 << 20;

impl Project<'_> {
    /// Fails if Compose would exhaust its memory on the project's files, or on those that they include or extend.
    pub(super) fn check_yaml_limits(&self) -> Result<(), ProjectError> {
        let mut pending = Vec::from_iter(explicit_files(&self.root, &self.files).into_iter().map(PathBuf::from));
        let mut seen = BTreeSet::new();
        while let Some(file) = pending.pop() {
            // Compose reports a file that is missing or invalid.
            let Ok(path) = self.root.join(&file).canonicalize() else { continue };
            if !path.is_file() || !seen.insert(path.clone()) {
                continue;
            }
            let Ok(bytes) = fs::read(&path) else { continue };
            let text = longshore_input::decode_lossy(&bytes);
            match yaml::check_limits(&text, MAX_ALIAS_BYTES) {
                Ok(()) | Err(YamlError::Syntax(_)) => {}
                Err(error) => return Err(ProjectError::Yaml(file.display().to_string(), error)),
            }
            yaml::for_each_scalar(&text, |scalar| match &Vec::from_iter(scalar.keys.iter().map(String::as_str))[..] {
                ["include"] | ["include", "path"] | [.., "extends", "file"] => {
                    pending.extend([file.with_file_name(&scalar.text), self.dir.join(&scalar.text)]);
                }
                _ => {}
            });
        }
        Ok(())
    }

    /// Iterates over the sources of the binds, secrets and configs, as the Compose file spells them.
    pub(super) fn mounted_sources(&self) -> impl Iterator<Item = &str> {
        let mounts = entries(&self.model["services"]).flat_map(|(_, service)| items(&service["volumes"]));
        let binds = mounts.filter(|mount| mount["type"] == "bind").map(|mount| &mount["source"]);
        let files = entries(&self.model["secrets"]).chain(entries(&self.model["configs"]));
        binds.chain(files.map(|(_, definition)| &definition["file"])).filter_map(|source| source.as_str())
    }

    /// Fails if a service that always starts needs an `env_file` which no worker can have.
    pub(super) fn check_env_files(&self) -> Result<(), ProjectError> {
        for (name, service) in entries(&self.model["services"]).filter(|(_, it)| items(&it["profiles"]).is_empty()) {
            let required =
                items(&service["env_file"]).iter().filter(|it| it["required"].is_null() || it["required"] == true);
            let mut paths = required.filter_map(|file| self.app_path(file["path"].as_str().or(file.as_str())?));
            if let Some(path) = paths.find(|path| !self.root.join(path).exists()) {
                return Err(ProjectError::MissingEnvFile { service: name.clone(), path });
            }
        }
        Ok(())
    }

    /// A file that one of the site directories has may be mounted at that site alone.
    pub(super) fn check_permissions(&self, site_dirs: &[String]) -> Result<(), ProjectError> {
        let mounts = || entries(&self.model["services"]).flat_map(|(_, service)| items(&service["volumes"]));
        let has_variable_mount = mounts().any(|mount| mount.to_string().contains('$'));
        let is_mounted = |path: &Path| has_variable_mount || self.mounted_paths().any(|dir| path.starts_with(dir));
        let pattern = self.settings.site_pattern();
        for name in self.settings.permissions.keys() {
            let site = pattern.as_ref().and_then(|pattern| pattern.dir_of(name));
            let path = site.and_then(|dir| name.get(dir.len() + 1..)).unwrap_or(name);
            let is_of_site = site_dirs.iter().any(|dir| self.root.join(dir).join(path).is_file());
            let is_of_app = self.root.join(path).is_file() && (site.is_some() || is_mounted(path.as_ref()));
            if !is_of_site && !is_of_app && !self.settings.files.contains_key(path) {
                return Err(ProjectError::UnusedPermissions(name.clone()));
            }
        }
        Ok(())
    }

    fn mounted_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.mounted_sources().filter_map(|source| self.app_path(source)).map(PathBuf::from)
    }
}
