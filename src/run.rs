//! `longshore run`: loads the configuration, starts the node's roles, and stops them on a signal or a fatal error.
//!
//! The control role starts first and stops last. A second signal exits immediately. After an upgrade, the process execs
//! the new binary.

mod certificates;
mod descriptors;
mod installed;
mod options;
mod proxy;
mod roles;
mod signals;
mod systemd;
mod upgrade;

pub(crate) use options::{
    RELEASE, check_certificates, control_options, dial_options, load, make_folder, resolver, worker_options,
};
pub(crate) use signals::Signals;

use crate::args::local::{Run, UpgradePart};
use crate::error::{Exit, Failed};
use longshore_config::Parting;
use longshore_upgrade::{Programs, Upgrades};
use longshore_wire::Role;
use roles::{End, Roles};
use std::time::Duration;

/// Timeout for a graceful shutdown: ten seconds for tasks to exit, plus a margin for everything else.
pub(crate) const STOP_DEADLINE: Duration = Duration::from_secs(15);

/// An upgraded binary that is still running this long after connecting is not in a crash loop.
const STABLE: Duration = Duration::from_secs(30);
/// After this much uptime, an upgraded binary counts as stable even if it has never connected, so that power cuts at
/// an offline site do not count as crashes.
const STABLE_OFFLINE: Duration = Duration::from_mins(15);

pub(crate) async fn run(args: &Run) -> anyhow::Result<()> {
    upgrade::forget_children();
    let config = upgrade::hand_over_or_load(args)?;
    let programs = Programs::new(&config.node.data_dir);
    match args.upgrade {
        Some(UpgradePart::Try) => return upgrade::try_new(&programs, &config, None).await,
        Some(UpgradePart::TryBriefly) => {
            return upgrade::try_new(&programs, &config, Some(args.upgrade_lease.unwrap_or_default())).await;
        }
        Some(UpgradePart::Prove | UpgradePart::Run) => installed::link_runtime(&config.node.data_dir, args.upgrade),
        None => {}
    }
    let upgrades = if config.node.upgrade {
        Upgrades::new(programs.clone())
    } else {
        Upgrades::refused("its configuration disables upgrades (node.upgrade = false)")
    };
    // Workers keep the limit, because their tasks would inherit it and some programs still use select(2).
    if config.has_role(Role::Control) {
        descriptors::provide_descriptors();
    }
    let mut signals = Signals::new()?;
    let starting = Roles::start(&config, args, &upgrades);
    let mut roles = tokio::select! {
        roles = starting => roles?,
        signal = signals.wanted() => return Err(Failed::new(Exit::Failed, format!("received {signal} while starting")).into()),
    };
    systemd::tell(systemd::READY);
    let end = tokio::select! {
        biased;
        signal = signals.wanted() => {
            tracing::info!(signal, "stopping; send a second signal to exit immediately");
            None
        }
        end = roles.stopped() => Some(end),
        () = replaced(args.upgrade, &roles, &upgrades, &programs) => Some(End::Replaced),
    };
    let lease = roles.sustained_lease();
    if !matches!(end, Some(End::Fault(_))) {
        programs.forget_starts();
    }
    if let Some(End::Replaced) = end {
        roles.keep_tasks();
    } else {
        systemd::tell(systemd::STOPPING);
    }
    // A node leaves the cluster only on a signal, never after an error.
    let parting = if end.is_none() { config.control.on_stop } else { Parting::Stay };
    tokio::select! {
        () = roles.stop(STOP_DEADLINE, parting) => {}
        signal = signals.wanted_again() => {
            tracing::warn!(signal, "exiting immediately; tasks may still be running");
            end_now();
        }
    }
    match end {
        Some(End::Fault(error)) => Err(Failed::new(Exit::Failed, error).into()),
        Some(End::Replaced) if args.upgrade != Some(UpgradePart::Prove) => Err(upgrade::begin(lease)),
        Some(End::Left | End::Replaced) | None => {
            tracing::info!("stopped");
            Ok(())
        }
    }
}

/// Resolves when this binary should be replaced: an upgrade was requested, or this process's trial is over.
async fn replaced(part: Option<UpgradePart>, roles: &Roles, upgrades: &Upgrades, programs: &Programs) {
    match part {
        Some(UpgradePart::Prove) => upgrade::prove(roles.connected()).await,
        _ => tokio::select! {
            () = upgrades.wanted() => {}
            () = stable(roles) => {
                programs.forget_starts();
                upgrades.wanted().await;
            }
        },
    }
}

async fn stable(roles: &Roles) {
    if tokio::time::timeout(STABLE_OFFLINE, roles.connected()).await.is_ok() {
        tokio::time::sleep(STABLE).await;
    }
}

/// Exits immediately, without a graceful shutdown.
pub(crate) fn end_now() -> ! {
    std::process::exit(Exit::Failed as i32)
}
