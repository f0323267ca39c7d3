//! Converts the configuration into the options of each component.

use super::overlay::read_overlay;
use super::proxy::proxy;
use anyhow::Context as _;
use longshore_cli::args::{self, local::ConfigFile};
use longshore_cli::error::CliError;
use longshore_config::{ApiTls, Config, WorkerOnStop};
use longshore_control::{ApiListen, Bootstrap, Listen, LoginProviders, SnapshotOptions};
use longshore_discovery::ResolverOptions;
use longshore_transport::{
    Admission, AdmissionLimits, Backoff, ClientTls, ClientTlsOptions, DialOptions, ListenOptions, Secret, ServerTls,
    SessionOptions, StreamBudget, TlsError,
};
use longshore_upgrade::Upgrader;
use longshore_wire::Role;
use longshore_wire::credential::Verifier;
use longshore_wire::uri::TlsVerify;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The version, followed by `+` and the build as Semantic Versioning build metadata.
pub(crate) const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("LONGSHORE_BUILD"));

/// Loads the effective configuration: the files, the environment, and the overlay of `node configure`.
pub(crate) fn load(args: &ConfigFile) -> anyhow::Result<Config> {
    let config = load_files(&args.file)?;
    Ok(read_overlay(&config.node.data_dir)?.apply(config)?)
}

/// Loads the configuration files, and applies overrides from the environment.
pub(crate) fn load_files(file: &Path) -> anyhow::Result<Config> {
    Ok(longshore_config::load(file, environment())?)
}

/// Returns the environment variables, skipping those that are not UTF-8, which cannot be valid settings.
pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Returns the DNS resolver options.
pub(crate) fn resolver_options(config: &Config) -> ResolverOptions {
    let proxy_resolves = proxy(config).is_some_and(|proxy| proxy.resolves_names());
    let requires_encryption = config.tls.verify != TlsVerify::default();
    let (nameservers, timeout) = (config.dns.nameservers.clone(), config.dns.timeout);
    ResolverOptions { nameservers, timeout, proxy_resolves, requires_encryption }
}

/// Returns the options for dialing other nodes.
pub(crate) fn dial_options(config: &Config) -> anyhow::Result<DialOptions> {
    let options = outbound_options(config)?;
    Ok(if config.has_role(Role::Control) { options.preferring_direct() } else { options })
}

/// Returns the options for outbound connections, all of which use the proxy.
fn outbound_options(config: &Config) -> anyhow::Result<DialOptions> {
    let proxy = proxy(config);
    let tls = ClientTls::new(client_tls_options(config))?;
    Ok(DialOptions { connect_timeout: config.timers.connect_timeout, proxy, ..DialOptions::new(tls) })
}

fn session_options(config: &Config, streams: StreamBudget) -> SessionOptions {
    SessionOptions {
        streams,
        ping_interval: config.timers.ping_every,
        liveness_timeout: config.timers.session_lost_after,
        ..SessionOptions::default()
    }
}

/// Creates and returns the data directory of a role.
fn role_data_dir(config: &Config, role: Role) -> anyhow::Result<PathBuf> {
    let data = &config.node.data_dir;
    if config.node.roles.len() > 1 && data.join("node-id").exists() {
        let message = "contains the data of a single-role node, but two roles are configured; move its contents into a subdirectory `control` or `worker`";
        return Err(CliError::usage(format!("node.data_dir {} {message}", data.display())).into());
    }
    let dir = config.role_data_dir(role);
    create_private_dir(&dir)?;
    Ok(dir)
}

/// Creates a directory with mode 0700. Missing parents are created with mode 0711, because a worker's apps may run as
/// other users and must be able to traverse them to reach their files.
pub(crate) fn create_private_dir(dir: &Path) -> anyhow::Result<()> {
    let create = |dir: &Path, mode| std::fs::DirBuilder::new().recursive(true).mode(mode).create(dir);
    let result = dir.parent().map_or(Ok(()), |parent| create(parent, 0o711)).and_then(|()| create(dir, 0o700));
    result.with_context(|| format!("cannot create the directory {} (node.data_dir)", dir.display()))
}

