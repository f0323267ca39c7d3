//! `longshore flow`: starts, inspects and changes flow instances.

mod rollout;
mod schedule;
mod show;
mod specifications;

use crate::args::flow::{Flow, InstanceArg as InstanceName, Release, Start, StateChange};
use crate::common::Remote;
use crate::common::arguments;
use crate::common::delivery;
use crate::common::failover;
use crate::common::follow::follow;
use crate::common::instance::describe_pending;
use crate::common::instance::describe_pending_groups;
use crate::common::instance::has_no_eligible_worker;
use crate::common::options;
use crate::common::plan;
use crate::common::progress;
use crate::common::services;
use crate::common::task;
use crate::common::wait;
use crate::output::display_text;
use crate::output::warn;
use crate::output::{self, Table, cell};
use futures_util::future::LocalBoxFuture;
use longshore_api::instances::{self, Instance, InstanceQuery, Placement, ReleaseQuery, StartFlow, WhenLost};
use longshore_api::{Client, Consent, Empty, Json, Route};
use longshore_wire::lease::LeaseLength;

use crate::common::warnings::{self, missing_topics, warnings};

/// Runs a `longshore flow` subcommand.
pub(crate) async fn flow(remote: &Remote, args: Flow) -> anyhow::Result<()> {
    let remote = &Remote { api: options::consenting(&remote.api, args.consents()), ..remote.clone() };
    match args {
        Flow::Start(args) if args.dry_run => {
            let instance = start(&remote.api, &args).await?;
            services::print_for_start(&remote.api, &instance).await;
            instance.plan.iter().for_each(plan::print_warnings);
            remote.print(&instance, print_dry_run)
        }
        Flow::Start(args) => {
            let mut instance = start(&remote.api, &args).await?;
            instance.plan.iter().for_each(plan::print_warnings);
            failover::print(&instance);
            for (heading, warning) in warnings(&instance) {
                output::message(&format!("{heading}: {warning}"));
            }
            // The instance has already started, so a failed lookup must not fail the command.
            for topic in missing_topics(&remote.api, &instance).await.unwrap_or_default() {
                warn(Some(&format!(
                    "the declared topic '{topic}' does not exist; run `longshore topic create {topic}`"
                )));
            }
            services::print_for_start(&remote.api, &instance).await;
            // `--wait` prints the reason itself, and only while it holds.
            if !args.wait
                && has_no_eligible_worker(&instance)
                && let Some(pending) = describe_pending(&instance)
            {
                output::message(&format!("pending: {pending}"));
            }
            if args.wait {
                let resumed =
                    progress::active_rollout(&instance).filter(|it| it.state == instances::RolloutState::Running);
                if let Some(rollout) = resumed.filter(|_| !args.paused).cloned() {
                    follow(&remote.api, &mut instance, rollout.clone(), rollout.id).await?;
                }
                instance = wait::until_settled(&remote.api, instance).await?;
                warnings::print_task_notes(&instance);
            }
            remote.print(&instance, |instance| print_action(instance, "started"))
        }
        Flow::List(reading) => {
            let query = InstanceQuery { consistency: reading.into(), ..InstanceQuery::default() };
            let instances = remote.fetch(remote.api.call(instances::LIST, []).query(&query), reading).await?;
            remote.print(&instances, |instances| show::list(remote, instances))
        }
        Flow::Show { instance: InstanceName { instance }, read_options: reading } => {
            let call = remote.api.call(instances::SHOW, [&instance]).query(&reading.into());
            let instance = remote.fetch(call, reading).await?;
            remote.print(&instance, |instance| show::show(remote, instance))
        }
        Flow::Run(args) => schedule::run(remote, args).await,
        Flow::Stop(args) => stop(remote, args).await,
        Flow::Pause(args) => change_state(remote, args, instances::PAUSE, ["pausing", "paused"]).await,
        Flow::Release(args) => release(remote, args).await,
        Flow::Resume(args) => change_state(remote, args, instances::RESUME, ["resuming", "resumed"]).await,
        Flow::Upgrade(args) => rollout::upgrade(remote, &args).await,
        Flow::Update(args) => rollout::update(remote, &args).await,
        Flow::Restart(args) => rollout::restart(remote, &args).await,
        Flow::Promote(args) => rollout::promote(remote, &args).await,
        Flow::Rollback(args) => rollout::rollback(remote, &args).await,
    }
}

