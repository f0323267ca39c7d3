//! `longshore node upgrade`: gives nodes another program, and has them go on with it.
//!
//! ```text
//! all nodes get the program ─▶ control nodes, one by one, the leader last ─▶ workers, wave after wave
//! ```
//!
//! With several files, each node gets the one for its architecture, in the same order.
//!
//! Only this command knows how far it is. When it ends early, no further node begins, and those that have begun finish by themselves.
//! The same command goes on later: a node that runs the program already says so.

mod binaries;
mod choice;

use super::summary::{Summary, some};
use super::{Answers, Received, labelled, name};
use crate::args::node::Upgrade;
use crate::commands::Remote;
use crate::error::{Exit, Failed};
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
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::Duration;
use tokio::signal::ctrl_c;
use tokio::time::{Instant, sleep};

/// Longest silence while all nodes get the program.
const SILENCE: Duration = Duration::from_secs(600);
/// Time for a node to be back, with the new program or the old one. The trial takes 2 minutes at most, unless configured otherwise.
const BACK: Duration = Duration::from_secs(300);
/// Time for the control nodes to be a healthy group again.
const HEALTHY: Duration = Duration::from_secs(60);
/// Pause between two questions.
const PAUSE: Duration = Duration::from_secs(1);

/// A node that shall get the program.
struct Target {
    id: String,
    name: String,
    is_control: bool,
    /// As it has reported it, or named it when asked.
    arch: Option<String>,
    /// Its index in [`Rollout::programs`], once that is chosen.
    program: usize,
}

/// How far the upgrade is.
struct Rollout<'a> {
    remote: &'a Remote,
    /// The files that some node needs, as the API knows them.
    programs: Vec<UploadedFile>,
    summary: Summary,
    /// Nodes that have failed. Those that are away do not count.
    failures: usize,
    max_failures: usize,
    /// Nodes that have the program, and wait for their turn.
    waiting: Vec<Target>,
}

pub(crate) async fn upgrade(remote: &Remote, args: &Upgrade) -> anyhow::Result<()> {
    let (files, names) = args.files_and_nodes().map_err(Failed::usage)?;
    let mut targets = targets(remote, &names, args.selector.as_deref()).await?;
    let binaries = Binary::open_all(&files)?;
    let mut rollout = Rollout {
        remote,
        programs: Vec::new(),
        summary: Summary::of("nodes", targets.len()),
        failures: 0,
        max_failures: args.max_failures,
        waiting: Vec::new(),
    };
    if binaries.len() > 1 {
        rollout.ask_architectures(&mut targets).await?;
    }
    let targets = rollout.upload(binaries, targets).await?;
    if targets.values().any(|node| node.is_control) {
        output::say("the installed CLI is not replaced: install the new one wherever `snapshot save` runs");
    }
    let stopped = tokio::select! {
        biased;
        _ = ctrl_c() => Err("stopped by Ctrl-C; nodes that have begun finish by themselves".to_owned()),
        result = rollout.run(targets, args) => result,
    };
    let Rollout { summary, waiting, .. } = rollout;
    let result = summary.finish(None, &[]);
    let Err(why) = stopped else { return result };
    let left: Vec<String> = waiting.into_iter().map(|node| node.name).collect();
    let left = if left.is_empty() { String::new() } else { format!("; not begun: {}", some(&left)) };
    output::say(&format!("{why}{left}"));
    result.and(Err(Failed::with_code(Exit::Failed as u8).into()))
}

/// The nodes that are meant, by their ids.
async fn targets(remote: &Remote, names: &[&str], selector: Option<&str>) -> anyhow::Result<HashMap<String, Target>> {
    let mut nodes = Vec::new();
    if names.is_empty() {
        let query = NodeQuery { selector: selector.map(str::to_owned), ..NodeQuery::default() };
        nodes = remote.api.call(nodes::LIST, []).query(&query).await?;
    }
    for node in names {
        let found = match remote.api.call(nodes::SHOW, [node]).await {
            Err(error) if Path::new(node).is_file() => {
                return Err(Failed::from(error).with_advice(&format!("for the file, write ./{node}")).into());
            }
            found => found?,
        };
        // A name means both roles of a machine, so that its control node gets the quorum check.
        if let Some(other) = found.other_role.as_ref().filter(|_| found.name.eq_ignore_ascii_case(node)) {
            nodes.push(remote.api.call(nodes::SHOW, [&other.id]).await?);
        }
        nodes.push(found);
    }
    let target = |node: &Node| Target {
        id: node.id.clone(),
        name: output::plain(&node.name),
        is_control: node.is_control(),
        arch: binaries::reported_arch(node),
        program: 0,
    };
    match nodes.as_slice() {
        [] => {
            let selector = output::plain(selector.unwrap_or_default());
            Err(Failed::new(Exit::NotFound, format!("no node matches `{selector}`")).into())
        }
        nodes => Ok(nodes.iter().map(target).map(|node| (node.id.clone(), node)).collect()),
    }
}

