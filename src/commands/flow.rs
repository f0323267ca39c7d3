//! `longshore flow`: instances of flows.

mod arguments;
mod schedule;
mod wait;
mod warnings;

use super::{Remote, task};
use crate::args::flow::{Change, Flow, Instance as InstanceName, Start, Waves};
use crate::error::{Exit, Failed};
use crate::output::{self, Table, cell};
use longshore_api::apps::Deployed;
use longshore_api::instances::{
    self, Instance, InstanceQuery, InstanceState, Placement, RolloutState, StartFlow, StartRollout, WhenLost,
};
use longshore_api::requests::Batch;
use longshore_api::tasks::TaskState;
use longshore_api::{Client, Empty, Json, Route};
use serde::Serialize;
use warnings::{missing_topics, warnings};

pub(crate) async fn flow(remote: &Remote, args: Flow) -> anyhow::Result<()> {
    match args {
        Flow::Start(args) if args.dry_run => remote.print(&start(&remote.api, &args).await?, plan),
        Flow::Start(args) => {
            let mut instance = start(&remote.api, &args).await?;
            say_lease(&instance);
            for (heading, warning) in warnings(&instance) {
                output::say(&format!("{heading}: {warning}"));
            }
            // The instance has started, so a failed look-up must not fail the command.
            for topic in missing_topics(&remote.api, &instance).await.unwrap_or_default() {
                warn(Some(&format!(
                    "the declared topic '{topic}' does not exist; run `longshore topic create {topic}`"
                )));
            }
            if let Some(pending) = pending(&instance).filter(|pending| pending.contains("no worker")) {
                output::say(&format!("pending: {pending}"));
            }
            if args.wait {
                instance = wait::settled(&remote.api, instance).await?;
            }
            remote.print(&instance, |instance| said(instance, "started"))
        }
        Flow::List(reading) => {
            let query = InstanceQuery { consistency: reading.into(), ..InstanceQuery::default() };
            let instances = remote.fetch(remote.api.call(instances::LIST, []).query(&query), reading).await?;
            remote.print(&instances, |instances| list(remote, instances))
        }
        Flow::Show { instance: InstanceName { instance }, reading } => {
            let call = remote.api.call(instances::SHOW, [&instance]).query(&reading.into());
            let instance = remote.fetch(call, reading).await?;
            remote.print(&instance, |instance| show(remote, instance))
        }
        Flow::Run(args) => schedule::run(remote, args).await,
        Flow::Stop(args) => stop(remote, args).await,
        Flow::Pause(args) => change(remote, args, instances::PAUSE, ["pausing", "paused"]).await,
        Flow::Release(args) => change(remote, args, instances::RELEASE, ["starting", "started"]).await,
        Flow::Resume(args) => change(remote, args, instances::RESUME, ["resuming", "resumed"]).await,
        Flow::Upgrade { instance: InstanceName { instance }, to, waves } => {
            remote.print(&roll(&remote.api, &instance, Roll::Upgrade(to), &waves).await?, |_| Ok(()))
        }
        Flow::Rollback { instance: InstanceName { instance }, waves } => {
            remote.print(&roll(&remote.api, &instance, Roll::Back, &waves).await?, |_| Ok(()))
        }
    }
}

fn text(value: &impl Serialize) -> String {
    output::plain(&cell(value))
}

/// Prints the warning of a response, if it has one.
pub(super) fn warn(warning: Option<&str>) {
    if let Some(warning) = warning {
        output::say(&format!("warning: {}", output::plain(warning)));
    }
}

async fn stop(remote: &Remote, args: Change) -> anyhow::Result<()> {
    let mut stopped = remote.api.call(instances::STOP, [&args.instance.instance]).body(&Empty {}).await?;
    warn(stopped.data_warning.as_deref());
    if args.wait {
        stopped.instance = wait::settled(&remote.api, stopped.instance).await?;
    }
    remote.print(&stopped, |stopped| said(&stopped.instance, if args.wait { "stopped" } else { "stopping" }))
}

