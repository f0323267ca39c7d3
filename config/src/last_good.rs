//! Loads earlier configuration files in place of invalid ones, without granting access that those withdraw.

use crate::Config;
use crate::load::{merge, read_what_is_readable, without_invalid_lines};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The value of `worker.exec` that allows every command.
const ANY_COMMAND: &str = "any";

/// The paths and texts of a node's configuration files, in the order in which they apply. They may hold a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Files(Vec<(PathBuf, String)>);

impl Files {
    /// Reads the file at `path` and its drop-ins, as far as they can be read.
    pub fn read(path: &Path) -> Self {
        Self(read_what_is_readable(&std::path::absolute(path).unwrap_or_else(|_| path.to_owned())))
    }

    /// Loads these files in place of `invalid`, whose readable settings still restrict access. Returns `None` if they
    /// are of another main file, or do not load either.
    pub fn load_instead_of(
        self,
        invalid: &Self,
        environment: impl Iterator<Item = (String, String)>,
    ) -> Option<Config> {
        let (path, _) = invalid.0.first().filter(|(path, _)| self.0.first().is_some_and(|(own, _)| own == path))?;
        // A newer release may have accepted keys that this one does not know.
        let files = self.0.into_iter().map(|(file, text)| (file, without_invalid_lines::<Config>(text)));
        let mut config = merge(path, files.collect(), environment.collect()).ok()?;
        let mut keys = toml::Table::new();
        for (_, text) in &invalid.0 {
            for (name, section) in without_invalid_lines::<Config>(text.clone()).parse::<toml::Table>().ok()? {
                match (keys.get_mut(&name), section) {
                    (Some(toml::Value::Table(earlier)), toml::Value::Table(later)) => earlier.extend(later),
                    (_, section) => drop(keys.insert(name, section)),
                }
            }
        }
        restrict(&mut config, &toml::from_str(&keys.to_string()).ok()?, &keys);
        Some(config)
    }
}

/// Reduces the access that `config` grants to what `limit` grants, for the keys that are present in `keys`.
fn restrict(config: &mut Config, limit: &Config, keys: &toml::Table) {
    let is_set = |key| keys.get("worker").is_some_and(|section| section.get(key).is_some());
    config.node.upgrade &= limit.node.upgrade;
    let (worker, limit) = (&mut config.worker, &limit.worker);
    worker.shell &= limit.shell || !is_set("shell");
    worker.forward.retain(|port| limit.forward.contains(port) || !is_set("forward"));
    worker.users.retain(|user| limit.users.contains(user) || !is_set("users"));
    worker.runtimes.retain(|runtime| limit.runtimes.contains(runtime) || !is_set("runtimes"));
    if is_set("exec") {
        worker.exec = intersect(&worker.exec, &limit.exec, |wide, narrow| wide == ANY_COMMAND || wide == narrow);
    }
    if is_set("files") {
        worker.files = intersect(&worker.files, &limit.files, |wide, narrow| narrow.starts_with(wide));
    }
}

/// Returns the entries of each list that an entry of the other one covers.
fn intersect<T: Clone + Ord>(one: &[T], other: &[T], covers: impl Fn(&T, &T) -> bool) -> Vec<T> {
    let is_covered = |entry: &&T| [one, other].iter().all(|list| list.iter().any(|wide| covers(wide, entry)));
    let mut entries: Vec<T> = one.iter().chain(other).filter(is_covered).cloned().collect();
    entries.sort();
    entries.dedup();
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "node.roles = ['worker']\ncluster = { name = 'c', discovery = ['longshore://c'] }\n\
        auth.secret_file = 's'\n[worker]\nexec = 'any'\nshell = true\nforward = [22, 80]\nfiles = ['/srv', '/etc/a']\n";

    fn load_instead_of(path: &str, invalid: &str) -> Option<Config> {
        let files = |path: &str, text: &str| Files(vec![(path.into(), text.to_owned())]);
        files("/w.toml", GOOD).load_instead_of(&files(path, invalid), std::iter::empty())
    }

    #[test]
    fn unreadable_settings_change_nothing() {
        let good = load_instead_of("/w.toml", "").unwrap();
        assert!(good.worker.shell);
        for invalid in ["[worker]\nshell = 'no'", "[worker]\nexec = ls\nforward = [\n1,\n", "[worker\n", "\"", "é = é"]
        {
            assert_eq!(load_instead_of("/w.toml", invalid).as_ref(), Some(&good), "{invalid}");
        }
        assert_eq!(load_instead_of("/other.toml", ""), None);
    }

    #[test]
    fn restriction_that_a_later_file_lifts_does_not_apply() {
        let files = ["node.upgrade = false\nworker.shell = false", "node.upgrade = true\nworker.shell = true\ntypo"];
        let invalid = Files(Vec::from(files.map(|text| ("/w.toml".into(), text.to_owned()))));
        let config = Files(vec![("/w.toml".into(), GOOD.to_owned())]).load_instead_of(&invalid, std::iter::empty());
        assert!(config.is_some_and(|config| config.node.upgrade && config.worker.shell));
    }

    #[test]
    fn readable_settings_restrict_access_but_grant_none() {
        let invalid = "node.upgrade = false\r\n[worker]\r\nmetered = yes\r\nshell = false\r\nexec = ['uptime']\r\n\
            forward = [80, 443]\r\nfiles = ['/srv/www', '/etc', '/var']\r\nusers = ['root']\r\n";
        let Config { node, worker, .. } = load_instead_of("/w.toml", invalid).unwrap();
        assert!(!node.upgrade && !worker.shell && worker.users.is_empty());
        assert_eq!((worker.exec, worker.forward), (vec!["uptime".to_owned()], vec![80]));
        assert_eq!(worker.files, ["/etc/a", "/srv/www"].map(PathBuf::from));
    }
}
