//! `longshore run`: loads the configuration, starts the node's roles, and stops them on a signal or a fatal error.
//!
//! The control role starts first and stops last. A second signal exits immediately. After an upgrade or a change of
//! settings, the process execs itself.

pub(crate) mod allocator;
mod certificates;
mod descriptors;
mod installed;
mod last_good;
mod misplaced_data;
mod options;
mod overlay;
mod probe;
mod proxy;
mod roles;
mod signals;
pub(crate) mod systemd;
mod upgrade;

pub(crate) use options::{
    RELEASE, check_certificates, control_options, create_private_dir, dial_options, load, load_files, login_providers,
    resolver_options, worker_options,
};
pub(crate) use overlay::{read_overlay, remove_from_overlay};
pub(crate) use signals::Signals;

use last_good::Loaded;
use longshore_cli::args::local::{Run, UpgradePhase};
use longshore_cli::error::{CliError, Exit};
use longshore_config::ControlOnStop;
use longshore_upgrade::{BinaryStore, Upgrader};
use longshore_wire::Role;
use longshore_wire::maintenance::WorkerSettings;
use longshore_worker::{SettingsOptions, SettingsRequest};
use overlay::Overlays;
use roles::{ExitReason, Roles};
use std::time::Duration;
use tokio::sync::mpsc;

/// Timeout for a graceful shutdown, besides the time that tasks take to stop.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// An upgraded binary that is still running this long after connecting is not in a crash loop.
const STABLE_AFTER_CONNECT: Duration = Duration::from_secs(30);
/// After this much uptime, an upgraded binary counts as stable even if it has never connected, so that power cuts at
/// an offline site do not count as crashes.
const STABLE_AFTER_OFFLINE: Duration = Duration::from_mins(15);

/// Runs `longshore run`: starts the configured roles, and runs until a signal, a failure or an upgrade.
pub(crate) async fn run(args: &Run) -> anyhow::Result<()> {
    upgrade::reap_children();
    let mut overlays = Overlays::open(&args.config.file, args.upgrade);
    match run_phase(args, &mut overlays).await {
        Err(error) if overlays.reject(&format!("{error:#}")) => Err(upgrade::exec_self(UpgradePhase::Revert)),
        result => result,
    }
}

/// Loads the configuration, and supervises a new binary or runs the roles.
async fn run_phase(args: &Run, overlays: &mut Overlays) -> anyhow::Result<()> {
    let loaded = upgrade::exec_upgraded_or_load_config(args, overlays)?;
    let config = &loaded.config;
    let binaries = BinaryStore::new(&config.node.data_dir);
    match args.upgrade {
        Some(UpgradePhase::Try) => return upgrade::supervise_trial(&binaries, config, None).await,
        Some(UpgradePhase::TryBriefly) => {
            return upgrade::supervise_trial(&binaries, config, Some(args.upgrade_lease.unwrap_or_default())).await;
        }
        Some(_) => installed::link_runtime(&config.node.data_dir, args.upgrade),
        None => {}
    }
    // Workers keep the limit, because their tasks would inherit it and some programs still use select(2).
    if config.has_role(Role::Control) {
        descriptors::raise_open_file_limit();
    }
    allocator::return_freed_memory(config.has_role(Role::Control));
    overlays.check_site_listen()?;
    run_roles(args, &loaded, &binaries, overlays).await
}

