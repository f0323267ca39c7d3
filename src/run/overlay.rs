//! Stores the overlay that `node configure` has set, and tries each change of it.
//!
//! ```text
//! serving ─ exec ─▶ on trial ─┬─ the owner's request arrives ─▶ serving, with the new overlay
//!                             └─ error or timeout ─ exec ─────▶ serving, with the old one
//! ```
//!
//! Only the process that was started for a trial uses the new overlay, so a crash or a power cut reverts it. Tasks keep
//! running, as in an upgrade.

mod record;

pub(crate) use record::{read_overlay, remove_from_overlay};

use super::last_good::Loaded;
use super::options::load_files;
use super::probe::{check_way, uris_to_prove};
use super::upgrade::{LEASE_LIMIT_HINT, trial_limit};
use anyhow::Context as _;
use longshore_cli::args::local::UpgradePhase;
use longshore_cli::output::format_duration;
use longshore_config::{Config, Overlay};
use longshore_upgrade::Upgrader;
use longshore_wire::Runtime;
use longshore_wire::maintenance::{Configure, Progress};
use longshore_wire::task::TaskSpec;
use longshore_wire::{ClusterUri, Code, Failure, Outcome, Role};
use longshore_worker::{SettingsRequest, Worker};
use record::{Record, Trial, TrialState};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

/// A trial lasts for this many connect timeouts at most. Nobody can reach the worker meanwhile.
const TRIAL_CONNECT_TIMEOUTS: u32 = 10;
/// A file that a setting names may be a pipe, or on a mount that hangs.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The overlay of this process.
pub(super) struct Overlays {
    config_file: PathBuf,
    /// `None` if `node.data_dir` is invalid, in which case the node does not start.
    data_dir: Option<PathBuf>,
    /// Set while this process is on trial, with the time at which that began.
    trial: Option<(Trial, Instant)>,
}

impl Overlays {
    pub(super) fn open(config_file: &Path, phase: Option<UpgradePhase>) -> Self {
        let data_dir = longshore_config::read_data_dir(config_file, super::options::environment());
        let trial = match data_dir.as_deref().and_then(|dir| Record::read(dir).ok()?.last) {
            Some((_, TrialState::Pending(trial))) if phase == Some(UpgradePhase::Configure) => {
                Some((trial, Instant::now()))
            }
            _ => None,
        };
        Self { config_file: config_file.to_owned(), data_dir, trial }
    }

    /// The overlay with which this process runs.
    pub(super) fn active(&self) -> anyhow::Result<Overlay> {
        match (&self.trial, &self.data_dir) {
            (Some((trial, _)), _) => Ok(trial.overlay.clone()),
            (None, Some(data_dir)) => read_overlay(data_dir),
            (None, None) => Ok(Overlay::default()),
        }
    }

    pub(super) fn config_file(&self) -> &Path {
        &self.config_file
    }

    pub(super) const fn is_on_trial(&self) -> bool {
        self.trial.is_some()
    }

    /// The only URIs that may carry the trial's session, if the way to the cluster has changed.
    pub(super) fn trial_uris(&self) -> Option<Vec<ClusterUri>> {
        self.trial.as_ref()?.0.uris.clone()
    }

    /// Fails a trial whose new address is unavailable. The worker itself would keep trying to bind it.
    pub(super) fn check_site_listen(&self) -> anyhow::Result<()> {
        if let Some(address) = self.trial.as_ref().and_then(|(trial, _)| trial.site_listen) {
            TcpListener::bind(address).with_context(|| format!("worker.site_listen: cannot listen on {address}"))?;
        }
        Ok(())
    }

    /// Ends the trial as failed. Returns false if there is none.
    pub(super) fn reject(&mut self, reason: &str) -> bool {
        let (Some(_), Some(data_dir)) = (self.trial.take(), &self.data_dir) else { return false };
        tracing::error!(reason, "the new settings have failed; reverting them");
        if let Err(error) = Record::end_trial(data_dir, TrialState::Failed(reason.to_owned())) {
            tracing::warn!(%error, "cannot store why the settings were reverted");
        }
        true
    }

    /// Answers the owner's requests until the process must restart for a trial. The error is why its own has failed.
    pub(super) async fn serve(
        &mut self,
        mut requests: mpsc::Receiver<SettingsRequest>,
        node: Node<'_>,
    ) -> Result<(), String> {
        loop {
            let received = match &self.trial {
                Some((trial, started)) => match timeout_at(*started + trial.limit, requests.recv()).await {
                    Ok(received) => received,
                    Err(_) => return Err(describe_timeout(trial, node.worker)),
                },
                None => requests.recv().await,
            };
            let Some((request, reply)) = received else { return std::future::pending().await };
            let progress = match self.answer(&request, &node).await {
                Ok(Some(progress)) => progress,
                Ok(None) => return Ok(()),
                Err(error) if self.is_on_trial() => return Err(format!("{error:#}")),
                Err(error) => Progress::Failed(Failure::new(Code::Invalid, format!("{error:#}"))),
            };
            // The owner repeats a request whose reply is lost.
            let _ = reply.send(progress);
        }
    }

