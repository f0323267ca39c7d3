//! The merged configuration as a whole: defaults that depend on other keys, keys that must be there, values that must fit.

use crate::{Config, ConfigError, Listen};
use longshore_wire::Role;
use longshore_wire::uri::TlsVerify;
use std::path::{Path, PathBuf};

/// More voters only make each write wait for more disks; etcd and Consul advise the same bound.
const MAX_VOTERS: u32 = 9;

/// Fills in and checks the configuration of the main file `path`.
pub(crate) fn check(path: &Path, config: &mut Config) -> Result<(), ConfigError> {
    let check = Check { path };
    check.required(config)?;
    fill(config, path.parent().unwrap_or_else(|| Path::new("")));
    check.names(config)?;
    check.tls(config)?;
    check.fits(config)
}

/// Fills in the defaults that depend on other keys, and makes relative paths relative to the file's directory.
fn fill(config: &mut Config, folder: &Path) {
    let Config { node, auth, api, tls, snapshots, listen, .. } = config;
    let control = node.roles.contains(&Role::Control);
    let main = if control { Role::Control } else { Role::Worker };
    if auth.credential.is_empty() {
        main.name().clone_into(&mut auth.credential);
    }
    if auth.worker_credential.is_empty() {
        let both = node.roles.len() > 1;
        auth.worker_credential = if both { Role::Worker.name().to_owned() } else { auth.credential.clone() };
    }
    if api.socket.as_os_str().is_empty() {
        api.socket = node.data_dir.join("api.sock");
    }
    if listen.is_empty() && control {
        listen.push(Listen::standard());
    }
    listen.iter_mut().for_each(|one| one.fill_advertise(&node.name));
    let required = [&mut node.data_dir, &mut api.socket, &mut auth.secret_file];
    let optional = [
        &mut auth.worker_secret_file,
        &mut auth.verifiers_file,
        &mut tls.cert_file,
        &mut tls.key_file,
        &mut tls.key_password_file,
        &mut tls.ca_file,
        &mut tls.pin_file,
        &mut snapshots.folder,
    ];
    // An absolute path stays as it is.
    required
        .into_iter()
        .chain(optional.into_iter().flatten())
        .for_each(|path: &mut PathBuf| *path = folder.join(&*path));
}

struct Check<'a> {
    path: &'a Path,
}

