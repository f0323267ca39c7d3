//! `longshore-bench`: generates load on a `longshore` binary and compares the results with a baseline or another
//! system.
//!
//! It starts all nodes as child processes and removes them on exit. The sides of a comparison alternate in every round,
//! so that a slowdown of the machine affects both.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apply;
mod args;
mod bare;
mod cluster;
mod control;
mod dashboard;
mod delta;
mod edge;
mod fanout;
mod figures;
mod files;
mod http;
mod kv;
mod map;
mod node;
mod outage;
mod outbox;
mod push;
mod queue;
mod rollout;
mod rpc;
mod service;
mod session;
mod simulated;
mod sizes;
mod storm;
mod topic;
mod troy;
mod workers;

use anyhow::Context as _;
use args::{Args, Command};
use clap::Parser as _;
// Only tests/quick.rs uses it, and cargo overlooks that target when it warns of unused dependencies.
#[cfg(test)]
use longshore_testkit as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// The same allocator as in `longshore`, so that the load generator is not the bottleneck.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    // Run in a task on the runtime's worker threads. Waking the main thread costs more and would slow down the
    // baselines.
    let mut running = JoinSet::new();
    running.spawn(run(Args::parse()));
    // Dropping the task drops the child processes, which kills them.
    tokio::select! {
        result = running.join_next() => result.context("the benchmark's async task was never spawned")??,
        _ = terminated.recv() => anyhow::bail!("stopped by SIGTERM"),
        _ = tokio::signal::ctrl_c() => anyhow::bail!("stopped by SIGINT"),
    }
}

/// Runs the benchmark that the command line selects, and prints its results.
async fn run(args: Args) -> anyhow::Result<()> {
    if let Command::OtherEnd(end) = &args.command {
        return bare::run_remote_end(end).await;
    }
    let builds = args.builds().context("cannot find the longshore binary to benchmark")?;
    let timing = args.timing();
    let cases = match &args.command {
        Command::Rollout(args) => rollout::rollout(args, timing, &builds).await?,
        Command::Rpc(args) => rpc::rpc(args, timing, &builds).await?,
        Command::Service(args) => service::service(args, timing, &builds).await?,
        Command::Push(args) => push::push(args, timing, &builds).await?,
        Command::Workers(args) => workers::workers(args, timing, &builds).await?,
        Command::Storm(args) => storm::storm(args, timing, &builds).await?,
        Command::Control(args) => control::control(args, timing, &builds).await?,
        Command::Fanout(args) => fanout::fanout(args, timing, &builds).await?,
        Command::Map { count } => map::map(*count, timing, &builds[0]).await?,
        Command::Queue(args) => queue::queue(args, timing, &builds[0]).await?,
        Command::Dashboard(args) => dashboard::dashboard(args, timing, &builds).await?,
        Command::Outage { count } => outage::outage(*count, timing, &builds[0]).await?,
        Command::Kv(args) => kv::kv(args, timing, &builds).await?,
        Command::Topic(args) => topic::topic(args, timing, &builds).await?,
        Command::Outbox { backlog, data } => outbox::outbox(*backlog, data.as_deref(), timing, &builds).await?,
        Command::Apply { instances } => apply::apply(*instances, timing, &builds).await?,
        Command::Files { counts } => files::files(counts, timing, &builds).await?,
        Command::Edge(args) => edge::edge(args, timing, &builds).await?,
        Command::Delta(args) => delta::delta(args, timing, &builds).await?,
        Command::Sizes => sizes::sizes(timing, &builds).await?,
        Command::Troy => troy::troy(timing, &builds).await?,
        Command::OtherEnd(_) => Vec::new(),
    };
    figures::print(&cases, args.output == "json")
}
