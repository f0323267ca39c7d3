//! Follows a change of settings, a reboot or the trial of a binary. Its request is idempotent, so every owner repeats it
//! until it has ended.

use super::{ACK_TIMEOUT, JobRunner, RETRY_DELAY, Verdict, is_worth_retrying};
use crate::clock::now_ms;
use crate::workers::AttachedSession;
use longshore_problems::maintenance::{self, Recovery};
use longshore_state::gate::{RebootGate, Wait};
use longshore_state::queue::{Action, Clearance, End, Machine, QueueCommand};
use longshore_wire::maintenance::{Configure, MAX_REBOOT_CHECK_BYTES, Progress, Reboot, RebootCheck, RebootOptions};
use longshore_wire::{Code, Failure, NodeId, Outcome, class, decode, encode};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a worker may take to return after a trial of its settings or its binary. Its line may fail just then.
const TRIAL_DEADLINE: Duration = Duration::from_mins(15);
/// How long the tasks must stay healthy after a reboot. It equals a rollout's default.
const MIN_HEALTHY: Duration = Duration::from_secs(10);
/// New settings have failed once a new problem has lasted this long.
const SETTINGS_PATIENCE: Duration = Duration::from_secs(30);
/// The pause between two requests over the same session.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A closed window is checked at least this often, because the worker's clock or time zone may change.
const MAX_WINDOW_WAIT: Duration = Duration::from_mins(10);
/// The pause while a machine waits for other control nodes.
const OBSTACLE_WAIT: Duration = Duration::from_secs(3);
/// The pause while a machine waits for the repair of another one's task.
const REPAIR_WAIT: Duration = Duration::from_secs(30);

impl JobRunner {
    /// Asks the worker whether its reboot may begin, and keeps what it says of its machine. The error is when to ask again.
    pub(super) async fn check_reboot(
        &mut self,
        attached: &AttachedSession,
        options: &RebootOptions,
        is_cleared: bool,
    ) -> Result<(), Duration> {
        let reply = attached.session.request(class::REBOOT_CHECK, encode(options), ACK_TIMEOUT).await;
        let reply = reply.ok().filter(|reply| reply.len() <= MAX_REBOOT_CHECK_BYTES);
        match reply.and_then(|reply| decode(&reply).ok()) {
            Some(RebootCheck::Open(_)) if !is_cleared => Err(REPAIR_WAIT),
            Some(RebootCheck::Open(baseline)) => {
                let controls = self.controls_under(&baseline.kernel_boot).await.ok_or(OBSTACLE_WAIT)?;
                let state = self.context.group.state();
                if state.queue().awaits_control_node(state.nodes(), self.job.worker, &controls) {
                    return Err(OBSTACLE_WAIT);
                }
                self.machine = Some(Arc::new(Machine { baseline, controls, health: None }));
                Ok(())
            }
            // Without a machine, the target ends at once.
            Some(RebootCheck::NotRequired) => Ok(()),
            Some(RebootCheck::Closed(wait_ms)) => {
                Err(Duration::from_millis(wait_ms).clamp(RETRY_DELAY, MAX_WINDOW_WAIT))
            }
            None => Err(POLL_INTERVAL),
        }
    }

    /// Asks the gate once more, because the checks since the dispatcher's question may have taken seconds.
    pub(super) fn renew_clearance(&self, earlier: Option<Clearance>) -> Result<Option<Arc<Clearance>>, Wait> {
        let (Some(earlier), state) = (earlier, self.context.group.state()) else { return Ok(None) };
        let clearance = RebootGate::around(&state, &earlier, now_ms()).clear(self.job.worker, &self.request.action)?;
        Ok(Some(Arc::new(clearance)))
    }

    /// Keeps what works on the machine, to judge it afterwards. The error is when to try again.
    pub(super) async fn record_health(&mut self) -> Result<(), Duration> {
        let state = self.context.group.state();
        let restarts_worker = matches!(self.request.action, Action::Configure { .. }) || self.machine.is_some();
        if !restarts_worker {
            return Ok(());
        }
        let scan = self.context.problems.scan(state.applied()).await.map_err(|_| POLL_INTERVAL)?.scan;
        // Nothing is known to work on a worker that has only just connected.
        if !scan.inputs.is_worker_connected(self.job.worker) {
            return Err(POLL_INTERVAL);
        }
        let machine = Arc::make_mut(self.machine.get_or_insert_default());
        machine.health = Some(maintenance::health(&scan, self.job.worker));
        machine.baseline.healthy.clear();
        Ok(())
    }

    /// Finds the control nodes whose kernel has this boot id. Returns `None` if a live one does not tell.
    async fn controls_under(&self, kernel_boot: &str) -> Option<Vec<NodeId>> {
        let state = self.context.group.state();
        let mut controls = Vec::new();
        for control in state.nodes().controls().filter(|control| control.alive) {
            let boot: String = if control.id == self.context.me {
                longshore_util::kernel::boot_id().unwrap_or_default()
            } else {
                decode(&self.context.peers.request(control.id, class::KERNEL_BOOT, "", ACK_TIMEOUT).await.ok()?).ok()?
            };
            controls.extend((boot == kernel_boot).then_some(control.id));
        }
        Some(controls)
    }