async fn change(
    remote: &Remote,
    args: Change,
    route: Route<1, (), Json<Empty>, Json<Instance>>,
    [doing, done]: [&str; 2],
) -> anyhow::Result<()> {
    let mut instance = remote.api.call(route, [&args.instance.instance]).body(&Empty {}).await?;
    if args.wait {
        instance = wait::settled(&remote.api, instance).await?;
    }
    remote.print(&instance, |instance| said(instance, if args.wait { done } else { doing }))
}

/// Stops an instance, and waits until its tasks have ended.
pub(crate) async fn stop_and_wait(client: &Client, instance: &str) -> anyhow::Result<()> {
    wait::settled(client, client.call(instances::STOP, [instance]).body(&Empty {}).await?.instance).await.map(drop)
}

enum Roll {
    /// To this version, or the newest.
    Upgrade(Option<u32>),
    Back,
}

async fn roll(client: &Client, name: &str, roll: Roll, waves: &Waves) -> anyhow::Result<Instance> {
    let (route, verb, to) = match roll {
        Roll::Upgrade(to) => (instances::UPGRADE, "upgrade", to),
        Roll::Back => (instances::ROLLBACK, "rollback", None),
    };
    let request = StartRollout {
        to,
        batch: waves.batch.clone().map(Batch::Text),
        max_failures: waves.max_failures.map(|count| count as usize),
        deadline_ms: waves.deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX)),
    };
    let instance = client.call(route, [name]).body(&request).await?;
    if instance.upgrade.as_ref().is_some_and(|upgrade| upgrade.state == RolloutState::Running) {
        output::say(&format!(
            "the {verb} has begun, and goes on without this command; see `longshore flow show {name}`"
        ));
    }
    if waves.detach { Ok(instance) } else { wait::upgraded(client, instance).await }
}

/// Upgrades the instances of an app that was just deployed, until one fails.
pub(super) async fn upgrade_all(client: &Client, deployed: &Deployed, waves: &Waves) -> anyhow::Result<()> {
    let mut instances = client.call(instances::LIST, []).await?;
    instances.retain(|instance| instance.app == deployed.app && instance.wanted != InstanceState::Stopped);
    if instances.is_empty() {
        output::say("the app has no instance to upgrade; start one with `longshore flow start`");
    }
    let mut result = Ok(());
    let mut has_failed = false;
    for instance in instances {
        let (name, tasks) = (text(&instance.instance), &instance.tasks);
        let has_worked = !tasks.is_empty() || instance.completed != 0;
        // After a failed upgrade, complete tasks may be a service that has exited.
        if has_worked
            && instance.upgrade.as_ref().is_none_or(|upgrade| upgrade.state != RolloutState::Failed)
            && tasks.iter().all(|task| task.state == TaskState::Complete)
        {
            output::say(&format!(
                "{name} is complete and stays so; `longshore flow upgrade {name}` would run it again"
            ));
        } else if has_failed {
            output::say(&format!("{name} keeps version {}, since another instance has failed", instance.version));
        } else if let Err(error) = roll(client, &name, Roll::Upgrade(Some(deployed.version)), waves).await {
            // One that only waits must not keep the others from theirs.
            has_failed = Failed::of(&error).is_none_or(|failed| failed.exit() != Exit::TimedOut as u8);
            result = Err(error);
        }
    }
    result
}

fn say_lease(instance: &Instance) {
    if instance.when_lost == WhenLost::Replace {
        output::say(
            "note: a task is stopped after 30 s without a majority of the control nodes, so that another worker can take it; `--when-lost wait` lets it run on",
        );
    }
}

/// What has no task, and why.
fn pending(instance: &Instance) -> Option<String> {
    let what = if instance.is_partitioned() { "partition" } else { "task" };
    let (count, reason) = (instance.pending, output::plain(instance.reason.as_ref()?));
    Some(format!("{count} {what}{}: {reason}", if count == 1 { "" } else { "s" }))
}