/// Runs `longshore flow stop`: stops an instance, and with `--wait` waits until its tasks have exited.
async fn stop(remote: &Remote, args: StateChange) -> anyhow::Result<()> {
    let mut stopped = delivery::stop_with_warnings(&remote.api, &args.instance.instance).await?;
    if args.wait {
        stopped.instance = wait::until_settled(&remote.api, stopped.instance).await?;
    }
    remote.print(&stopped, |stopped| print_action(&stopped.instance, if args.wait { "stopped" } else { "stopping" }))
}

/// Runs `longshore flow release`.
async fn release(remote: &Remote, Release { change, node, empty }: Release) -> anyhow::Result<()> {
    let remote = &remote.consenting(Consent::Empty, empty);
    let call = remote.api.call(instances::RELEASE, [&change.instance.instance]).query(&ReleaseQuery { node });
    let mut instance = call.body(&Empty {}).await?;
    if change.wait {
        instance = wait::until_settled(&remote.api, instance).await?;
    }
    remote.print(&instance, |instance| print_action(instance, if change.wait { "started" } else { "starting" }))
}

/// Pauses or resumes an instance through `route`, and with `--wait` waits for its tasks.
async fn change_state(
    remote: &Remote,
    args: StateChange,
    route: Route<1, (), Json<Empty>, Json<Instance>>,
    [progressive, past_tense]: [&str; 2],
) -> anyhow::Result<()> {
    let mut instance = remote.api.call(route, [&args.instance.instance]).body(&Empty {}).await?;
    if args.wait {
        instance = wait::until_settled(&remote.api, instance).await?;
    }
    remote.print(&instance, |instance| print_action(instance, if args.wait { past_tense } else { progressive }))
}

/// Stops an instance, and waits until its tasks have exited.
pub fn stop_and_wait<'a>(client: &'a Client, instance: &'a str) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    Box::pin(async move {
        wait::until_settled(client, client.call(instances::STOP, [instance]).body(&Empty {}).await?.instance)
            .await
            .map(drop)
    })
}

fn lease_length(instance: &Instance) -> Option<LeaseLength> {
    instance.lease_ms?.try_into().ok()
}

/// Prints the placement that a dry run has computed.
fn print_dry_run(instance: &Instance) -> anyhow::Result<()> {
    let mut table = Table::new(&["TASK", "NODE", "VERSION", "(PARTITIONS)"], instance.is_partitioned());
    for task in instance.tasks.iter().filter(|task| task.assigned) {
        table.add_row(vec![
            cell(&task.task),
            cell(&task.node_name),
            cell(&task.version),
            task::format_partitions(task),
        ]);
    }
    table.print()?;
    for pending in describe_pending_groups(instance) {
        output::line(&format!("pending: {pending}"))?;
    }
    for (heading, warning) in warnings(instance) {
        output::line(&format!("{heading}: {warning}"))?;
    }
    for danger in instance.plan.iter().flat_map(|it| plan::describe_dangers(&it.dangers)) {
        output::line(&danger)?;
    }
    failover::print(instance);
    output::message("dry run: nothing was started");
    Ok(())
}

/// Prints a confirmation such as `started instance web (version 2)`.
fn print_action(instance: &Instance, action: &str) -> anyhow::Result<()> {
    output::message(&format!("{action} instance {} (version {})", display_text(&instance.instance), instance.version));
    Ok(())
}

/// Sends the start request for a flow, without waiting for its tasks.
pub fn start<'a>(client: &'a Client, args: &'a Start) -> LocalBoxFuture<'a, anyhow::Result<Instance>> {
    Box::pin(async move {
        let (app, flow) = args.flow.split_once('/').unwrap_or((&args.flow, "main"));
        let request = StartFlow {
            instance: args.name.clone(),
            version: args.app_version,
            args: arguments::resolve(client, (app, args.app_version), flow, &args.args).await?,
            on: args.on.clone().map(Placement::Text),
            per: args.per.clone(),
            selector: args.selector.clone(),
            when_lost: args.when_lost.as_deref().map(parse_when_lost),
            owner: None,
            lease_ms: args.lease.map(LeaseLength::term_ms),
            paused: args.paused,
            dry_run: args.dry_run,
            archive: None,
            rollout: options::to_stored(&args.stored),
            flags: None,
            replace_options: false,
            window: options::to_window(&args.window, None)?,
        };
        Ok(client.call(instances::START, [app, flow]).body(&request).await?)
    })
}

/// Converts a value of `--when-lost`, which clap has checked.
fn parse_when_lost(text: &str) -> WhenLost {
    match text {
        "replace" => WhenLost::Replace,
        "wait" => WhenLost::Wait,
        _ => WhenLost::Auto,
    }
}
