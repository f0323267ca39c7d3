//! The worker's systemd service, which `join` enables and starts.

use anyhow::Context as _;
use longshore_cli::args::Globals;
use longshore_cli::args::token::SYSTEM_CONFIG_DIR;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::sanitize;
use longshore_cli::running;
use longshore_worker::stored_node_id;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::time::sleep;

/// The systemd service that the package installs.
pub(super) const NAME: &str = "longshore-worker";
/// Interval between checks of whether the new worker has connected.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether the service is installed, and reads its configuration from this directory.
pub(super) fn is_installed(dir: &Path) -> bool {
    let has_unit = |dir: &&str| Path::new(dir).join(format!("{NAME}.service")).exists();
    dir == Path::new(SYSTEM_CONFIG_DIR)
        && ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"].iter().any(has_unit)
}

/// Whether the service is installed and systemd is running, which it is not in the chroot of an image.
pub(super) fn can_start(dir: &Path) -> bool {
    is_installed(dir) && Path::new("/run/systemd/system").is_dir()
}

/// Enables the service in an image. Some distributions reset all services to their presets at the first boot.
pub(super) async fn enable_in_image() -> anyhow::Result<()> {
    let preset = Path::new("/etc/systemd/system-preset/10-longshore.preset");
    let dir = preset.parent().unwrap_or(preset);
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(preset, format!("enable {NAME}.service\n")));
    written.with_context(|| format!("cannot write {}", preset.display()))?;
    systemctl("enable").await
}

/// Runs `systemctl VERB` on the service.
pub(super) async fn systemctl(verb: &str) -> anyhow::Result<()> {
    let result = Command::new("systemctl").args([verb, NAME]).output().await.context("cannot run systemctl")?;
    if result.status.success() {
        return Ok(());
    }
    let stderr = sanitize(String::from_utf8_lossy(&result.stderr).trim());
    let message = format!("cannot {verb} the service {NAME}: {stderr}; see `journalctl -u {NAME}` for details");
    Err(CliError::new(Exit::Failed, message).into())
}

/// Waits until the worker with this data directory has connected to the cluster.
pub(super) async fn wait_connected(globals: &Globals, data_dir: &Path, deadline: Instant) -> Result<(), CliError> {
    while !is_connected(globals, data_dir).await {
        if Instant::now() > deadline {
            let message = format!(
                "the service {NAME} is running, but is not connected to the cluster yet; see `journalctl -u {NAME}` for details"
            );
            return Err(CliError::new(Exit::TimedOut, message));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn is_connected(globals: &Globals, data_dir: &Path) -> bool {
    let Some(node) = stored_node_id(data_dir) else { return false };
    for socket in running::worker_sockets() {
        let Ok(client) = longshore_cli::client::worker_client(globals, Some(&socket)).await else { continue };
        let worker = client.call(longshore_api::nodes::WORKER, []).await.unwrap_or_default();
        if worker.id == node.to_string() && worker.connected {
            return true;
        }
    }
    false
}