/// The answer to a dry run.
fn plan(instance: &Instance) -> anyhow::Result<()> {
    let mut table = Table::new(&["TASK", "NODE", "VERSION", "(PARTITIONS)"], instance.is_partitioned());
    for task in instance.tasks.iter().filter(|task| task.assigned) {
        table.row(vec![cell(&task.task), cell(&task.node_name), cell(&task.version), task::partitions(task)]);
    }
    table.print()?;
    if let Some(pending) = pending(instance) {
        output::line(&format!("pending: {pending}"))?;
    }
    for (heading, warning) in warnings(instance) {
        output::line(&format!("{heading}: {warning}"))?;
    }
    say_lease(instance);
    output::say("dry run: nothing was started");
    Ok(())
}

fn said(instance: &Instance, what: &str) -> anyhow::Result<()> {
    output::say(&format!("{what} instance {} (version {})", text(&instance.instance), instance.version));
    Ok(())
}

/// Starts a flow.
pub(crate) async fn start(client: &Client, args: &Start) -> anyhow::Result<Instance> {
    let (app, flow) = args.flow.split_once('/').unwrap_or((&args.flow, "main"));
    let request = StartFlow {
        instance: args.name.clone(),
        version: args.app_version,
        args: arguments::resolve(client, app, flow, args).await?,
        on: Some(Placement::Text(args.on.clone())),
        selector: args.selector.clone(),
        when_lost: args.when_lost.as_ref().map(|what| if what == "wait" { WhenLost::Wait } else { WhenLost::Replace }),
        paused: args.paused,
        dry_run: args.dry_run,
    };
    Ok(client.call(instances::START, [app, flow]).body(&request).await?)
}

fn list(remote: &Remote, instances: &[Instance]) -> anyhow::Result<()> {
    let names = ["INSTANCE", "APP", "VERSION", "FLOW", "ON", "WHERE", "WANTED", "TASKS"];
    let mut table = Table::new(&names, remote.wide());
    for instance in instances {
        table.row(vec![
            cell(&instance.instance),
            cell(&instance.app),
            version(instance),
            cell(&instance.flow),
            cell(&instance.on),
            cell(&instance.selector),
            cell(&instance.wanted),
            task::summary(instance),
        ]);
    }
    table.print()
}

/// The version, and the upgrade that is not complete.
fn version(Instance { version, upgrade, .. }: &Instance) -> String {
    match upgrade.as_ref().map(|upgrade| (upgrade.state, upgrade.to)) {
        Some((RolloutState::Running, to)) => format!("{version} (rolling out {to})"),
        Some((RolloutState::Failed, to)) => format!("{version} ({to} failed)"),
        _ => version.to_string(),
    }
}

fn show(remote: &Remote, instance: &Instance) -> anyhow::Result<()> {
    let rows = [
        ("instance", text(&instance.instance)),
        ("app", text(&instance.app)),
        ("version", text(&instance.version)),
        ("flow", text(&instance.flow)),
        ("on", text(&instance.on)),
        ("where", text(&instance.selector)),
        ("when_lost", text(&instance.when_lost)),
        ("data", text(&instance.data)),
        ("args", text(&instance.args)),
        ("wanted", text(&instance.wanted)),
        ("tasks", task::summary(instance)),
    ];
    let upgrade = instance.upgrade.as_ref().map(|upgrade| ("upgrade", wait::progress(upgrade)));
    let pending = pending(instance).map(|why| ("pending", why));
    for (name, value) in
        rows.into_iter().chain(schedule::rows(instance)).chain(upgrade).chain(pending).chain(warnings(instance))
    {
        output::line(&format!("{name:<9}  {value}"))?;
    }
    output::line("")?;
    task::table(remote, &instance.tasks)?;
    schedule::table(instance)
}
