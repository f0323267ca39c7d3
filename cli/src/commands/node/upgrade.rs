//! `longshore node upgrade`: sends a new binary to nodes, and restarts them with it.
//!
//! ```text
//! send the binary to all nodes ─▶ restart control nodes one by one, leader last ─▶ restart workers in waves
//! ```
//!
//! With several files, each node gets the one for its architecture. The order stays the same.
//!
//! Only this command tracks the overall progress. If it exits early, no further node is upgraded, and the upgrades in
//! progress complete on their own. Running it again resumes the rollout, because upgraded nodes report that they
//! already run the binary.

mod binaries;
mod queued;
mod selection;

use crate::args::node::Upgrade;
use crate::common::Remote;
use crate::common::fleet::ResponseStream;
use crate::common::fleet::Summary;
use crate::common::fleet::TransferProgress;
use crate::common::fleet::abbreviate_names;
use crate::common::fleet::node_label;
use crate::common::fleet::prefix_lines;
use crate::common::floor;
use crate::error::{CliError, Exit};
use crate::output::{self, Format, Progress};
use binaries::Binary;
use futures_util::future::{join_all, try_join_all};
use futures_util::{TryStreamExt as _, stream};
use longshore_api::cluster::{self, Member, MemberRole};
use longshore_api::files::UploadedFile;
use longshore_api::nodes::{self, Node, NodeQuery};
use longshore_api::requests::{NodeError, NodeResult};
use longshore_api::upgrades::{self, NodeUpgrade, UpgradeLine, UpgradePhase};
use longshore_api::{Code, Outcome};
use longshore_wire::level::SAFE_DEFAULTS;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::Duration;
use tokio::signal::ctrl_c;
use tokio::time::{Instant, sleep};

/// The idle timeout of the response stream while the nodes download the binary.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a node may take to come back with the new or the old binary. By default, the trial run of the new binary
/// takes at most 2 minutes.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait until the next control node can restart without breaking quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node to upgrade.
struct Target {
    id: String,
    name: String,
    is_control: bool,
    /// Whether its machine runs a control node and a worker.
    has_both_roles: bool,
    /// The CPU architecture, from the node's report or from its response to the probe.
    arch: Option<String>,
    /// The index of the node's binary in [`Rollout::uploads`], once one has been selected.
    upload_index: usize,
}

/// The state of a `longshore node upgrade` run, which replaces the binary on several nodes.
struct Rollout<'a> {
    remote: &'a Remote,
    /// The uploaded binaries. A file that no node needs is not uploaded.
    uploads: Vec<UploadedFile>,
    summary: Summary,
    /// The number of nodes that have failed, not counting unreachable ones.
    failures: usize,
    /// The number of failed nodes that is tolerated before the upgrade stops (`--max-failures`).
    max_failures: usize,
    /// The nodes that have received the binary and are waiting to be restarted.
    waiting: Vec<Target>,
}

/// Runs `longshore node upgrade`: sends the new binary to the selected nodes, and restarts them with it.
pub(crate) async fn upgrade(remote: &Remote, args: &Upgrade) -> anyhow::Result<()> {
    let (files, names) = args.files_and_nodes().map_err(CliError::usage)?;
    let level = floor::checked_level(&remote.api).await?;
    if args.queue && level < SAFE_DEFAULTS {
        let message = format!(
            "--queue needs feature level {SAFE_DEFAULTS}, and the cluster has {level}; first upgrade the control nodes, \
             and unpin the level with `longshore cluster level --release`"
        );
        return Err(CliError::new(Exit::Failed, message).into());
    }
    let mut targets = resolve_targets(remote, &names, args.selector.as_deref()).await?;
    let binaries = Binary::open_all(&files)?;
    if args.queue {
        return queued::add(remote, args, binaries, targets.into_values().collect()).await;
    }
    let mut rollout = Rollout {
        remote,
        uploads: Vec::new(),
        summary: Summary::with_noun("nodes", targets.len()),
        failures: 0,
        max_failures: args.max_failures,
        waiting: Vec::new(),
    };
    if binaries.len() > 1 {
        rollout.probe_architectures(&mut targets).await?;
    }
    let targets = rollout.upload(binaries, targets).await?;
    if targets.values().any(|node| node.is_control) {
        output::message(
            "note: the installed `longshore` command is not replaced; install the new version where you need its new commands",
        );
    }
    let run_result = tokio::select! {
        biased;
        _ = ctrl_c() => Err("stopped by Ctrl-C; upgrades in progress will complete on their own".to_owned()),
        result = rollout.run(targets, args) => result,
    };
    let Rollout { summary, waiting, .. } = rollout;
    let result = summary.finish(None, &[]);
    let Err(reason) = run_result else { return result };
    let remaining: Vec<String> = waiting.into_iter().map(|node| node.name).collect();
    let remaining =
        if remaining.is_empty() { String::new() } else { format!("; not started: {}", abbreviate_names(&remaining)) };
    output::message(&format!("{reason}{remaining}"));
    result.and(Err(CliError::with_code(Exit::Failed as u8).into()))
}

