//! `longshore flow`: starts, inspects and changes flow instances.

mod arguments;
pub(super) mod rollout;
mod schedule;
mod specifications;
pub(super) mod wait;
mod warnings;

pub(super) use rollout::upgrade_all;

use super::{Remote, task};
use crate::args::flow::{Change, Flow, Instance as InstanceName, Start};
use crate::legacy::has_no_eligible_worker;
use crate::output::{self, Table, cell};
use longshore_api::instances::{self, Instance, InstanceQuery, Placement, RolloutState, StartFlow, WhenLost};
use longshore_api::{Client, Empty, Json, Route};
use longshore_wire::lease::LeaseLength;
use rollout::{Roll, roll};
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
            // The instance has already started, so a failed lookup must not fail the command.
            for topic in missing_topics(&remote.api, &instance).await.unwrap_or_default() {
                warn(Some(&format!(
                    "the declared topic '{topic}' does not exist; run `longshore topic create {topic}`"
                )));
            }
            if has_no_eligible_worker(&instance)
                && let Some(pending) = pending(&instance)
            {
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
        Flow::Update(args) => rollout::update(remote, &args).await,
        Flow::Rollback { instance: InstanceName { instance }, waves } => {
            remote.print(&roll(&remote.api, &instance, Roll::Back, &waves).await?, |_| Ok(()))
        }
    }
}

/// Formats a value from the API as sanitized text.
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

/// Stops an instance, and waits until its tasks have exited.
pub(crate) async fn stop_and_wait(client: &Client, instance: &str) -> anyhow::Result<()> {
    wait::settled(client, client.call(instances::STOP, [instance]).body(&Empty {}).await?.instance).await.map(drop)
}

fn say_lease(instance: &Instance) {
    if instance.when_lost == WhenLost::Replace {
        let lease = lease(instance).unwrap_or_default();
        output::say(&format!(
            "note: a task is stopped after {lease} without a majority of the control nodes, so that another worker can take over; use `--when-lost wait` to keep it running",
        ));
    }
}

fn lease(instance: &Instance) -> Option<LeaseLength> {
    instance.lease_ms?.try_into().ok()
}

/// Describes how many tasks or partitions are unassigned, and why.
fn pending(instance: &Instance) -> Option<String> {
    let unit = if instance.is_partitioned() { "partition" } else { "task" };
    let count = instance.pending;
    let reason = output::plain(instance.reason.as_ref()?);
    Some(format!("{count} {unit}{}: {reason}", if count == 1 { "" } else { "s" }))
}

/// Prints the placement that a dry run has computed.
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

/// Sends the start request for a flow, without waiting for its tasks.
pub(crate) async fn start(client: &Client, args: &Start) -> anyhow::Result<Instance> {
    let (app, flow) = args.flow.split_once('/').unwrap_or((&args.flow, "main"));
    let request = StartFlow {
        instance: args.name.clone(),
        version: args.app_version,
        args: arguments::resolve(client, (app, args.app_version), flow, &args.args).await?,
        on: Some(Placement::Text(args.on.clone())),
        selector: args.selector.clone(),
        when_lost: args.when_lost.as_deref().map(when_lost),
        owner: None,
        lease_ms: args.lease.map(LeaseLength::term_ms),
        paused: args.paused,
        dry_run: args.dry_run,
    };
    Ok(client.call(instances::START, [app, flow]).body(&request).await?)
}

fn when_lost(text: &str) -> WhenLost {
    if text == "wait" { WhenLost::Wait } else { WhenLost::Replace }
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

/// Formats the version, with the state of a running or failed rollout.
fn version(instance: &Instance) -> String {
    let version = instance.version;
    match instance.upgrade.as_ref().map(|upgrade| (upgrade.state, upgrade.to)) {
        Some((RolloutState::Running, to)) if to == version => format!("{version} (updating)"),
        Some((RolloutState::Failed, to)) if to == version => format!("{version} (update failed)"),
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
    let owner = instance.owner.as_ref().map(|owner| ("owner", text(owner)));
    let undone = instance.upgrade.as_ref().and_then(|upgrade| upgrade.undoes.as_ref());
    let undone = undone.map(|failed| ("failed", rollout::failure(instance, failed)));
    let upgrade = instance.upgrade.as_ref().map(|upgrade| ("upgrade", rollout::progress(instance, upgrade)));
    let upgrade = owner.into_iter().chain(undone).chain(upgrade);
    let pending = pending(instance).map(|why| ("pending", why));
    let lease = lease(instance).map(|length| ("lease", length.to_string()));
    let rows = rows.into_iter().chain(lease).chain(schedule::rows(instance));
    for (name, value) in rows.chain(upgrade).chain(pending).chain(warnings(instance)) {
        output::line(&format!("{name:<9}  {value}"))?;
    }
    output::line("")?;
    if instance.specifications.len() > 1 {
        specifications::table(instance)?;
        output::line("")?;
    }
    task::table(remote, &instance.tasks)?;
    schedule::table(instance)
}
