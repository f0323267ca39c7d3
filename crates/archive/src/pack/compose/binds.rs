//! Finds the paths of the app that a project mounts, and keeps the private files among them private.

use super::{Project, Projects};
use crate::ArchiveError;
use crate::app_toml::AppToml;
use crate::compose::{entries, items};
use crate::pack::screen::PrivateFile;
use longshore_wire::settings::FilePermissions;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// A path of the app that a service gets as a bind mount, a secret or a config.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pack) struct Bind {
    pub(in crate::pack) path: PathBuf,
    pub(in crate::pack) is_writable: bool,
    /// The service's `user`, without its group.
    user: Option<String>,
}

impl Project<'_> {
    pub(super) fn binds(&self) -> BTreeSet<Bind> {
        // A run on this machine has written to the default of `${DATA:-./data}`.
        let has_variable = entries(&self.model["services"]).any(|(_, it)| it["volumes"].to_string().contains('$'));
        let interpolated = has_variable.then(|| self.config(&["--no-path-resolution"]).ok()).flatten();
        let mut binds = BTreeSet::new();
        for model in interpolated.iter().map(|config| &config.model).chain([&self.model]) {
            for (name, service) in entries(&model["services"]) {
                let user = self.model["services"][name]["user"].as_str().and_then(|user| user.split(':').next());
                let mounts = items(&service["volumes"]).iter().filter(|mount| mount["type"] == "bind");
                let mut sources = Vec::from_iter(mounts.map(|mount| (&mount["source"], mount["read_only"] != true)));
                for kind in ["secrets", "configs"] {
                    let names = items(&service[kind]).iter().filter_map(|it| it["source"].as_str().or(it.as_str()));
                    sources.extend(names.map(|name| (&model[kind][name]["file"], false)));
                }
                binds.extend(sources.into_iter().filter_map(|(source, is_writable)| {
                    let path = self.app_path(source.as_str()?)?.into();
                    Some(Bind { path, is_writable, user: user.map(str::to_owned) })
                }));
            }
        }
        binds
    }

    /// Iterates over the canonical directories from which images are built.
    pub(super) fn build_contexts(&self) -> impl Iterator<Item = PathBuf> {
        let builds = entries(&self.model["services"]).map(|(_, it)| &it["build"]).filter(|build| !build.is_null());
        // A context with a variable usually defaults to the project's directory.
        let contexts = builds.map(|it| it["context"].as_str().or(it.as_str()).filter(|it| !it.contains('$')));
        contexts.filter_map(|context| self.root.join(&self.dir).join(context.unwrap_or(".")).canonicalize().ok())
    }
}

impl Projects {
    /// Iterates over the binds of all flows.
    pub(in crate::pack) fn binds(&self) -> impl Iterator<Item = &Bind> {
        self.binds.values().flatten()
    }

    /// Gives each mounted private file its mode, unless `permissions` has it. Its owner is the `user` of its services,
    /// or else its owner on this machine, as under plain Compose.
    pub(in crate::pack) fn keep_modes(&self, app: &mut AppToml, files: &[PrivateFile]) -> Result<(), ArchiveError> {
        for (name, flow) in &mut app.flows {
            let permissions = &mut flow.settings.permissions;
            for file in files {
                let [path, in_view] = [&file.path, &file.path_in_view].map(|path| path.display().to_string());
                let binds = self.binds.get(name).into_iter().flatten();
                let binds = Vec::from_iter(binds.filter(|bind| file.path_in_view.starts_with(&bind.path)));
                if binds.is_empty() || permissions.contains_key(&path) || permissions.contains_key(&in_view) {
                    continue;
                }
                let users = binds.iter().filter_map(|bind| bind.user.as_deref());
                let users = BTreeSet::from_iter(users.filter(|user| !matches!(*user, "0" | "root")));
                let uid = users.first().map_or(Some(file.uid), |user| user.parse().ok());
                let Some(uid) = uid.filter(|_| users.len() <= 1) else {
                    return Err(ArchiveError::Refused(format!(
                        "only its owner can read '{path}', and the id of the user who needs it is not known; write in \
                         [flows.{name}] of app.toml: permissions.{path:?} = {{ mode = \"600\", owner = \"UID\" }}"
                    )));
                };
                let uid = (uid != 0).then_some(uid);
                permissions.insert(path, FilePermissions { mode: Some(file.mode), uid, gid: None });
            }
        }
        Ok(())
    }
}