/// Resolves node names or a selector to the nodes to upgrade, keyed by id.
async fn resolve_targets(
    remote: &Remote,
    names: &[&str],
    selector: Option<&str>,
) -> anyhow::Result<HashMap<String, Target>> {
    let mut nodes = Vec::new();
    if names.is_empty() {
        let query = NodeQuery { selector: selector.map(str::to_owned), ..NodeQuery::default() };
        nodes = remote.api.call(nodes::LIST, []).query(&query).await?;
    }
    for node in names {
        let found = match remote.api.call(nodes::SHOW, [node]).await {
            Err(error) if Path::new(node).is_file() => {
                return Err(CliError::from(error)
                    .with_advice(&format!("if this is a file, specify it as ./{node}"))
                    .into());
            }
            found => found?,
        };
        // A name selects both roles of a machine, so that the quorum check covers its control node.
        if let Some(other) = &found.other_role
            && found.name.eq_ignore_ascii_case(node)
        {
            nodes.push(remote.api.call(nodes::SHOW, [&other.id]).await?);
        }
        nodes.push(found);
    }
    let target = |node: &Node| Target {
        id: node.id.clone(),
        name: output::sanitize(&node.name),
        is_control: node.is_control(),
        has_both_roles: node.other_role.is_some(),
        arch: binaries::reported_arch(node),
        upload_index: 0,
    };
    match nodes.as_slice() {
        [] => {
            let selector = output::sanitize(selector.unwrap_or_default());
            Err(CliError::new(Exit::NotFound, format!("no node matches `{selector}`")).into())
        }
        nodes => Ok(nodes.iter().map(target).map(|node| (node.id.clone(), node)).collect()),
    }
}

impl<'a> Rollout<'a> {
    /// Upgrades all targets.
    ///
    /// # Errors
    /// Returns the reason if the rollout stopped early.
    async fn run(&mut self, targets: HashMap<String, Target>, args: &Upgrade) -> Result<(), String> {
        self.distribute(targets).await.map_err(|error| error.to_string())?;
        self.check_max_failures("no node was restarted")?;
        while self.waiting.iter().any(|node| node.is_control) {
            let node = self.next_control_node().await?;
            self.restart_nodes(vec![node]).await;
            self.check_max_failures("no further nodes will be upgraded")?;
        }
        let batch = args.batch.size_for(self.waiting.len());
        while !self.waiting.is_empty() {
            let wave = self.waiting.drain(..batch.min(self.waiting.len())).collect();
            self.restart_nodes(wave).await;
            self.check_max_failures("no further waves will be started")?;
        }
        Ok(())
    }

    /// Fails if nodes are still waiting and more than `--max-failures` have failed. `consequence` ends the message.
    fn check_max_failures(&self, consequence: &str) -> Result<(), String> {
        if self.failures > self.max_failures && !self.waiting.is_empty() {
            return Err(format!(
                "{} failed, which exceeds --max-failures {}: {consequence}",
                self.failures, self.max_failures
            ));
        }
        Ok(())
    }

