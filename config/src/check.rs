//! Completes and validates the merged configuration: derived defaults, required keys and constraints between values.

use crate::{Config, ConfigError, Listen, Login};
use longshore_wire::Role;
use longshore_wire::level::{FLOOR, FLOOR_RELEASE};
use longshore_wire::uri::TlsVerify;
use std::path::Path;

/// The maximum for `control.voters`. Additional voters only make each write wait for more disks; etcd and Consul
/// recommend a similar limit.
const MAX_VOTERS: u32 = 9;

/// Fills in derived defaults and validates the configuration. `path` is the main configuration file.
pub(crate) fn complete_and_validate(path: &Path, config: &mut Config) -> Result<(), ConfigError> {
    Validator { path }.check_required(config)?;
    fill_defaults(config, path.parent().unwrap_or_else(|| Path::new("")));
    validate(path, config)
}

/// Validates a configuration whose defaults are filled in.
pub(crate) fn validate(path: &Path, config: &Config) -> Result<(), ConfigError> {
    let validator = Validator { path };
    validator.check_required(config)?;
    validator.check_names(config)?;
    validator.check_tls(config)?;
    validator.check_logins(config)?;
    validator.check_constraints(config)
}

/// Checks the name of a node, cluster, credential, runtime or login.
///
/// # Errors
/// A message that quotes the name and states the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with('-') {
        return Ok(());
    }
    Err(format!("'{name}' must be 1 to 64 letters, digits, '-', '_' or '.', and must not start with '-'"))
}

/// Fills in the defaults that depend on other keys, and resolves relative paths against `dir`.
fn fill_defaults(config: &mut Config, dir: &Path) {
    let Config { node, auth, api, tls, snapshots, listen, login, .. } = config;
    let is_control = node.roles.contains(&Role::Control);
    let primary_role = if is_control { Role::Control } else { Role::Worker };
    if auth.credential.is_empty() {
        primary_role.name().clone_into(&mut auth.credential);
    }
    if auth.worker_credential.is_empty() {
        let has_both_roles = node.roles.len() > 1;
        auth.worker_credential = if has_both_roles { Role::Worker.name().to_owned() } else { auth.credential.clone() };
    }
    if api.socket.as_os_str().is_empty() {
        api.socket = node.data_dir.join("api.sock");
    }
    if listen.is_empty() && is_control {
        listen.push(Listen::default_for_control());
    }
    for listener in listen.iter_mut() {
        listener.fill_advertise(&node.name);
    }
    let required = [&mut node.data_dir, &mut api.socket, &mut auth.secret_file];
    let optional = [
        &mut auth.worker_secret_file,
        &mut auth.verifiers_file,
        &mut tls.cert_file,
        &mut tls.key_file,
        &mut tls.key_password_file,
        &mut tls.ca_file,
        &mut tls.pin_file,
        &mut snapshots.dir,
    ];
    // `join` leaves an absolute path unchanged.
    let client_secrets = login.iter_mut().map(|login| &mut login.client_secret_file);
    for path in required.into_iter().chain(optional.into_iter().chain(client_secrets).flatten()) {
        *path = dir.join(&*path);
    }
}

/// Validates a configuration. `path` is the main configuration file, which every error names.
struct Validator<'a> {
    path: &'a Path,
}