    /// Repeats the request over whichever session the worker has, until its reply is final or the deadline has passed.
    pub(super) async fn maintain(&self) -> Verdict {
        let deadline = match self.request.action {
            Action::Reboot { deadline_ms, .. } => Duration::from_millis(deadline_ms),
            _ => TRIAL_DEADLINE,
        };
        let mut last_report = None;
        let poll = async {
            let summary = loop {
                let Some(attached) = self.context.proxies.attached(self.job.worker) else {
                    last_report = None;
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                match self.request_progress(&attached).await {
                    Some(Progress::Done(summary)) => break summary,
                    Some(Progress::Failed(failure)) if is_worth_retrying(&failure) => return Verdict::Requeue,
                    Some(Progress::Failed(failure)) => return Verdict::Finish(End::Failed(failure)),
                    Some(Progress::Running(failure)) => last_report = Some(failure),
                    None => last_report = None,
                }
                let _ = timeout(POLL_INTERVAL, attached.session.closed()).await;
            };
            if matches!(self.request.action, Action::Configure { .. }) {
                self.commit(QueueCommand::KeepSettings { job: self.job }).await;
            }
            Verdict::Finish(self.await_recovery(summary, &mut last_report).await)
        };
        if let Ok(verdict) = timeout(deadline, poll).await {
            return verdict;
        }
        let mut failure =
            last_report.unwrap_or_else(|| Failure::unknown(Code::NotConnected, "the worker has not returned"));
        failure.message = format!("after {} s, {}", deadline.as_secs(), failure.message);
        Verdict::Finish(End::Failed(failure))
    }

    /// Judges the machine after its worker has reported `summary`. `last_report` is the failure if the deadline passes.
    async fn await_recovery(&self, summary: String, last_report: &mut Option<Failure>) -> End {
        let Some(before) = self.machine.as_ref().and_then(|machine| machine.health.as_ref()) else {
            return End::Succeeded(summary);
        };
        let is_reboot = matches!(self.request.action, Action::Reboot { .. });
        let failure = |fault: &str| Failure {
            outcome: Outcome::Done,
            ..Failure::new(Code::Internal, format!("{summary}, but {fault}"))
        };
        let min_healthy = if is_reboot && !before.working.is_empty() { MIN_HEALTHY } else { Duration::ZERO };
        let reported_at = Instant::now();
        let (mut healthy_since, mut broken_since) = (None, None);
        *last_report = Some(failure("its tasks have not stayed healthy"));
        loop {
            sleep(POLL_INTERVAL).await;
            let latest = self.context.problems.scan(0).await;
            let Some(latest) = latest.ok().filter(|it| it.scan.inputs.quorum && it.started >= reported_at) else {
                continue;
            };
            match maintenance::recovery(&latest.scan, self.job.worker, before) {
                Recovery::Complete { restarts } => {
                    broken_since = None;
                    healthy_since.take_if(|(_, earlier)| *earlier != restarts);
                    if latest.started - healthy_since.get_or_insert((latest.started, restarts)).0 >= min_healthy {
                        return End::Succeeded(summary);
                    }
                    *last_report = Some(failure("its tasks have not stayed healthy"));
                }
                Recovery::Pending(fault) => {
                    (healthy_since, broken_since) = (None, None);
                    *last_report = Some(failure(&fault));
                }
                // After a boot, services may fail until those that they depend on are up.
                Recovery::Broken(fault)
                    if is_reboot || broken_since.get_or_insert(latest.started).elapsed() < SETTINGS_PATIENCE =>
                {
                    healthy_since = None;
                    *last_report = Some(failure(&fault));
                }
                Recovery::Broken(fault) | Recovery::Failed(fault) => return End::Failed(failure(&fault)),
            }
        }
    }

    /// Sends the request once. Returns `None` without a reply.
    async fn request_progress(&self, attached: &AttachedSession) -> Option<Progress> {
        let (job, caller) = (self.job.id, self.request.who.clone());
        let (class, body) = match &self.request.action {
            Action::Configure { set, unset } => {
                let Some(passwords) = self.unseal_settings() else {
                    let reason = "the key that encrypts the proxy's password is missing; set proxy.url again";
                    return Some(self.refusal(attached, Code::NotFound, reason.to_owned()));
                };
                let set = set.clone().into_iter().chain(passwords).collect();
                let request = Configure { job, caller, set, unset: unset.clone() };
                (class::CONFIGURE, attached.session.peer().key.seal(&encode(&request)))
            }
            Action::Reboot { options, .. } if options.if_required && self.machine.is_none() => {
                return Some(Progress::Done("no reboot is required".to_owned()));
            }
            Action::Reboot { options, .. } => {
                let baseline = self.machine.as_ref()?.baseline.clone();
                (class::REBOOT, encode(&Reboot { job, caller, options: options.clone(), baseline }))
            }
            Action::Upgrade => return self.request_trial(attached).await,
            Action::Exec { .. } | Action::File { .. } => return None,
        };
        decode(&attached.session.request(class, body, ACK_TIMEOUT).await.ok()?).ok()
    }

    /// The request cannot be sent. If the worker has restarted since the start, an earlier one may have caused that.
    fn refusal(&self, attached: &AttachedSession, code: Code, reason: String) -> Progress {
        Progress::Failed(if attached.boot == self.boot {
            Failure::new(code, reason)
        } else {
            Failure::unknown(code, reason)
        })
    }

    fn unseal_settings(&self) -> Option<BTreeMap<String, String>> {
        let Some(sealed) = &self.request.sealed else { return Some(BTreeMap::new()) };
        decode(&self.context.secret_keys.unseal(sealed)?).ok()
    }
}