impl<'a> Rollout<'a> {
    /// Upgrades all.
    ///
    /// # Errors
    /// Why it has stopped before.
    async fn run(&mut self, targets: HashMap<String, Target>, args: &Upgrade) -> Result<(), String> {
        self.send(targets).await.map_err(|error| error.to_string())?;
        self.check("nothing was stopped anywhere")?;
        while self.waiting.iter().any(|node| node.is_control) {
            let node = self.next_control().await?;
            self.start(vec![node]).await;
            self.check("no further node begins")?;
        }
        let batch = args.batch.of(self.waiting.len());
        while !self.waiting.is_empty() {
            let wave = self.waiting.drain(..batch.min(self.waiting.len())).collect();
            self.start(wave).await;
            self.check("no further wave begins")?;
        }
        Ok(())
    }

    /// Whether the nodes that wait may begin.
    fn check(&self, end: &str) -> Result<(), String> {
        match self.failures > self.max_failures && !self.waiting.is_empty() {
            true => Err(format!("{} failed, and --max-failures is {}: {end}", self.failures, self.max_failures)),
            false => Ok(()),
        }
    }

    /// Has all nodes get the program and look whether it runs there.
    async fn send(&mut self, mut targets: HashMap<String, Target>) -> anyhow::Result<()> {
        if targets.is_empty() {
            return Ok(());
        }
        let sizes: Vec<String> = self.programs.iter().map(|program| output::size(program.size)).collect();
        output::say(&format!("sending the program ({}); each node checks that it runs there", sizes.join(", ")));
        if targets.values().any(|node| !node.is_control) {
            output::say("the first downloads may wait until a control node has compressed it, about 1 s per MB");
        }
        let total = targets.values().map(|node| self.programs[node.program].size).sum();
        let mut progress = Progress::new("sending the program", total);
        let mut received: Vec<Received> = self.programs.iter().map(|program| Received::new(program.size)).collect();
        // All at once: a control node drops an upload that is unused for 10 minutes.
        let requests = self.by_program(targets.values()).map(|(program, nodes)| self.ask(program, nodes, false));
        let mut lines = stream::select_all(try_join_all(requests).await?.into_iter().map(|answers| {
            let next = async |mut answers: Answers<'a, UpgradeLine>| {
                anyhow::Ok(answers.next().await?.map(|line| (line, answers)))
            };
            Box::pin(stream::try_unfold(answers, next))
        }));
        let mut releases = BTreeMap::new();
        while let Some(line) = lines.try_next().await? {
            let Some(target) = targets.get(&line.result.node) else { continue };
            releases.extend(line.release.as_deref().map(|release| (target.program, output::plain(release))));
            received[target.program].add(&line.result, line.received);
            progress.set(received.iter().map(|program| program.sum).sum());
            if line.result.outcome.is_none() {
                continue;
            }
            progress.clear();
            let Some(target) = targets.remove(&line.result.node) else { continue };
            match line.state {
                Some(UpgradePhase::Ready | UpgradePhase::Trying) => self.waiting.push(target),
                _ => self.end(&line, line.result.error.as_ref().is_some_and(is_away))?,
            }
        }
        self.waiting.sort_by(|a, b| a.name.cmp(&b.name));
        let releases: Vec<String> = releases.into_values().collect();
        let are_alike = releases.iter().all(|release| *release == releases[0]);
        anyhow::ensure!(
            are_alike,
            "the files differ in their release: {}; nothing was stopped anywhere",
            releases.join(", ")
        );
        Ok(())
    }

    /// The next control node: the leader last. Waits until the others are a healthy group without it.
    async fn next_control(&mut self) -> Result<Target, String> {
        let deadline = Instant::now() + HEALTHY;
        loop {
            let why = match self.remote.api.call(cluster::STATUS, []).await {
                Ok(status) => {
                    let is_leader = |node: &Target| status.leader.as_ref() == Some(&node.id);
                    let controls = || self.waiting.iter().enumerate().filter(|(_, node)| node.is_control);
                    let next = controls().find(|(_, node)| !is_leader(node)).or_else(|| controls().next());
                    let (index, node) = next.ok_or("no control node is left")?;
                    match away(&status.members, &node.id) {
                        None => return Ok(self.waiting.remove(index)),
                        Some(away) => format!("without '{}' there is no majority, because of {away}", node.name),
                    }
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                return Err(format!("the control nodes are not healthy: {why}"));
            }
            sleep(PAUSE).await;
        }
    }

    /// Has nodes go on with the program, and waits until each runs it or has failed.
    async fn start(&mut self, mut nodes: Vec<Target>) {
        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        output::say(&format!("trying the new program on {}", some(&names)));
        let deadline = Instant::now() + BACK;
        loop {
            for line in self.states(&nodes).await {
                let has_failed = line.result.error.as_ref().is_some_and(|error| !is_away(error));
                if has_failed || line.state == Some(UpgradePhase::Running) {
                    nodes.retain(|node| line.result.node != node.id);
                    // A closed output does not stop an upgrade.
                    let _ = self.end(&line, false);
                }
            }
            if nodes.is_empty() {
                return;
            }
            if Instant::now() >= deadline {
                break;
            }
            sleep(PAUSE).await;
        }
        for node in nodes {
            let detail = format!("it is not back after {} minutes; its log says more", BACK.as_secs() / 60);
            let _ = self.end(&failure(node, Outcome::Unknown, Code::Timeout, detail), false);
        }
    }

    /// How far nodes are. Those that say nothing now are left out: the control node that is asked may be away itself.
    async fn states(&self, nodes: &[Target]) -> Vec<UpgradeLine> {
        let requests = self.by_program(nodes.iter()).map(|(program, nodes)| async move {
            let mut lines = Vec::new();
            if let Ok(mut answers) = self.ask(program, nodes, true).await {
                while let Ok(Some(line)) = answers.next().await {
                    lines.push(line);
                }
            }
            lines
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Groups nodes by the program that they get.
    fn by_program<'b>(
        &'b self,
        nodes: impl Iterator<Item = &'b Target>,
    ) -> impl Iterator<Item = (&'b UploadedFile, Vec<&'b Target>)> {
        let mut groups = vec![Vec::new(); self.programs.len()];
        nodes.for_each(|node| groups[node.program].push(node));
        self.programs.iter().zip(groups).filter(|(_, nodes)| !nodes.is_empty())
    }

    async fn ask(
        &self,
        program: &UploadedFile,
        nodes: Vec<&Target>,
        start: bool,
    ) -> anyhow::Result<Answers<'a, UpgradeLine>> {
        let UploadedFile { sha256, size, holder } = program.clone();
        let nodes = nodes.into_iter().map(|node| node.id.clone()).collect();
        let request = NodeUpgrade { nodes, sha256, size, holder: Some(holder), start };
        let answers = Answers::open(self.remote, self.remote.api.call(upgrades::UPGRADE, []).body(&request)).await?;
        Ok(if start { answers } else { Answers { idle: SILENCE, ..answers } })
    }

    /// Notes and prints what became of a node.
    fn end(&mut self, line: &UpgradeLine, is_away: bool) -> anyhow::Result<()> {
        self.summary.add(&line.result);
        if line.result.error.is_some() && !is_away {
            self.failures += 1;
        }
        match (self.remote.format, &line.release) {
            (Format::Json, _) => output::json_line(line),
            (_, Some(release)) => {
                output::raw(labelled(&name(&line.result), &format!("runs release {release}")).as_bytes())
            }
            (_, None) => Ok(()),
        }
    }
}

/// The line for a node that has not sent one itself.
fn failure(node: Target, outcome: Outcome, code: Code, detail: String) -> UpgradeLine {
    let error = Some(NodeError { code, detail, outcome: None });
    let result = NodeResult { node: node.id, node_name: Some(node.name), outcome: Some(outcome), error };
    UpgradeLine { result, ..UpgradeLine::default() }
}

/// Whether a node could not be asked now.
fn is_away(&NodeError { code, .. }: &NodeError) -> bool {
    code == Code::Busy || [Exit::Unreachable, Exit::TimedOut].contains(&code.into())
}

/// The control nodes that are missing for a majority without `node`; `None` if there is one. A group of one or two has none.
fn away(members: &[Member], node: &str) -> Option<String> {
    let voters = || members.iter().filter(|member| member.role == Some(MemberRole::Voter));
    let others = || voters().filter(|voter| voter.id != node);
    let is_healthy = |voter: &&Member| voter.alive && voter.answers == Some(true);
    let (healthy, all) = (others().filter(is_healthy).count(), others().count());
    if healthy == all || healthy > voters().count() / 2 {
        return None;
    }
    let away: Vec<String> = others().filter(|voter| !is_healthy(voter)).map(name_of).collect();
    Some(some(&away))
}

fn name_of(member: &Member) -> String {
    output::plain(member.name.as_ref().unwrap_or(&member.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_control_node_waits_for_a_majority_without_it() {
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
        for fine in [&[true][..], &[true; 2], &[true; 3], &[false, true, true], &[true, true, true, true, false]] {
            assert_eq!(away(&status(fine), "0"), None, "{fine:?}");
        }
        assert_eq!(away(&status(&[true, false, true]), "0"), Some("c1".to_owned()));
        assert_eq!(away(&status(&[true, true, false, false, true]), "0"), Some("c2, c3".to_owned()));
    }

    #[test]
    fn only_a_node_that_cannot_be_asked_is_away() {
        let is_away = |code| is_away(&NodeError { code, ..NodeError::default() });
        assert!([Code::NotConnected, Code::Unavailable, Code::Timeout, Code::Busy].into_iter().all(is_away));
        assert!(![Code::Forbidden, Code::Unsupported, Code::Internal, Code::NotFound].into_iter().any(is_away));
    }
}
