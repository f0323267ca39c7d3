//! Finds where a project keeps data, as far as its files say so without a worker's variables.

use super::Project;
use crate::compose::{entries, is_system_path, items};
use longshore_wire::version::DataMounts;
use serde_json::Value;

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

    /// Whether the project binds an archive path writable, which is a directory or is excluded.
    pub(super) fn starts_empty(&self, path: &str) -> bool {
        (self.root.join(path).is_dir() || self.selection.excludes(path.as_ref()))
            && self.data_mounts().contains_key(&format!("./{path}"))
    }
}
