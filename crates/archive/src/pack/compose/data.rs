//! Finds where a project keeps data, as far as its files say so without a worker's variables.

use super::Project;
use crate::compose::{entries, is_system_path, items};
use longshore_wire::version::DataMounts;
use serde_json::Value;
use std::process::{Command, Stdio};

/// A warning names at most this many paths.
const MAX_NAMED_PATHS: usize = 5;

impl Project<'_> {
    pub(super) fn data_mounts(&self) -> DataMounts {
        self.writable_mounts().filter_map(|(service, mount)| self.describe_mount(service, mount)).collect()
    }

    fn writable_mounts(&self) -> impl Iterator<Item = (&String, &Value)> {
        let services = entries(&self.model["services"]);
        let mounts = services.flat_map(|(name, service)| items(&service["volumes"]).iter().map(move |it| (name, it)));
        mounts.filter(|(_, mount)| mount["read_only"] != true && (mount["type"] == "bind" || mount["type"] == "volume"))
    }

    /// Returns an entry of [`DataMounts`].
    fn describe_mount(&self, service: &str, mount: &Value) -> Option<(String, Option<String>)> {
        let Some(source) = mount["source"].as_str() else {
            return Some((format!("the volume of '{service}' at {}", mount["target"].as_str()?), None));
        };
        let Some(volume) = self.model["volumes"].get(source) else {
            let path = self.app_path(source).map_or_else(|| source.to_owned(), |path| format!("./{path}"));
            return (!is_system_path(path.as_ref())).then_some((path, None));
        };
        let name = volume["name"].as_str().filter(|name| *name != format!("{}_{source}", self.name));
        Some(match volume["driver_opts"]["device"].as_str() {
            _ if volume["external"] == true => (format!("external volume {}", name.unwrap_or(source)), None),
            Some(device) => (format!("the volume on {device}"), None),
            None => (format!("volume {source}"), name.map(str::to_owned)),
        })
    }

    /// Returns the archive path of a mount's source, if that is in the app's directory.
    pub(super) fn app_path(&self, source: &str) -> Option<String> {
        if source.starts_with(['/', '~']) || source.contains('$') { None } else { self.archive_path(source).ok() }
    }

    /// Whether an archive path is a directory that the project binds writable.
    pub(super) fn is_data_dir(&self, path: &str) -> bool {
        self.root.join(path).is_dir() && self.data_mounts().contains_key(&format!("./{path}"))
    }

    /// Warns of files that git ignores in a writable bind. They are usually the data of a trial on the author's machine.
    pub(super) fn ignored_seed_warning(&self) -> Option<String> {
        let binds = self.writable_mounts().filter(|(_, mount)| mount["type"] == "bind");
        let paths = Vec::from_iter(
            binds.filter_map(|(_, mount)| Some(format!("./{}", self.app_path(mount["source"].as_str()?)?))),
        );
        if paths.is_empty() {
            return None;
        }
        let mut git = Command::new("git");
        git.args(["--literal-pathspecs", "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--"]);
        let listed = git.args(&paths).current_dir(&self.selection.root).stdin(Stdio::null()).output().ok()?.stdout;
        let has_content = |file: &str| self.selection.root.join(file).metadata().is_ok_and(|it| it.len() > 0);
        let listed = String::from_utf8_lossy(&listed);
        let ignored =
            listed.split_terminator('\0').filter(|file| self.selection.includes(file.as_ref()) && has_content(file));
        let ignored = Vec::from_iter(ignored);
        let named = ignored[..ignored.len().min(MAX_NAMED_PATHS)].join(", ");
        let more = if ignored.len() > MAX_NAMED_PATHS { " and more" } else { "" };
        (!ignored.is_empty()).then(|| {
            format!("git ignores {named}{more}, but every worker's data would be seeded with them; move them away, or list the files to pack in `include`")
        })
    }
}