/// Builds the options of the control role.
pub(crate) fn control_options(
    config: &Config,
    bootstrap: Option<args::local::BootstrapMode>,
    upgrades: Upgrader,
) -> anyhow::Result<longshore_control::Options> {
    let data_dir = role_data_dir(config, Role::Control)?;
    let mut api: Vec<ApiListen> = config.api.listen.iter().copied().map(ApiListen::Tcp).collect();
    api.push(ApiListen::Unix(config.api.socket.clone()));
    let timers = &config.timers;
    Ok(longshore_control::Options {
        node_name: config.node.name.clone(),
        cluster: config.cluster.name.clone(),
        bootstrap: bootstrap.map(|mode| bootstrap_options(config, mode)).transpose()?,
        discovery: config.cluster.discovery.clone(),
        resolver: resolver_options(config),
        secret: Secret::from_file(&config.auth.secret_file)?,
        credential: config.auth.credential.clone(),
        listen: listeners(config, &data_dir)?,
        dial: outbound_options(config)?,
        api,
        api_tls: (config.api.tls == ApiTls::On).then(|| server_tls(config, &data_dir)).transpose()?,
        api_through_workers: config.api.through_workers,
        login: login_providers(config)?,
        max_sessions: usize::try_from(config.limits.sessions).unwrap_or(usize::MAX),
        timers: longshore_control::Timers {
            heartbeat: timers.heartbeat,
            election_min: timers.election_min,
            election_max: timers.election_max,
            voter_grace: timers.voter_grace,
            ephemeral_grace: timers.ephemeral_grace,
            session: session_options(config, StreamBudget::new((config.limits.stream_memory_mib as usize) << 20)),
            ..longshore_control::Timers::default()
        },
        release: RELEASE.to_owned(),
        feature_level: config.control.feature_level,
        min_free_disk_bytes: u64::from(config.limits.disk_low_mib) << 20,
        snapshots: snapshot_schedule(config),
        upgrades,
        data_dir,
    })
}

/// Validates the `[[login]]` sections, and reads their client secrets.
pub(crate) fn login_providers(config: &Config) -> anyhow::Result<LoginProviders> {
    // A worker on the same machine reads the same `conf.d`.
    let logins = if config.has_role(Role::Control) { config.login.as_slice() } else { &[] };
    Ok(LoginProviders::new(logins, &outbound_options(config)?).map_err(|error| CliError::usage(error.to_string()))?)
}

/// Returns the snapshot schedule, if a snapshot directory is configured.
fn snapshot_schedule(config: &Config) -> Option<SnapshotOptions> {
    let snapshots = &config.snapshots;
    let keep = usize::try_from(snapshots.keep).unwrap_or(usize::MAX);
    snapshots.dir.clone().map(|dir| SnapshotOptions { dir, interval: snapshots.every, keep })
}

/// Builds the initial credentials and voter count of a new cluster.
fn bootstrap_options(config: &Config, mode: args::local::BootstrapMode) -> anyhow::Result<Bootstrap> {
    let missing = "auth.verifiers_file is missing: --bootstrap reads the new cluster's credentials from it (`longshore init` writes one)";
    let path = config.auth.verifiers_file.as_ref().ok_or_else(|| CliError::usage(missing))?;
    let text = longshore_input::read_text(path)
        .with_context(|| format!("cannot read auth.verifiers_file {}", path.display()))?;
    let verifiers: Vec<Verifier> = serde_json::from_str(&text)
        .with_context(|| format!("auth.verifiers_file {} is not a list of verifiers", path.display()))?;
    Ok(Bootstrap { verifiers, voters: config.control.voters, force: mode == args::local::BootstrapMode::Force })
}

/// Builds the limits on unauthenticated connections, which all listeners of the node share.
fn admission(config: &Config) -> Admission {
    let to_usize = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
    Admission::new(AdmissionLimits {
        max_pending: to_usize(config.limits.pending),
        max_active_per_address: to_usize(config.limits.pending_per_address),
        ..AdmissionLimits::default()
    })
}

/// Builds the node's listeners from its `[[listen]]` sections, and warns about unencrypted ones.
fn listeners(config: &Config, data_dir: &Path) -> anyhow::Result<Vec<Listen>> {
    let admission = admission(config);
    let encrypted = config.listen.iter().any(|listen| listen.transport.is_encrypted());
    let tls = encrypted.then(|| server_tls(config, data_dir)).transpose()?;
    let listener = |listen: &longshore_config::Listen| {
        if !listen.transport.is_encrypted() {
            tracing::warn!(bind = %listen.bind, transport = %listen.transport, "this listener is not encrypted: anyone on the network path can read and modify the traffic");
        }
        Listen {
            options: ListenOptions {
                transport: listen.transport,
                bind: listen.bind,
                path: listen.path.clone(),
                tls: tls.clone(),
                admission: admission.clone(),
            },
            advertise: listen.advertise.clone(),
        }
    };
    Ok(config.listen.iter().map(listener).collect())
}

