//! Compares what an old container mounts with what the service that replaces it will. All functions block.

use super::files::{find_added, find_unequal, is_private, resolve};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::container::{Container, MountPoint};
use crate::tasks::runtimes::compose::content::Method;
use crate::tasks::runtimes::compose::difference::{Comparison, Difference, Kind, MountedPath, Remedy};
use crate::tasks::runtimes::compose::hand_run::HandRun;
use longshore_wire::adoption::Edit;
use serde_json::json;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A mounted directory with more differing files is named as a whole.
const MAX_NAMED_FILES: usize = 3;
/// The engine names an anonymous volume by a hash of this length.
const ANONYMOUS_NAME_BYTES: usize = 64;

/// One mount of an old container.
pub(super) struct OldMount<'a> {
    pub(super) old: &'a HandRun,
    pub(super) new: &'a Adapted,
    /// The directory to which the paths of the app's project are relative.
    pub(super) project_dir: &'a Path,
    pub(super) service: &'a str,
    pub(super) mount: &'a MountPoint,
}

impl OldMount<'_> {
    /// Says whether the service would lack the mount, or would find other content in it.
    pub(super) fn compare(&self, found: &mut Comparison) {
        let Self { new, service, mount, .. } = *self;
        let of_app = new.model.services.get(service);
        let inherits = of_app.is_some_and(|it| !it.get("volumes_from").is_null());
        let same_target = of_app.iter().flat_map(|it| &it.volumes).find(|it| it.target.as_path() == mount.destination);
        let changes_access = same_target.is_some_and(|it| it.read_only == mount.is_writable);
        let by_target = Difference::new(Kind::Mount, &mount.destination.display().to_string(), service);
        if !mount.name.is_empty() {
            if changes_access || (!inherits && same_target.is_none()) {
                found.add(by_target, self.keep_volume());
            }
            return;
        }
        // A mount of the type `tmpfs` has no source.
        if mount.source.as_os_str().is_empty() {
            if same_target.is_none() {
                found.add_unimportable(by_target);
            }
            return;
        }
        let Ok(metadata) = mount.source.metadata() else { return };
        let is_kept = match new.model.source_at(service, &mount.destination) {
            None => inherits,
            Some(source) => match new.mounts.content.source_of(source) {
                Some((rendered, Method::Copy)) => {
                    if !find_unequal(&mount.source, rendered).is_empty() {
                        found.intended.insert(self.difference(Kind::File, &mount.source));
                    }
                    true
                }
                _ if changes_access => false,
                Some((in_app, Method::Link)) => {
                    self.compare_files(in_app, &metadata, found);
                    true
                }
                None => source.starts_with(&new.mounts.data) || resolve(source) == resolve(&mount.source),
            },
        };
        if !is_kept {
            found.add(self.difference(Kind::Mount, &mount.source), self.keep_bind());
        }
    }

    /// Compares the mount's files with those that the app has at `in_app`.
    fn compare_files(&self, in_app: &Path, metadata: &Metadata, found: &mut Comparison) {
        let Self { new, service, mount, .. } = *self;
        let mut permissions = new.mounts.content.permissions_in(in_app);
        if is_private(metadata) && !permissions.any(|(_, it)| it.uid.is_none_or(|uid| uid == metadata.uid())) {
            found.add(self.difference(Kind::Permissions, &mount.source), [self.keep_path(&mount.source, in_app)]);
        }
        let mut unequal = find_unequal(&mount.source, in_app);
        // Another mount may cover a file, as one that is rendered from a secret does.
        unequal.retain(|path| {
            let target = self.rebase(path, &mount.destination);
            let cover = new.model.source_at(service, &target).and_then(|it| new.mounts.content.source_of(it));
            cover.is_none_or(|(cover, _)| !find_unequal(path, cover).is_empty())
        });
        for path in &unequal {
            let named = if unequal.len() > MAX_NAMED_FILES { &mount.source } else { path };
            found.add(self.difference(Kind::File, named), [self.keep_path(path, in_app)]);
        }
        let added = find_added(&mount.source, in_app);
        for path in &added {
            let named = if added.len() > MAX_NAMED_FILES { &mount.source } else { path };
            found.add_unimportable(self.difference(Kind::Addition, named));
        }
    }

    fn keep_volume(&self) -> Vec<Remedy> {
        let name = self.mount.name.as_str();
        let own_key = self.old.volume_key(name);
        if own_key.is_none() && name.len() == ANONYMOUS_NAME_BYTES {
            return vec![self.add_mount("volume", None)];
        }
        let key = own_key.unwrap_or(name);
        let mut remedies = vec![self.add_mount("volume", Some(key))];
        if !self.new.model.volumes.contains_key(key) {
            // Its options may hold a password, so it stays as it is.
            let is_plain = own_key.is_some() && !self.old.has_options(name);
            let definition = if is_plain { json!({}) } else { json!({"external": true, "name": name}) };
            remedies.push(Edit::merge(&["volumes", key], definition).into());
        }
        remedies
    }

    fn keep_bind(&self) -> Vec<Remedy> {
        let source = self.old.name_path(&self.mount.source);
        let mut remedies = vec![self.add_mount("bind", Some(&source))];
        // What a service may write is data, which the adoption copies.
        let mut all = self.old.containers.iter().flat_map(|container| &container.mounts);
        let is_data = all.any(|other| other.is_writable && self.mount.source.starts_with(&other.source));
        if !is_data && let Some(relative) = source.strip_prefix("./") {
            let in_app = self.project_dir.join(relative);
            remedies.extend(find_unequal(&self.mount.source, &in_app).iter().map(|it| self.keep_path(it, &in_app)));
        }
        remedies
    }

    fn add_mount(&self, kind: &str, source: Option<&str>) -> Remedy {
        let mut item = json!({"type": kind});
        if let Some(source) = source {
            item["source"] = json!(source);
        }
        item["target"] = json!(self.mount.destination);
        if !self.mount.is_writable {
            item["read_only"] = json!(true);
        }
        Edit::merge(&["services", self.service, "volumes"], json!([item])).into()
    }

    /// `in_app` is what the app has in place of the whole mount.
    fn keep_path(&self, path: &Path, in_app: &Path) -> Remedy {
        Remedy::Copy(MountedPath {
            service: self.service.to_owned(),
            name: self.old.name_path(path),
            on_machine: path.to_owned(),
            in_container: self.rebase(path, &self.mount.destination),
            in_app: self.rebase(path, in_app),
            is_whole_mount: path == self.mount.source,
        })
    }

    /// Returns where a path of the mount is if the mount is at `root`.
    fn rebase(&self, path: &Path, root: &Path) -> PathBuf {
        root.components().chain(path.strip_prefix(&self.mount.source).unwrap_or(path).components()).collect()
    }

    fn difference(&self, kind: Kind, path: &Path) -> Difference {
        Difference::new(kind, &self.old.name_path(path), self.service)
    }
}

/// Lists the mounts that a service would gain. Those of its image, and those of what `app.toml` asks for, do not count.
pub(super) fn find_added_mounts(old: &Container, new: &Adapted, launch: &LaunchSpec) -> Vec<Difference> {
    let of_image = &new.images[old.service()]["Config"]["Volumes"];
    let is_intended = |source: &Path| {
        new.mounts.content.source_of(source).is_some_and(|(_, method)| matches!(method, Method::Copy))
            || launch.path_in("LONGSHORE_SOCKET").and_then(Path::parent).is_some_and(|dir| source.starts_with(dir))
    };
    let added = new.model.services[old.service()].volumes.iter().filter(|mount| {
        old.mounts.iter().all(|it| it.destination != mount.target.as_path())
            && of_image.get(&mount.target.0).is_none()
            && new.model.path_of(mount).is_none_or(|source| !is_intended(source))
    });
    added.map(|mount| Difference::new(Kind::Addition, &mount.target.0, old.service())).collect()
}
