//! `longshore run`: loads the configuration, starts the node's roles, and stops them on a signal or a fatal error.
//!
//! The control role starts first and stops last. A second signal exits immediately. After an upgrade, the process execs
//! the new binary.

mod allocator;
mod certificates;
pub(crate) mod descriptors;
mod installed;
mod last_good;
mod misplaced_data;
mod options;
mod proxy;
mod roles;
mod signals;
pub(crate) mod systemd;
mod upgrade;

pub(crate) use options::{
    RELEASE, check_certificates, control_options, create_private_dir, dial_options, load, resolver_options,
    worker_options,
};
pub(crate) use signals::Signals;

use crate::args::local::{Run, UpgradePhase};
use crate::error::{CliError, Exit};
use last_good::Loaded;
use longshore_config::ControlOnStop;
use longshore_upgrade::{BinaryStore, Upgrader};
use longshore_wire::Role;
use roles::{ExitReason, Roles};
use std::convert::Infallible;
use std::time::Duration;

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
    let loaded = upgrade::exec_upgraded_or_load_config(args)?;
    let config = &loaded.config;
    let binaries = BinaryStore::new(&config.node.data_dir);
    match args.upgrade {
        Some(UpgradePhase::Try) => return upgrade::supervise_trial(&binaries, config, None).await,
        Some(UpgradePhase::TryBriefly) => {
            return upgrade::supervise_trial(&binaries, config, Some(args.upgrade_lease.unwrap_or_default())).await;
        }
        Some(UpgradePhase::Prove | UpgradePhase::Run) => installed::link_runtime(&config.node.data_dir, args.upgrade),
        None => {}
    }
    let upgrades = if config.node.upgrade {
        Upgrader::new(binaries.clone())
    } else {
        Upgrader::disabled("the configuration disables upgrades (node.upgrade = false)")
    };
    // Workers keep the limit, because their tasks would inherit it and some programs still use select(2).
    if config.has_role(Role::Control) {
        descriptors::raise_open_file_limit();
    }
    allocator::return_freed_memory(config.has_role(Role::Control));
    let mut signals = Signals::new()?;
    let starting = Roles::start(&loaded, args, &upgrades);
    let mut roles = tokio::select! {
        roles = starting => roles?,
        signal = signals.wait_for_shutdown() => return Err(CliError::new(Exit::Failed, format!("received {signal} while starting")).into()),
    };
    systemd::notify(systemd::READY);
    let exit_reason = tokio::select! {
        biased;
        signal = signals.wait_for_shutdown() => {
            tracing::info!(signal, "stopping; send a second signal to exit immediately");
            None
        }
        end = roles.stopped() => Some(end),
        never = keep_good_config(&loaded, &roles) => match never {},
        () = wait_for_replacement(args.upgrade, &roles, &upgrades, &binaries) => Some(ExitReason::Replaced),
    };
    let lease = roles.shortest_dependent_lease();
    if !matches!(exit_reason, Some(ExitReason::Failed(_))) {
        binaries.reset_start_count();
    }
    if let Some(ExitReason::Replaced) = exit_reason {
        roles.keep_tasks();
    } else {
        systemd::notify(systemd::STOPPING);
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
        Some(ExitReason::Replaced) if args.upgrade != Some(UpgradePhase::Prove) => Err(upgrade::exec_supervisor(lease)),
        Some(ExitReason::Left | ExitReason::Replaced) | None => {
            tracing::info!("stopped");
            Ok(())
        }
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
async fn keep_good_config(loaded: &Loaded, roles: &Roles) -> Infallible {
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
