//! Starts, supervises and stops the control and worker roles of a process.

use super::certificates::Certificates;
use super::last_good::Loaded;
use super::{control_options, worker_options};
use longshore_cli::args::local::{BootstrapMode, Run};
use longshore_cli::running;
use longshore_config::{ApiTls, Config, ControlOnStop};
use longshore_control::{ApiListen, ControlNode, StartError, StopReason};
use longshore_upgrade::Upgrader;
use longshore_wire::Role;
use longshore_wire::lease::LeaseLength;
use longshore_worker::{SettingsOptions, Worker};
use std::future::pending;
use std::time::Duration;

/// The roles that run in this process.
pub(super) struct Roles {
    control: Option<ControlNode>,
    worker: Option<Worker>,
    certificates: Certificates,
}

/// The reason that the roles stop, other than a signal.
pub(super) enum ExitReason {
    /// The control node has left the cluster on request.
    Left,
    /// A role has failed. The message names the role and the cause.
    Failed(String),
    /// Another binary is replacing this one.
    Replaced,
    /// The process restarts to try new settings.
    Reconfigured,
}

impl Roles {
    /// Starts the configured roles.
    pub(super) async fn start(
        loaded: &Loaded,
        args: &Run,
        upgrades: &Upgrader,
        settings: SettingsOptions,
    ) -> anyhow::Result<Self> {
        let config = &loaded.config;
        longshore_migrate::migrate_data_dir(&config.node.data_dir)?;
        let mut roles = Self { control: None, worker: None, certificates: Certificates::default() };
        if config.has_role(Role::Control) {
            super::misplaced_data::check(config, args.bootstrap)?;
            let control = match roles.start_control(config, args.bootstrap, upgrades).await? {
                Err(error @ StartError::Quarantined { .. }) => {
                    tracing::error!(%error, "this control node's data is corrupt");
                    roles.start_control(config, None, upgrades).await??
                }
                started => started?,
            };
            tracing::info!(
                node = %control.node_id(), name = config.node.name, cluster = config.cluster.name,
                listen = format_listen_addresses(&control), api = format_api_addresses(&control, config.api.tls), "control node started"
            );
            if let Some(socket) = control.api_socket() {
                running::announce_control(control.node_id(), socket);
            }
            roles.control = Some(control);
        }
        if config.has_role(Role::Worker) {
            let options = longshore_worker::Options { settings, ..worker_options(config, upgrades.clone())? };
            roles.certificates.watch_client(&options.dial.tls);
            match Worker::start(options).await {
                Ok(worker) => {
                    let name = &config.node.name;
                    let cluster = &config.cluster.name;
                    tracing::info!(node = %worker.node_id(), name, cluster, "worker started");
                    if let Some(socket) = worker.socket() {
                        running::announce_worker(worker.node_id(), socket);
                    }
                    roles.worker = Some(worker);
                }
                Err(error) => {
                    roles.stop(super::SHUTDOWN_TIMEOUT, ControlOnStop::Stay).await;
                    return Err(error.into());
                }
            }
        }
        Ok(roles)
    }

    /// Makes one attempt to start the control role. The outer error is a configuration error.
    async fn start_control(
        &mut self,
        config: &Config,
        bootstrap: Option<BootstrapMode>,
        upgrades: &Upgrader,
    ) -> anyhow::Result<Result<ControlNode, StartError>> {
        let options = control_options(config, bootstrap, upgrades.clone())?;
        self.certificates.watch_server(options.listen.iter().filter_map(|listen| listen.options.tls.as_ref()));
        self.certificates.watch_server(options.api_tls.as_ref());
        self.certificates.watch_client(&options.dial.tls);
        Ok(ControlNode::start(options).await)
    }

    pub(super) const fn worker(&self) -> Option<&Worker> {
        self.worker.as_ref()
    }

    /// Resolves when every role has connected to the cluster.
    pub(super) async fn connected(&self) {
        if let Some(control) = &self.control {
            control.wait_until_caught_up().await;
        }
        if let Some(worker) = &self.worker {
            worker.connected().await;
        }
    }

    /// Returns the length of the shortest lease that would expire if this process stayed down.
    pub(super) fn shortest_dependent_lease(&self) -> Option<LeaseLength> {
        let worker = self.worker.as_ref().and_then(Worker::shortest_lease);
        worker.into_iter().chain(self.control.as_ref().and_then(ControlNode::shortest_lease_at_risk)).min()
    }

    /// Makes the worker leave its tasks running when it stops.
    pub(super) fn keep_tasks(&mut self) {
        if let Some(worker) = &mut self.worker {
            worker.keep_tasks();
        }
    }

    /// Waits until a role stops for a reason other than a signal.
    pub(super) async fn stopped(&self) -> ExitReason {
        let control = async {
            match &self.control {
                Some(control) => control.stopped().await,
                None => pending().await,
            }
        };
        let worker = async {
            match &self.worker {
                Some(worker) => worker.stopped().await,
                None => pending().await,
            }
        };
        tokio::select! {
            error = self.certificates.run_reload_loop() => ExitReason::Failed(format!("certificates are no longer reloaded: {error}")),
            reason = control => match reason {
                StopReason::Left => ExitReason::Left,
                reason => ExitReason::Failed(format!("the control node has stopped: {reason}")),
            },
            () = worker => ExitReason::Failed("the worker has stopped; see its log for details".to_owned()),
        }
    }

    /// Stops the worker first, because it may still need the control node.
    pub(super) async fn stop(&self, deadline: Duration, on_stop: ControlOnStop) {
        if let Some(worker) = &self.worker {
            worker.stop(deadline).await;
        }
        let Some(control) = &self.control else { return };
        if on_stop == ControlOnStop::Leave
            && let Err(failure) = control.leave().await
        {
            tracing::warn!(%failure, "this control node could not leave the cluster; stopping anyway, so it remains a member");
        }
        control.stop(deadline).await;
    }
}

/// Formats the listen addresses for the log.
fn format_listen_addresses(control: &ControlNode) -> String {
    let addresses = control.listen_addresses();
    let urls: Vec<String> = addresses.iter().map(|(transport, address)| format!("{transport}://{address}")).collect();
    urls.join(" ")
}

/// Formats the API addresses as `--api` accepts them.
fn format_api_addresses(control: &ControlNode, tls: ApiTls) -> String {
    let scheme = if tls == ApiTls::On { "https" } else { "http" };
    let address = |address: &ApiListen| match address {
        ApiListen::Tcp(address) => format!("{scheme}://{address}"),
        // Use an absolute path, because the CLI may run in a different working directory.
        ApiListen::Unix(path) => {
            let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            format!("unix://{}", path.display())
        }
    };
    control.api_addresses().iter().map(address).collect::<Vec<_>>().join(" ")
}