/// Loads the `[tls]` files in the same way as node startup, or the node's self-signed certificate if it has generated
/// one. Returns the server certificate, if any.
pub(crate) fn check_certificates(config: &Config) -> Result<Option<ServerTls>, TlsError> {
    let tls = &config.tls;
    ClientTls::new(client_tls_options(config))?;
    let dir = config.role_data_dir(Role::Control);
    let self_signed_cert = dir.join("tls.crt");
    let self_signed_key = dir.join("tls.key");
    match (&tls.cert_file, &tls.key_file) {
        (Some(cert), Some(key)) => ServerTls::with_password(cert, key, tls.key_password_file.as_deref()).map(Some),
        _ if self_signed_cert.exists() => ServerTls::from_files(self_signed_cert, self_signed_key).map(Some),
        _ => Ok(None),
    }
}

fn client_tls_options(config: &Config) -> ClientTlsOptions {
    let tls = &config.tls;
    ClientTlsOptions { verify: tls.verify, ca_file: tls.ca_file.clone(), pin_file: tls.pin_file.clone() }
}

/// Returns the configured certificate, or else a self-signed one.
fn server_tls(config: &Config, data_dir: &Path) -> anyhow::Result<ServerTls> {
    if let (Some(cert), Some(key)) = (&config.tls.cert_file, &config.tls.key_file) {
        return Ok(ServerTls::with_password(cert, key, config.tls.key_password_file.as_deref())?);
    }
    let mut names: Vec<String> = Vec::new();
    for listen in &config.listen {
        names.extend(listen.advertise.as_ref().map(|uri| uri.host.clone()));
        names.push(listen.bind.ip().to_string());
    }
    names.sort();
    names.dedup();
    Ok(ServerTls::self_signed(&names, Some(data_dir))?)
}

/// Builds the listeners on which control nodes can dial a worker.
fn worker_listeners(config: &Config, data_dir: &Path) -> anyhow::Result<Vec<longshore_worker::Listen>> {
    let listen = |Listen { options, advertise }| longshore_worker::Listen { options, advertise };
    Ok(listeners(config, data_dir)?.into_iter().map(listen).collect())
}

/// Builds the options of the worker role.
pub(crate) fn worker_options(config: &Config, upgrades: Upgrader) -> anyhow::Result<longshore_worker::Options> {
    let mut discovery = config.cluster.discovery.clone();
    let data_dir = role_data_dir(config, Role::Worker)?;
    // On a node with both roles, the listeners belong to the control role.
    let is_worker_only = !config.has_role(Role::Control);
    let listen = if is_worker_only { worker_listeners(config, &data_dir)? } else { Vec::new() };
    if discovery.is_empty() && !is_worker_only {
        // On a node with both roles, the worker connects to the local control role.
        discovery.extend(config.listen.iter().filter_map(|listen| listen.advertise.clone()));
    }
    Ok(longshore_worker::Options {
        name: config.node.name.clone(),
        data_dir,
        cluster: config.cluster.name.clone(),
        listen,
        labels: config.node.labels.clone(),
        ephemeral: config.node.ephemeral,
        discovery,
        resolver: resolver_options(config),
        secret: Secret::from_file(config.auth.worker_secret_path())?,
        credential: config.auth.worker_credential.clone(),
        dial: dial_options(config)?,
        users: config.worker.users.clone(),
        runtimes: config.worker.runtimes.clone(),
        exec: config.worker.exec.clone(),
        download_rate: config.worker.download_rate,
        outbox_bytes: config.worker.outbox,
        metered: config.worker.metered,
        journal: config.worker.journal,
        is_temporary: false,
        forward: config.worker.forward.clone(),
        shell: config.worker.shell,
        max_connections: config.worker.max_connections,
        site_listen: config.worker.site_listen,
        files: config.worker.files.clone(),
        // Leave room for file reads, and for the connections that the worker refuses with its own error.
        session: session_options(config, StreamBudget::for_connections(2 * config.worker.max_connections)),
        backoff: Backoff::new(config.timers.reconnect_min, config.timers.reconnect_max),
        release: RELEASE.to_owned(),
        settings: Default::default(),
        upgrades,
        on_stop: match config.worker.on_stop {
            WorkerOnStop::Keep => longshore_worker::OnStop::KeepTasks,
            WorkerOnStop::Stop => longshore_worker::OnStop::StopTasks,
        },
    })
}