async fn run_roles(args: &Run, loaded: &Loaded, binaries: &BinaryStore, overlays: &mut Overlays) -> anyhow::Result<()> {
    let config = &loaded.config;
    let upgrades = if config.node.upgrade {
        Upgrader::new(binaries.clone())
    } else {
        Upgrader::disabled("the configuration disables upgrades (node.upgrade = false)")
    };
    let mut signals = Signals::new()?;
    let (changes, change_requests) = mpsc::channel(1);
    let starting = Roles::start(loaded, args, &upgrades, settings_options(loaded, overlays, changes));
    let mut roles = tokio::select! {
        roles = starting => roles?,
        signal = signals.wait_for_shutdown() => {
            let message = format!("received {signal} while starting");
            overlays.reject(&message);
            return Err(CliError::new(Exit::Failed, message).into());
        }
    };
    systemd::notify(systemd::READY);
    let node = overlay::Node { loaded, worker: roles.worker(), upgrades: &upgrades };
    let is_on_trial = overlays.is_on_trial();
    let exit_reason = tokio::select! {
        biased;
        signal = signals.wait_for_shutdown() => {
            tracing::info!(signal, "stopping; send a second signal to exit immediately");
            None
        }
        end = roles.stopped() => Some(end),
        never = keep_good_config(loaded, &roles), if !is_on_trial => match never {},
        () = wait_for_replacement(args.upgrade, &roles, &upgrades, binaries) => Some(ExitReason::Replaced),
        result = overlays.serve(change_requests, node) => Some(result.map_or_else(ExitReason::Failed, |()| ExitReason::Reconfigured)),
    };
    let lease = roles.shortest_dependent_lease();
    if !matches!(exit_reason, Some(ExitReason::Failed(_))) {
        binaries.reset_start_count();
    }
    match exit_reason {
        Some(ExitReason::Replaced | ExitReason::Reconfigured) => roles.keep_tasks(),
        Some(ExitReason::Failed(_)) if overlays.is_on_trial() => roles.keep_tasks(),
        _ => systemd::notify(systemd::STOPPING),
    }
    // A node leaves the cluster only on a signal, never after an error.
    let on_stop = if exit_reason.is_none() { config.control.on_stop } else { ControlOnStop::Stay };
    tokio::select! {
        () = roles.stop(SHUTDOWN_TIMEOUT, on_stop) => {}
        signal = signals.wait_for_second_signal() => {
            tracing::warn!(signal, "exiting immediately; tasks may still be running");
            force_exit();
        }
    }
    match exit_reason {
        Some(ExitReason::Failed(error)) => Err(CliError::new(Exit::Failed, error).into()),
        Some(ExitReason::Reconfigured) if !upgrades.is_trial_in_progress() => {
            Err(upgrade::exec_self(UpgradePhase::Configure))
        }
        Some(ExitReason::Replaced | ExitReason::Reconfigured) if args.upgrade != Some(UpgradePhase::Prove) => {
            Err(upgrade::exec_supervisor(lease))
        }
        _ => {
            tracing::info!("stopped");
            Ok(())
        }
    }
}

fn settings_options(loaded: &Loaded, overlays: &Overlays, changes: mpsc::Sender<SettingsRequest>) -> SettingsOptions {
    let overlay = loaded.overlay.describe(&loaded.config);
    if !overlay.is_empty() {
        let keys = Vec::from_iter(overlay.keys().map(String::as_str)).join(",");
        tracing::info!(keys, "`longshore node configure` has set these keys, which overrides the files");
    }
    SettingsOptions {
        shown: WorkerSettings { effective: loaded.config.describe_access(), overlay },
        error: loaded.error.clone(),
        trial_uris: overlays.trial_uris(),
        changes: Some(changes),
        check_restart: Some(probe::restart_check(overlays.config_file(), &loaded.config)),
    }
}

/// Resolves when this binary should be replaced: an upgrade was requested, or this process's trial run as a newly
/// upgraded binary is over.
async fn wait_for_replacement(phase: Option<UpgradePhase>, roles: &Roles, upgrades: &Upgrader, binaries: &BinaryStore) {
    match phase {
        Some(UpgradePhase::Prove) => upgrade::report_to_supervisor(roles.connected()).await,
        _ => tokio::select! {
            () = upgrades.restart_requested() => {}
            () = wait_until_stable(roles) => {
                binaries.reset_start_count();
                upgrades.restart_requested().await;
            }
        },
    }
}

/// Stores the configuration as the last good one once the node has connected with it. Never returns.
async fn keep_good_config(loaded: &Loaded, roles: &Roles) -> ! {
    roles.connected().await;
    loaded.mark_good();
    std::future::pending().await
}

/// Waits until this binary has run long enough not to count as being in a crash loop.
async fn wait_until_stable(roles: &Roles) {
    if tokio::time::timeout(STABLE_AFTER_OFFLINE, roles.connected()).await.is_ok() {
        tokio::time::sleep(STABLE_AFTER_CONNECT).await;
    }
}

/// Exits immediately, without a graceful shutdown.
pub(crate) fn force_exit() -> ! {
    std::process::exit(Exit::Failed as i32)
}
