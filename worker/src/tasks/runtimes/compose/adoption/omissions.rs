//! What the old project has used, and the new one will not. The app may mean that, so it is reported and not refused.
//! All functions block.

use crate::budget::list_dir;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use crate::tasks::runtimes::compose::logs;
use crate::tasks::runtimes::compose::seeds::name_paths;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Names the running services and the files that have no equal in the new project, whose directory is `new_dir`. Logs each
/// file.
pub(super) fn describe(old: &HandRun, new: &Adapted, copies: &Copies, new_dir: &Path) -> Option<String> {
    let running = || old.containers.iter().filter(|container| container.is_replica() && container.may_run());
    let services: BTreeSet<&str> =
        running().map(|container| container.service()).filter(|name| !new.model.services.contains_key(*name)).collect();

    let secrets = new.model.secrets.values().chain(new.model.configs.values()).filter_map(|it| it.file.as_ref());
    let mounted = new.model.mounts().filter_map(|(_, mount)| new.model.path_of(mount));
    let kept: Vec<&Path> =
        mounted.chain(secrets.map(|file| file.as_path())).chain(copies.values().map(PathBuf::as_path)).collect();
    let binds = running().flat_map(|container| &container.mounts).filter(|mount| mount.name.is_empty());
    let sources = binds.map(|mount| mount.source.clone()).chain(old.working_dir().map(|dir| dir.join(".env")));
    let mut files = BTreeSet::new();
    for source in sources.filter(|source| source.exists() && !kept.iter().any(|it| source.starts_with(it))) {
        match old.working_dir().and_then(|dir| source.strip_prefix(dir).ok()) {
            Some(relative) => find_unequal(&source, &new_dir.join(relative), &mut files),
            None => drop(files.insert(source)),
        }
    }
    files.iter().for_each(|file| logs::note(&format!("the new project does not use {}", file.display())));

    let services = services.into_iter().map(|name| format!("service '{name}'"));
    let parts = Vec::from_iter(services.chain(name_paths(files.iter().map(PathBuf::as_path))));
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Collects the paths at or below `old` that `new` lacks, or has with other content.
fn find_unequal(old: &Path, new: &Path, found: &mut BTreeSet<PathBuf>) {
    let is_equal = match (old.symlink_metadata(), new.symlink_metadata()) {
        _ if old.ends_with(".git") => true,
        (Ok(a), Ok(b)) if a.is_dir() && b.is_dir() => {
            let names = list_dir(old).filter_map(|path| path.file_name().map(ToOwned::to_owned));
            return names.for_each(|name| find_unequal(&old.join(&name), &new.join(&name), found));
        }
        (Ok(a), Ok(b)) if a.is_file() && b.is_file() => a.len() == b.len() && fs::read(old).ok() == fs::read(new).ok(),
        _ => fs::read_link(old).is_ok_and(|link| fs::read_link(new).is_ok_and(|it| it == link)),
    };
    if !is_equal {
        found.insert(old.to_owned());
    }
}
