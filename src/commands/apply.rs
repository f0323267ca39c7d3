//! `longshore apply`: makes flows and topics match a file.
//!
//! ```text
//! file ──▶ apps: packed ──▶ plan: the difference, checked ──▶ the cluster's own commands ──▶ wait
//! ```
//!
//! Nothing is changed before the whole plan has passed its checks.

mod apps;
mod file;
mod plan;

pub(crate) use apps::Apps;
pub(crate) use file::File;

use super::Remote;
use super::flow::{rollout, wait, warn};
use crate::args::Globals;
use crate::args::apply::Apply;
use crate::args::flow::Waves;
use crate::error::{Exit, Failed};
use crate::output;
use longshore_api::instances::{self, Instance, InstanceState, RolloutState};
use longshore_api::topics::{self, Retention};
use longshore_api::{Client, Empty, cluster};
use longshore_control::Batch;
use longshore_wire::level::{SERVICES, SHORT_LEASES};
use plan::{FlowStep, Plan, TopicStep};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A new cluster raises its feature level within this time.
const LEVEL_WAIT: Duration = Duration::from_secs(5);

pub(crate) async fn run(globals: &Globals, args: Apply) -> anyhow::Result<()> {
    if let Some(Err(why)) = args.waves.batch.as_deref().map(str::parse::<Batch>) {
        return Err(Failed::usage(format!("--batch: {why}")).into());
    }
    if args.waves.deadline.is_some_and(|deadline| deadline < Duration::from_secs(1)) {
        return Err(Failed::usage("the deadline must be at least 1 s").into());
    }
    let (file, apps) = load(args.file.clone()).await?;
    apply(&Remote::new(globals).await?, &file, apps, &args).await
}

/// Reads a file, packs its apps, and checks its flows against them.
pub(crate) async fn load(path: PathBuf) -> anyhow::Result<(File, Apps)> {
    let load = move || {
        let file = File::read(&path)?;
        let apps = Apps::pack(&file)?;
        Ok((file, apps))
    };
    tokio::task::spawn_blocking(load).await?
}

/// Prints the difference, and removes it unless this is a dry run.
pub(crate) async fn apply(remote: &Remote, file: &File, mut apps: Apps, args: &Apply) -> anyhow::Result<()> {
    let client = &remote.api;
    if args.prune && file.name.is_none() {
        return Err(file.wrong(0, "--prune needs a `name` at the top, which marks the instances of this file").into());
    }
    let has_lease = file.flows.values().any(|flow| flow.lease.is_some());
    check_level(client, if has_lease { SHORT_LEASES } else { SERVICES }).await?;
    apps.find_versions(client).await?;
    let plan = Plan::make(client, file, &apps, args).await?;
    remote.print(&plan.report, plan::print)?;
    plan.warnings.iter().for_each(|warning| warn(Some(warning)));
    if args.dry_run {
        output::say("dry run: nothing was changed");
        return Ok(());
    }
    let versions = apps.deploy(client, &plan.deploy).await?;
    for step in plan.topics {
        match step {
            TopicStep::Create(name, topic) => client.call(topics::CREATE, [&name]).body(&topic).await?,
            TopicStep::Keep(name, keep) => {
                client.call(topics::SET_RETENTION, [&name]).body(&Retention { keep }).await?
            }
        };
    }
    // First, since a successor under another name may need the same port.
    let mut stopped = Vec::new();
    for name in &plan.prune {
        let answer = client.call(instances::STOP, [name]).body(&Empty {}).await?;
        warn(answer.data_warning.as_deref());
        stopped.push((answer.instance, None));
    }
    settle(client, stopped, &args.waves).await?;
    let mut watched = Vec::new();
    for step in plan.flows {
        watched.push(match step {
            FlowStep::Keep(instance) => {
                let since =
                    instance.upgrade.as_ref().filter(|last| last.state == RolloutState::Running).map(|it| it.id);
                (*instance, since)
            }
            FlowStep::Start { archive, flow, mut request } => {
                request.version = versions.get(&archive).copied();
                (client.call(instances::START, [&apps.name(archive), &flow]).body(&request).await?, None)
            }
            FlowStep::Update { archive, name, mut request } => {
                request.version = request.version.or(versions.get(&archive).copied());
                (client.call(instances::UPDATE, [&name]).body(&request).await?, request.expected_revision)
            }
        });
    }
    settle(client, watched, &args.waves).await
}

/// A refusal must come before the first change.
async fn check_level(client: &Client, needed: u32) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let status = client.call(cluster::STATUS, []).await?;
        if status.feature_level >= needed {
            return Ok(());
        }
        if status.level_held || start.elapsed() > LEVEL_WAIT {
            let level = status.feature_level;
            let why = format!(
                "this file needs feature level {needed}, and the cluster has {level}; see `longshore cluster level`"
            );
            return Err(Failed::new(Exit::Failed, why).into());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits for every instance, also after one has failed. With a revision, it follows the rollout since then.
async fn settle(client: &Client, watched: Vec<(Instance, Option<u64>)>, waves: &Waves) -> anyhow::Result<()> {
    if waves.detach {
        return Ok(());
    }
    let timeout = waves.deadline.unwrap_or(client.timeout());
    let (mut deadline, mut failures) = (Instant::now() + timeout, Vec::new());
    for (instance, since) in watched {
        let name = output::plain(&instance.instance);
        let result = async {
            let mut instance = instance;
            if let Some(since) = since.filter(|_| instance.upgrade.is_some()) {
                instance = rollout::follow(client, instance, since).await?;
                deadline = Instant::now() + timeout;
            }
            wait::settled_where_connected(client, instance, deadline).await
        };
        match result.await {
            Ok(instance) => say_missing(&instance),
            Err(error) => match Failed::of(&error).filter(|failed| failed.exit() != Exit::Unreachable as u8) {
                Some(failed) => failures.push((name, failed)),
                None => return Err(error),
            },
        }
    }
    // A failure outweighs a timeout.
    let Some(code) = failures.iter().map(|(_, failed)| failed.exit()).min() else { return Ok(()) };
    for (name, failed) in failures {
        let text = failed.to_string();
        let prefix = if text.starts_with(&name) { String::new() } else { format!("{name}: ") };
        output::say(&format!("longshore: {prefix}{text}"));
    }
    Err(Failed::with_code(code).into())
}

/// Names what was not waited for.
fn say_missing(instance: &Instance) {
    let name = &instance.instance;
    let offline = instance.tasks.iter().filter(|task| wait::is_offline(task) && !task.state.is_final()).count();
    if offline > 0 {
        warn(Some(&format!(
            "{name}: {offline} of {} tasks are on workers that are not connected",
            instance.tasks.len()
        )));
    }
    if let Some(reason) = &instance.reason {
        warn(Some(&format!("{name} runs nowhere: {reason}")));
    }
    if instance.wanted == InstanceState::Paused {
        warn(Some(&format!("{name} is paused; `longshore flow resume {name}` lets it go on")));
    }
}