    /// Returns the reply to a request, or `None` once its trial is stored.
    async fn answer(&mut self, request: &Configure, node: &Node<'_>) -> anyhow::Result<Option<Progress>> {
        let config = &node.loaded.config;
        let mut record = Record::read(&config.node.data_dir)?;
        let refusal = |code, reason: &str| Ok(Some(Progress::Failed(Failure::new(code, reason))));
        if let Some((_, state)) = record.last.as_ref().filter(|(job, _)| *job == request.job) {
            if !self.is_on_trial() {
                return Ok(Some(outcome(state)));
            }
            Record::end_trial(&config.node.data_dir, TrialState::Passed)?;
            self.trial = None;
            node.loaded.mark_good();
            tracing::info!("the new settings have passed their trial");
            return Ok(Some(outcome(&TrialState::Passed)));
        }
        if let Some(reason) = node.upgrades.disabled_reason() {
            return refusal(Code::Forbidden, &format!("the worker cannot be configured remotely: {reason}"));
        }
        if config.has_role(Role::Control) {
            return refusal(Code::Unsupported, "this process is also a control node; edit its file, and restart it");
        }
        if self.is_on_trial() || node.upgrades.is_trial_in_progress() {
            return refusal(Code::Busy, "another trial is in progress");
        }
        let keys: Vec<_> = request.set.keys().chain(&request.unset).map(String::as_str).collect();
        tracing::info!(target: "longshore::audit", who = request.caller, keys = keys.join(","), "audit: configure");
        let overlay = record.changed_overlay(&config.node.data_dir, request)?;
        let candidate = self.validate(overlay.clone(), request).await?;
        if let Some(worker) = node.worker {
            check_tasks(&worker.startable_specs().await?, config, &candidate)?;
        }
        // A trial relies on the old settings, whose certificate or proxy password may have changed since the session began.
        if check_way(config, config).await.is_err() {
            let reason = "the worker could not reconnect with its old settings, nor can it with the new ones";
            check_way(config, &candidate).await.context(reason)?;
        }
        let lease_limit = trial_limit(node.worker.and_then(Worker::shortest_lease));
        // The new limit applies, so that one which no later trial could meet fails its own.
        let own_limit = candidate
            .timers
            .upgrade_grace
            .min(candidate.timers.connect_timeout.max(config.timers.connect_timeout) * TRIAL_CONNECT_TIMEOUTS);
        let trial = Trial {
            overlay,
            limit: own_limit.min(lease_limit),
            is_limited_by_lease: lease_limit < own_limit,
            uris: uris_to_prove(config, &candidate),
            site_listen: if request.set.contains_key("worker.site_listen") {
                candidate.worker.site_listen
            } else {
                None
            },
        };
        record.last = Some((request.job, TrialState::Pending(trial)));
        record.write(&config.node.data_dir)?;
        Ok(None)
    }

    /// Returns the configuration with which the trial will start.
    async fn validate(&self, overlay: Overlay, request: &Configure) -> anyhow::Result<Config> {
        let file = self.config_file.clone();
        let load = move || Loaded::new(&file, overlay, Some(UpgradePhase::Configure), || load_files(&file));
        let loaded = timeout(VALIDATION_TIMEOUT, longshore_spawn::spawn_blocking(load)).await;
        let config =
            loaded.map_err(|_| anyhow::anyhow!("timed out reading the files that the settings name"))???.config;
        if request.set.contains_key("worker.runtimes")
            && let Some(name) = config.worker.runtimes.iter().find(|name| matches!(name, Runtime::Other(_)))
        {
            anyhow::bail!("worker.runtimes: '{name}' is none of {}", Runtime::join(&Runtime::BUILT_IN, ", "));
        }
        Ok(config)
    }
}

/// The running node whose settings are changed.
pub(super) struct Node<'a> {
    pub(super) loaded: &'a Loaded,
    pub(super) worker: Option<&'a Worker>,
    pub(super) upgrades: &'a Upgrader,
}

/// Fails if a task could not start again. A list is easily replaced by mistake, and running tasks would not show that.
fn check_tasks(specs: &[TaskSpec], old: &Config, new: &Config) -> anyhow::Result<()> {
    for spec in specs {
        let drops_runtime = old.worker.runtimes.contains(&spec.runtime) && !new.worker.runtimes.contains(&spec.runtime);
        let is_dropped = |user: &&String| old.worker.users.contains(user) && !new.worker.users.contains(user);
        for (key, dropped) in [
            ("worker.runtimes", drops_runtime.then(|| spec.runtime.name())),
            ("worker.users", spec.settings.user.as_ref().filter(is_dropped).map(String::as_str)),
        ] {
            if let Some(name) = dropped {
                anyhow::bail!(
                    "{key}: tasks here need '{name}'; keep it in the list, or stop '{}' first",
                    spec.instance
                );
            }
        }
    }
    Ok(())
}

/// The reply about a trial that this process is not in.
fn outcome(state: &TrialState) -> Progress {
    let reason = match state {
        TrialState::Passed => return Progress::Done("the new settings are in effect".to_owned()),
        TrialState::Pending(_) => "the worker was stopped during their trial",
        TrialState::Failed(reason) => reason,
    };
    let failure = Failure::new(Code::Internal, format!("the settings were reverted: {reason}"));
    Progress::Failed(Failure { outcome: Outcome::Done, ..failure })
}

fn describe_timeout(trial: &Trial, worker: Option<&Worker>) -> String {
    let limit = format_duration(trial.limit);
    let hint = if trial.is_limited_by_lease { LEASE_LIMIT_HINT } else { "" };
    match worker.and_then(Worker::connection_error) {
        Some(error) => format!("not connected after {limit}{hint}: {error}"),
        None => format!("the cluster has not confirmed them within {limit}{hint}"),
    }
}