impl Check<'_> {
    fn missing(&self, key: &'static str, why: &'static str, example: &'static str) -> ConfigError {
        ConfigError::Missing { path: self.path.to_owned(), key, why, example }
    }

    fn conflict(&self, key: &'static str, message: impl Into<String>) -> ConfigError {
        ConfigError::Conflict { path: self.path.to_owned(), key, message: message.into() }
    }

    /// The first of `rules` whose condition holds is the error.
    fn conflicts<const N: usize>(&self, rules: [(&'static str, bool, &str); N]) -> Result<(), ConfigError> {
        match rules.into_iter().find(|(_, wrong, _)| *wrong) {
            Some((key, _, message)) => Err(self.conflict(key, message)),
            None => Ok(()),
        }
    }

    fn required(&self, config: &Config) -> Result<(), ConfigError> {
        let Config { node, cluster, auth, .. } = config;
        let rules = [
            (
                "node.roles",
                node.roles.is_empty(),
                "it says what this node does",
                "[node]\nroles = [\"worker\"]    # or [\"control\"], or both",
            ),
            (
                "cluster.name",
                cluster.name.is_empty(),
                "nodes of different clusters refuse each other",
                "[cluster]\nname = \"prod\"",
            ),
            (
                "cluster.discovery",
                cluster.discovery.is_empty() && config.listen.is_empty() && !config.has_role(Role::Control),
                "a worker must know where control nodes are, or have a [[listen]] where they can dial it",
                "[cluster]\ndiscovery = [\"longshore://cluster.example.com\"]",
            ),
            (
                "auth.secret_file",
                auth.secret_file.as_os_str().is_empty(),
                "without a secret no node is accepted",
                "[auth]\nsecret_file = \"/etc/longshore/worker.secret\"    # `longshore init` makes one",
            ),
            (
                "auth.worker_secret_file",
                node.roles.len() > 1 && auth.worker_secret_file.is_none(),
                "a node with both roles has a secret for each",
                "[auth]\nworker_secret_file = \"/etc/longshore/worker.secret\"",
            ),
        ];
        match rules.into_iter().find(|(_, missing, ..)| *missing) {
            Some((key, _, why, example)) => Err(self.missing(key, why, example)),
            None => Ok(()),
        }
    }

    fn names(&self, config: &Config) -> Result<(), ConfigError> {
        let names = [
            ("node.name", &config.node.name),
            ("cluster.name", &config.cluster.name),
            ("auth.credential", &config.auth.credential),
            ("auth.worker_credential", &config.auth.worker_credential),
        ];
        let runtimes = config.worker.runtimes.iter().map(|runtime| ("worker.runtimes", runtime));
        let fine = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        for (key, name) in names.into_iter().chain(runtimes) {
            if !(1..=64).contains(&name.len()) || !name.bytes().all(fine) || name.starts_with('-') {
                let why = format!("'{name}' must be 1 to 64 letters, digits, - _ or ., and not begin with -");
                return Err(self.conflict(key, why));
            }
        }
        Ok(())
    }

    fn tls(&self, config: &Config) -> Result<(), ConfigError> {
        let tls = &config.tls;
        match (&tls.cert_file, &tls.key_file) {
            (Some(_), None) => {
                return Err(self.missing("tls.key_file", "cert_file has a key", "key_file = \"tls.key\""));
            }
            (None, None) if tls.key_password_file.is_some() => {
                return Err(self.missing("tls.key_file", "key_password_file decrypts a key", "key_file = \"tls.key\""));
            }
            (None, Some(_)) => {
                return Err(self.missing("tls.cert_file", "key_file has a certificate", "cert_file = \"tls.crt\""));
            }
            _ => {}
        }
        match tls.verify {
            TlsVerify::Ca if tls.ca_file.is_none() => {
                Err(self.missing("tls.ca_file", "verify = \"ca\" needs the roots", "ca_file = \"ca.pem\""))
            }
            TlsVerify::Pin if tls.pin_file.is_none() => {
                Err(self.missing("tls.pin_file", "verify = \"pin\" needs a certificate", "pin_file = \"peer.pem\""))
            }
            _ => Ok(()),
        }
    }

    fn fits(&self, config: &Config) -> Result<(), ConfigError> {
        let Config { node, control, limits, snapshots, timers, listen, .. } = config;
        let same = |(number, one): (usize, &Listen)| listen.iter().take(number).any(|other| other.bind == one.bind);
        let voters = format!("must be odd and at most {MAX_VOTERS}; an even number survives no more failures");
        if let Some(folder) = config.worker.files.iter().find(|folder| !folder.is_absolute()) {
            let message = format!("'{}' must begin with /, for example \"/srv/data\"", folder.display());
            return Err(self.conflict("worker.files", message));
        }
        self.conflicts([
            (
                "node.roles",
                node.roles.iter().any(|role| ![Role::Control, Role::Worker].contains(role)),
                "a node is control, worker or both: roles = [\"worker\"]",
            ),
            ("listen.uri", listen.iter().enumerate().any(same), "two listeners have the same address"),
            ("control.voters", control.voters % 2 == 0 || control.voters > MAX_VOTERS, &voters),
            ("limits.pending", limits.pending == 0, "must be more than 0"),
            ("limits.pending_per_address", limits.pending_per_address == 0, "must be more than 0"),
            ("limits.sessions", limits.sessions == 0, "must be more than 0"),
            ("snapshots.keep", snapshots.keep == 0, "must be more than 0; to save none, leave out snapshots.folder"),
            (
                "timers.ping_every",
                timers.ping_every >= timers.session_lost_after,
                "must be less than session_lost_after",
            ),
            ("timers.reconnect_min", timers.reconnect_min > timers.reconnect_max, "must not exceed reconnect_max"),
            ("timers.heartbeat", timers.heartbeat * 2 > timers.election_min, "must be at most half of election_min"),
            ("timers.election_min", timers.election_min >= timers.election_max, "must be less than election_max"),
        ])
    }
}
