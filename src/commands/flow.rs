//! `longshore flow`: instances of flows.

mod arguments;
mod wait;
mod warnings;

use super::{Remote, items, task};
use crate::args::flow::{Change, Flow, Instance, Start, Waves};
use crate::client::{Call, Client, path};
use crate::error::{Exit, Failed};
use crate::output::{self, Table, cell};
use longshore_wire::task::TaskState;
use serde::Deserialize as _;
use serde_json::{Value, json};
use warnings::warnings;

pub(crate) async fn flow(remote: &Remote, args: Flow) -> anyhow::Result<()> {
    match args {
        Flow::Start(args) if args.dry_run => remote.print(&start(&remote.client, &args).await?, plan),
        Flow::Start(args) => {
            let mut instance = start(&remote.client, &args).await?;
            say_lease(&instance);
            for (heading, warning) in warnings(&instance) {
                output::say(&format!("{heading}: {warning}"));
            }
            if let Some(pending) = pending(&instance).filter(|pending| pending.contains("no worker")) {
                output::say(&format!("pending: {pending}"));
            }
            if args.wait {
                instance = wait::settled(&remote.client, instance).await?;
            }
            remote.print(&instance, |instance| said(instance, "started"))
        }
        Flow::List(reading) => {
            let instances = remote.read("/v1/instances", &[], reading).await?;
            remote.print(&instances, |instances| list(remote, instances))
        }
        Flow::Show { instance: Instance { instance }, reading } => {
            let instance = remote.read(&path("/v1/instances/{}", &[&instance]), &[], reading).await?;
            remote.print(&instance, |instance| show(remote, instance))
        }
        Flow::Stop(args) => change(remote, args, ["stop", "stopping", "stopped"]).await,
        Flow::Pause(args) => change(remote, args, ["pause", "pausing", "paused"]).await,
        Flow::Release(args) => change(remote, args, ["release", "starting", "started"]).await,
        Flow::Resume(args) => change(remote, args, ["resume", "resuming", "resumed"]).await,
        Flow::Upgrade { instance: Instance { instance }, to, waves } => {
            remote.print(&roll(&remote.client, &instance, "upgrade", &to.into(), &waves).await?, |_| Ok(()))
        }
        Flow::Rollback { instance: Instance { instance }, waves } => {
            remote.print(&roll(&remote.client, &instance, "rollback", &Value::Null, &waves).await?, |_| Ok(()))
        }
    }
}

fn text(value: &Value) -> String {
    output::plain(&cell(value))
}

async fn post(client: &Client, instance: &str, verb: &str, body: &Value) -> anyhow::Result<Value> {
    client.json(Call::post(path("/v1/instances/{}/{}", &[instance, verb]), body)).await
}

async fn change(remote: &Remote, args: Change, [verb, doing, done]: [&str; 3]) -> anyhow::Result<()> {
    let mut instance = post(&remote.client, &args.instance.instance, verb, &json!({})).await?;
    super::fleet::data::say_warning(&instance);
    if args.wait {
        instance = wait::settled(&remote.client, instance).await?;
    }
    remote.print(&instance, |instance| said(instance, if args.wait { done } else { doing }))
}

/// Stops an instance, and waits until its tasks have ended.
pub(crate) async fn stop_and_wait(client: &Client, instance: &str) -> anyhow::Result<()> {
    wait::settled(client, post(client, instance, "stop", &json!({})).await?).await.map(drop)
}

async fn roll(client: &Client, name: &str, verb: &str, to: &Value, waves: &Waves) -> anyhow::Result<Value> {
    let deadline_ms = waves.deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX));
    let wish = json!({"to": to, "batch": waves.batch, "max_failures": waves.max_failures, "deadline_ms": deadline_ms});
    let instance = post(client, name, verb, &wish).await?;
    if instance["upgrade"]["state"] == "running" {
        output::say(&format!(
            "the {verb} has begun, and goes on without this command; see `longshore flow show {name}`"
        ));
    }
    if waves.detach { Ok(instance) } else { wait::upgraded(client, instance).await }
}