    /// Has every target download its binary and verify that it can run it.
    async fn distribute(&mut self, mut targets: HashMap<String, Target>) -> anyhow::Result<()> {
        if targets.is_empty() {
            return Ok(());
        }
        let sizes: Vec<String> = self.uploads.iter().map(|upload| output::format_size(upload.size)).collect();
        output::message(&format!("sending the binary ({}); each node verifies that it can run it", sizes.join(", ")));
        if targets.values().any(|node| !node.is_control) {
            output::message(
                "workers that need the whole binary may wait until a control node has compressed it, about 1 s per MB",
            );
        }
        let total = targets.values().map(|node| self.uploads[node.upload_index].size).sum();
        let mut progress = Progress::new("sending the binary", total);
        let mut received: Vec<TransferProgress> =
            self.uploads.iter().map(|upload| TransferProgress::new(upload.size)).collect();
        // Send all requests concurrently, because a control node discards an upload that is unused for 10 minutes.
        let requests =
            self.group_by_binary(targets.values()).map(|(upload, nodes)| self.request_upgrade(upload, nodes, false));
        let mut lines = stream::select_all(try_join_all(requests).await?.into_iter().map(|responses| {
            let next = async |mut responses: ResponseStream<'a, UpgradeLine>| {
                anyhow::Ok(responses.next().await?.map(|line| (line, responses)))
            };
            Box::pin(stream::try_unfold(responses, next))
        }));
        let mut releases = BTreeMap::new();
        while let Some(line) = lines.try_next().await? {
            let Some(target) = targets.get(&line.result.node) else { continue };
            releases.extend(line.release.as_deref().map(|release| (target.upload_index, output::sanitize(release))));
            received[target.upload_index].update(&line.result, line.received);
            progress.set(received.iter().map(|transfer| transfer.total_bytes).sum());
            if line.result.outcome.is_none() {
                continue;
            }
            progress.clear();
            let Some(target) = targets.remove(&line.result.node) else { continue };
            match line.state {
                Some(UpgradePhase::Ready | UpgradePhase::Trying) => self.waiting.push(target),
                _ => self.record_result(&line, line.result.error.as_ref().is_some_and(is_unreachable))?,
            }
        }
        self.waiting.sort_by(|a, b| a.name.cmp(&b.name));
        let releases: Vec<String> = releases.into_values().collect();
        let all_same_release = releases.iter().all(|release| *release == releases[0]);
        anyhow::ensure!(
            all_same_release,
            "the files are from different releases: {}; no node was restarted",
            releases.join(", ")
        );
        Ok(())
    }

    /// Picks the next control node, the leader last, and waits until the other voters have a quorum without it.
    async fn next_control_node(&mut self) -> Result<Target, String> {
        let deadline = Instant::now() + QUORUM_TIMEOUT;
        loop {
            let reason = match self.remote.api.call(cluster::STATUS, []).await {
                Ok(status) if status.leader.is_none() => "they have no leader".to_owned(),
                Ok(status) => {
                    let is_leader = |node: &Target| status.leader.as_ref() == Some(&node.id);
                    let controls = || self.waiting.iter().enumerate().filter(|(_, node)| node.is_control);
                    let next = controls().find(|(_, node)| !is_leader(node)).or_else(|| controls().next());
                    let (index, node) = next.ok_or("no control node is left to upgrade")?;
                    match quorum_blockers(&status.members, &node.id) {
                        None => return Ok(self.waiting.remove(index)),
                        Some(unhealthy) => {
                            format!("restarting '{}' would leave no majority; unavailable: {unhealthy}", node.name)
                        }
                    }
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                return Err(format!("the control nodes are not healthy: {reason}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts nodes with the new binary, and waits until each one runs it or has failed.
    async fn restart_nodes(&mut self, mut nodes: Vec<Target>) {
        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        output::message(&format!("trying the new binary on {}", abbreviate_names(&names)));
        let deadline = Instant::now() + RESTART_TIMEOUT;
        loop {
            for line in self.poll_states(&nodes).await {
                let has_failed = line.result.error.as_ref().is_some_and(|error| !is_unreachable(error));
                if has_failed || line.state == Some(UpgradePhase::Running) {
                    nodes.retain(|node| line.result.node != node.id);
                    // A failed write to standard output must not abort the upgrade.
                    let _ = self.record_result(&line, false);
                }
            }
            if nodes.is_empty() {
                return;
            }
            if Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        for node in nodes {
            let detail = format!(
                "the node did not reconnect after the restart within {} minutes; check its log",
                RESTART_TIMEOUT.as_secs() / 60
            );
            let _ = self.record_result(&failure_line(node, Outcome::Unknown, Code::Timeout, detail), false);
        }
    }

    /// Requests the restart, which is idempotent, and returns each node's upgrade state. Errors are ignored and nodes
    /// may be missing from the result, because the queried control node may itself be restarting.
    async fn poll_states(&self, nodes: &[Target]) -> Vec<UpgradeLine> {
        let requests = self.group_by_binary(nodes.iter()).map(|(upload, nodes)| async move {
            let mut lines = Vec::new();
            if let Ok(mut responses) = self.request_upgrade(upload, nodes, true).await {
                while let Ok(Some(line)) = responses.next().await {
                    lines.push(line);
                }
            }
            lines
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Groups nodes by the binary that they receive.
    fn group_by_binary<'b>(
        &'b self,
        nodes: impl Iterator<Item = &'b Target>,
    ) -> impl Iterator<Item = (&'b UploadedFile, Vec<&'b Target>)> {
        let mut groups = vec![Vec::new(); self.uploads.len()];
        for node in nodes {
            groups[node.upload_index].push(node);
        }
        self.uploads.iter().zip(groups).filter(|(_, nodes)| !nodes.is_empty())
    }

    /// Sends an upgrade request. Without `start`, the nodes only download and verify the binary.
    async fn request_upgrade(
        &self,
        upload: &UploadedFile,
        nodes: Vec<&Target>,
        start: bool,
    ) -> anyhow::Result<ResponseStream<'a, UpgradeLine>> {
        let UploadedFile { sha256, size, holder } = upload.clone();
        let nodes = nodes.into_iter().map(|node| node.id.clone()).collect();
        let request = NodeUpgrade { nodes, sha256, size, holder: Some(holder), start };
        let responses =
            ResponseStream::open(self.remote, self.remote.api.call(upgrades::UPGRADE, []).body(&request)).await?;
        Ok(if start { responses } else { ResponseStream { idle_timeout: DOWNLOAD_IDLE_TIMEOUT, ..responses } })
    }

    /// Records and prints a node's final result.
    fn record_result(&mut self, line: &UpgradeLine, is_unreachable: bool) -> anyhow::Result<()> {
        self.summary.add(&line.result);
        if line.result.error.is_some() && !is_unreachable {
            self.failures += 1;
        }
        match (self.remote.format, &line.release) {
            (Format::Json, _) => output::json_line(line),
            (_, Some(release)) => {
                output::raw(prefix_lines(&node_label(&line.result), &format!("runs release {release}")).as_bytes())
            }
            (_, None) => Ok(()),
        }
    }
}

/// Builds a failure result for a node that has not reported one itself.
fn failure_line(node: Target, outcome: Outcome, code: Code, detail: String) -> UpgradeLine {
    let error = Some(NodeError { code, detail, outcome: None });
    let result = NodeResult { node: node.id, node_name: Some(node.name), outcome: Some(outcome), error };
    UpgradeLine { result, ..UpgradeLine::default() }
}

/// Whether the error means that the node is temporarily unreachable or busy.
fn is_unreachable(&NodeError { code, .. }: &NodeError) -> bool {
    code == Code::Busy || [Exit::Unreachable, Exit::TimedOut].contains(&code.into())
}

/// Names the unhealthy voters if restarting `node` would break quorum. Returns `None` if the other voters are a healthy
/// majority, or are all healthy: a cluster of one or two voters cannot keep its quorum during a restart.
fn quorum_blockers(members: &[Member], node: &str) -> Option<String> {
    let voters = || members.iter().filter(|member| member.role == Some(MemberRole::Voter));
    let others = || voters().filter(|voter| voter.id != node);
    let is_healthy = |voter: &&Member| voter.alive && voter.answers == Some(true);
    let healthy = others().filter(is_healthy).count();
    let all = others().count();
    if healthy == all || healthy > voters().count() / 2 {
        return None;
    }
    let unhealthy: Vec<String> = others().filter(|voter| !is_healthy(voter)).map(member_name).collect();
    Some(abbreviate_names(&unhealthy))
}

fn member_name(member: &Member) -> String {
    output::sanitize(member.name.as_ref().unwrap_or(&member.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_node_restart_requires_quorum_without_it() {
        let status = |alive: &[bool]| {
            let member = |(number, alive): (usize, bool)| Member {
                id: number.to_string(),
                name: Some(format!("c{number}")),
                role: Some(MemberRole::Voter),
                alive,
                answers: Some(alive),
                ..Member::default()
            };
            alive.iter().copied().enumerate().map(member).collect::<Vec<_>>()
        };
        for alive in [&[true][..], &[true; 2], &[true; 3], &[false, true, true], &[true, true, true, true, false]] {
            assert_eq!(quorum_blockers(&status(alive), "0"), None, "{alive:?}");
        }
        assert_eq!(quorum_blockers(&status(&[true, false, true]), "0"), Some("c1".to_owned()));
        assert_eq!(quorum_blockers(&status(&[true, true, false, false, true]), "0"), Some("c2, c3".to_owned()));
    }

    #[test]
    fn only_temporary_errors_count_as_unreachable() {
        let is_unreachable = |code| is_unreachable(&NodeError { code, ..NodeError::default() });
        assert!([Code::NotConnected, Code::Unavailable, Code::Timeout, Code::Busy].into_iter().all(is_unreachable));
        assert!(![Code::Forbidden, Code::Unsupported, Code::Internal, Code::NotFound].into_iter().any(is_unreachable));
    }
}