impl Validator<'_> {
    fn missing_key_error(&self, key: &'static str, reason: &'static str, example: &'static str) -> ConfigError {
        ConfigError::Missing { path: self.path.to_owned(), key, reason, example }
    }

    /// Builds the error for a key whose value is out of range or conflicts with another key.
    fn conflict_error(&self, key: &'static str, message: impl Into<String>) -> ConfigError {
        ConfigError::Conflict { path: self.path.to_owned(), key, message: message.into() }
    }

    /// Fails with the first rule that is violated. A rule is a key, whether it is violated, and a message.
    fn check_rules<const N: usize>(&self, rules: [(&'static str, bool, &str); N]) -> Result<(), ConfigError> {
        match rules.into_iter().find(|(_, violated, _)| *violated) {
            Some((key, _, message)) => Err(self.conflict_error(key, message)),
            None => Ok(()),
        }
    }

    /// Checks that all keys that the node's roles require are set.
    fn check_required(&self, config: &Config) -> Result<(), ConfigError> {
        let Config { node, cluster, auth, .. } = config;
        let rules = [
            (
                "node.roles",
                node.roles.is_empty(),
                "a node needs at least one role",
                "[node]\nroles = [\"worker\"]    # or [\"control\"], or both",
            ),
            (
                "cluster.name",
                cluster.name.is_empty(),
                "nodes only connect to nodes with the same cluster name",
                "[cluster]\nname = \"prod\"",
            ),
            (
                "cluster.discovery",
                cluster.discovery.is_empty() && config.listen.is_empty() && !config.has_role(Role::Control),
                "a worker needs the addresses of control nodes, or a [[listen]] address that they can dial",
                "[cluster]\ndiscovery = [\"longshore://cluster.example.com\"]",
            ),
            (
                "auth.secret_file",
                auth.secret_file.as_os_str().is_empty(),
                "a node needs a secret to authenticate",
                "[auth]\nsecret_file = \"/etc/longshore/worker.secret\"    # `longshore init` creates one",
            ),
            (
                "auth.worker_secret_file",
                node.roles.len() > 1 && auth.worker_secret_file.is_none(),
                "a node with both roles needs a secret for each",
                "[auth]\nworker_secret_file = \"/etc/longshore/worker.secret\"",
            ),
        ];
        match rules.into_iter().find(|(_, missing, ..)| *missing) {
            Some((key, _, reason, example)) => Err(self.missing_key_error(key, reason, example)),
            None => Ok(()),
        }
    }

    /// Checks the length and characters of the node, cluster, credential, runtime and login names.
    fn check_names(&self, config: &Config) -> Result<(), ConfigError> {
        let names = [
            ("node.name", &config.node.name),
            ("cluster.name", &config.cluster.name),
            ("auth.credential", &config.auth.credential),
            ("auth.worker_credential", &config.auth.worker_credential),
        ];
        let runtimes = config.worker.runtimes.iter().map(|runtime| ("worker.runtimes", runtime.name()));
        let logins = config.login.iter().map(|login| ("login.name", login.name.as_str()));
        for (key, name) in names.into_iter().map(|(key, name)| (key, name.as_str())).chain(runtimes).chain(logins) {
            check_name(name).map_err(|message| self.conflict_error(key, message))?;
        }
        Ok(())
    }

    fn check_tls(&self, config: &Config) -> Result<(), ConfigError> {
        let tls = &config.tls;
        match (&tls.cert_file, &tls.key_file) {
            (Some(_), None) => {
                return Err(self.missing_key_error(
                    "tls.key_file",
                    "cert_file requires a private key",
                    "key_file = \"tls.key\"",
                ));
            }
            (None, None) if tls.key_password_file.is_some() => {
                return Err(self.missing_key_error(
                    "tls.key_file",
                    "key_password_file requires an encrypted private key in key_file",
                    "key_file = \"tls.key\"",
                ));
            }
            (None, Some(_)) => {
                return Err(self.missing_key_error(
                    "tls.cert_file",
                    "key_file requires a certificate",
                    "cert_file = \"tls.crt\"",
                ));
            }
            _ => {}
        }
        match tls.verify {
            TlsVerify::Ca if tls.ca_file.is_none() => Err(self.missing_key_error(
                "tls.ca_file",
                "verify = \"ca\" requires CA certificates",
                "ca_file = \"ca.pem\"",
            )),
            TlsVerify::Pin if tls.pin_file.is_none() => Err(self.missing_key_error(
                "tls.pin_file",
                "verify = \"pin\" requires a certificate",
                "pin_file = \"peer.pem\"",
            )),
            _ => Ok(()),
        }
    }

    fn check_logins(&self, config: &Config) -> Result<(), ConfigError> {
        for (index, login) in config.login.iter().enumerate() {
            let Login { name, issuer, audience, rules, .. } = login;
            let earlier = &config.login[..index];
            self.check_rules([
                ("login.name", earlier.iter().any(|other| other.name == *name), &format!("'{name}' is used twice")),
                ("login.audience", audience.is_empty(), &format!("is empty in '{name}'")),
                (
                    "login.audience",
                    earlier.iter().any(|other| other.issuer == *issuer && other.audience == *audience),
                    &format!("'{name}' has the issuer and audience of an earlier login; move its rules there"),
                ),
                ("login.rules", rules.is_empty(), &format!("'{name}' needs at least one [[login.rules]]")),
                (
                    "login.rules.claims",
                    rules.iter().any(|rule| rule.claims.is_empty()),
                    &format!("a rule of '{name}' has no claim, so it would admit every account of the provider"),
                ),
            ])?;
        }
        Ok(())
    }

    /// Checks value ranges and the constraints between keys.
    fn check_constraints(&self, config: &Config) -> Result<(), ConfigError> {
        let Config { node, control, limits, snapshots, timers, listen, .. } = config;
        let is_duplicate = |(index, listener): (usize, &Listen)| {
            listen
                .iter()
                .take(index)
                .any(|earlier| earlier.bind == listener.bind && earlier.is_udp() == listener.is_udp())
        };
        let voters_message =
            format!("must be odd and at most {MAX_VOTERS}; an even number of voters adds no fault tolerance");
        if let Some(dir) = config.worker.files.iter().find(|dir| !dir.is_absolute()) {
            let message = format!("'{}' must be an absolute path, for example \"/srv/data\"", dir.display());
            return Err(self.conflict_error("worker.files", message));
        }
        self.check_rules([
            (
                "node.roles",
                node.roles.iter().any(|role| ![Role::Control, Role::Worker].contains(role)),
                "must be control, worker or both, for example roles = [\"worker\"]",
            ),
            ("listen.uri", listen.iter().enumerate().any(is_duplicate), "two listeners have the same address"),
            ("control.voters", control.voters % 2 == 0 || control.voters > MAX_VOTERS, &voters_message),
            // The supervisor of an upgrade sets it, so a trial from such a release ends before it has changed anything.
            (
                "control.feature_level",
                node.roles.contains(&Role::Control) && control.feature_level.is_some_and(|level| level < FLOOR),
                &format!("`node upgrade` needs release {FLOOR_RELEASE} on a control node; upgrade to that one first"),
            ),
            ("limits.pending", limits.pending == 0, "must be greater than 0"),
            ("limits.pending_per_address", limits.pending_per_address == 0, "must be greater than 0"),
            ("limits.sessions", limits.sessions == 0, "must be greater than 0"),
            ("limits.stream_memory_mib", limits.stream_memory_mib < 16, "must be at least 16"),
            ("worker.outbox", config.worker.outbox < 1000, "must be at least \"1kB\""),
            (
                "worker.max_connections",
                !(1..=crate::Worker::MAX_CONNECTIONS).contains(&config.worker.max_connections),
                &format!("must be between 1 and {}", crate::Worker::MAX_CONNECTIONS),
            ),
            (
                "worker.site_listen",
                config.worker.site_listen.is_some_and(|address| {
                    address.port() != 0 && listen.iter().any(|listener| listener.bind == address && !listener.is_udp())
                }),
                "is also the address of a [[listen]] section; choose another port, for example 8141",
            ),
            (
                "snapshots.keep",
                snapshots.keep == 0,
                "must be greater than 0; to disable scheduled snapshots, omit snapshots.folder",
            ),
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