/// Upgrades the instances of an app that was just deployed, until one fails.
pub(super) async fn upgrade_all(client: &Client, deployed: &Value, waves: &Waves) -> anyhow::Result<()> {
    let all = client.json(Call::get("/v1/instances")).await?;
    let of_app = |instance: &&Value| instance["app"] == deployed["app"] && instance["wanted"] != "stopped";
    let instances: Vec<&Value> = items(&all).iter().filter(of_app).collect();
    if instances.is_empty() {
        output::say("the app has no instance to upgrade; start one with `longshore flow start`");
    }
    let mut result = Ok(());
    let mut has_failed = false;
    for instance in instances {
        let (name, tasks) = (text(&instance["instance"]), items(&instance["tasks"]));
        let has_worked = !tasks.is_empty() || instance["completed"] != 0;
        // After a failed upgrade, complete tasks may be a service that has exited.
        if has_worked
            && instance["upgrade"]["state"] != "failed"
            && tasks.iter().all(|task| task["state"] == "complete")
        {
            output::say(&format!(
                "{name} is complete and stays so; `longshore flow upgrade {name}` would run it again"
            ));
        } else if has_failed {
            output::say(&format!("{name} keeps version {}, since another instance has failed", instance["version"]));
        } else if let Err(error) = roll(client, &name, "upgrade", &deployed["version"], waves).await {
            // One that only waits must not keep the others from theirs.
            has_failed = error.downcast_ref::<Failed>().is_none_or(|failed| failed.exit() != Exit::TimedOut as u8);
            result = Err(error);
        }
    }
    result
}

fn say_lease(instance: &Value) {
    if instance["when_lost"] == "replace" {
        output::say(
            "note: a task is stopped after 30 s without a majority of the control nodes, so that another worker can take it; `--when-lost wait` lets it run on",
        );
    }
}

/// What has no task, and why.
fn pending(instance: &Value) -> Option<String> {
    let what = if cell(&instance["on"]).starts_with("partitions") { "partition" } else { "task" };
    let (count, reason) = (&instance["pending"], output::plain(instance["reason"].as_str()?));
    Some(format!("{count} {what}{}: {reason}", if count == 1 { "" } else { "s" }))
}

/// The answer to a dry run.
fn plan(instance: &Value) -> anyhow::Result<()> {
    let mut table =
        Table::new(&["TASK", "NODE", "VERSION", "(PARTITIONS)"], cell(&instance["on"]).starts_with("partitions"));
    for task in items(&instance["tasks"]).iter().filter(|task| task["assigned"] == true) {
        table.row(vec![cell(&task["task"]), cell(&task["node_name"]), cell(&task["version"]), task::partitions(task)]);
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

fn said(instance: &Value, what: &str) -> anyhow::Result<()> {
    output::say(&format!("{what} instance {} (version {})", text(&instance["instance"]), instance["version"]));
    Ok(())
}

/// Starts a flow.
pub(crate) async fn start(client: &Client, args: &Start) -> anyhow::Result<Value> {
    let (app, flow) = args.flow.split_once('/').unwrap_or((&args.flow, "main"));
    let given = arguments::resolve(client, app, flow, args).await?;
    let wish = json!({
        "instance": args.name,
        "version": args.app_version,
        "args": given,
        "on": args.on,
        "where": args.selector,
        "when_lost": args.when_lost,
        "paused": args.paused,
        "dry_run": args.dry_run,
    });
    client.json(Call::post(path("/v1/apps/{}/flows/{}", &[app, flow]), &wish)).await
}

/// The state in a task's record.
pub(crate) fn state(task: &Value) -> Option<TaskState> {
    TaskState::deserialize(&task["state"]).ok()
}

fn list(remote: &Remote, instances: &Value) -> anyhow::Result<()> {
    let names = ["INSTANCE", "APP", "VERSION", "FLOW", "ON", "WHERE", "WANTED", "TASKS"];
    let mut table = Table::new(&names, remote.wide());
    for instance in items(instances) {
        let text = |name: &str| cell(&instance[name]);
        table.row(vec![
            text("instance"),
            text("app"),
            version(instance),
            text("flow"),
            text("on"),
            text("where"),
            text("wanted"),
            task::summary(instance),
        ]);
    }
    table.print()
}

/// The version, and the upgrade that is not complete.
fn version(instance: &Value) -> String {
    let (version, to) = (&instance["version"], &instance["upgrade"]["to"]);
    match instance["upgrade"]["state"].as_str() {
        Some("running") => format!("{version} (rolling out {to})"),
        Some("failed") => format!("{version} ({to} failed)"),
        _ => cell(version),
    }
}

fn show(remote: &Remote, instance: &Value) -> anyhow::Result<()> {
    let plain = ["instance", "app", "version", "flow", "on", "where", "when_lost", "data", "args", "wanted"];
    let upgrade = instance["upgrade"].is_object().then(|| ("upgrade", wait::progress(&instance["upgrade"])));
    let more = [Some(("tasks", task::summary(instance))), upgrade, pending(instance).map(|why| ("pending", why))];
    let more = more.into_iter().flatten().chain(warnings(instance));
    for (name, value) in plain.map(|name| (name, text(&instance[name]))).into_iter().chain(more) {
        output::line(&format!("{name:<9}  {value}"))?;
    }
    output::line("")?;
    task::table(remote, items(&instance["tasks"]))
}
