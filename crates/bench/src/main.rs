//! `longshore-bench`: puts load on a built `longshore` and prints its figures beside a floor or another program.
//!
//! It starts all nodes itself, as child processes, and removes them at its end. Both sides of a comparison take turns in
//! every round, so a machine that slows down slows both.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apply;
mod args;
mod bare;
mod cluster;
mod dashboard;
mod edge;
mod fanout;
mod figures;
mod http;
mod kv;
mod node;
mod push;
mod rpc;
mod session;
mod simulated;
mod sizes;
mod topic;
mod troy;
mod workers;

use anyhow::Context as _;
use args::{Args, Command};
use clap::Parser as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// The allocator of `longshore` too: the load generator must not be the slower side.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    // In a task, on the runtime's own threads: wake-ups of the main thread cost more, which would make the floors slower.
    let mut running = JoinSet::new();
    running.spawn(run(Args::parse()));
    // Dropping the task drops the child processes, which kills them.
    tokio::select! {
        result = running.join_next() => result.context("one task was spawned")??,
        _ = terminated.recv() => anyhow::bail!("stopped by SIGTERM"),
        _ = tokio::signal::ctrl_c() => anyhow::bail!("stopped by SIGINT"),
    }
}

async fn run(args: Args) -> anyhow::Result<()> {
    if let Command::OtherEnd(end) = &args.command {
        return bare::other_end(end).await;
    }
    let builds = args.builds().context("no program to measure")?;
    let pace = args.pace();
    let cases = match &args.command {
        Command::Rpc(args) => rpc::rpc(args, pace, &builds).await?,
        Command::Push(args) => push::push(args, pace, &builds).await?,
        Command::Workers(args) => workers::workers(args, pace, &builds).await?,
        Command::Fanout(args) => fanout::fanout(args, pace, &builds).await?,
        Command::Dashboard(args) => dashboard::dashboard(args, pace, &builds[0]).await?,
        Command::Kv(args) => kv::kv(args, pace, &builds).await?,
        Command::Topic(args) => topic::topic(args, pace, &builds).await?,
        Command::Apply { instances } => apply::apply(*instances, pace, &builds).await?,
        Command::Edge(args) => edge::edge(args, pace, &builds).await?,
        Command::Sizes => sizes::sizes(pace, &builds).await?,
        Command::Troy => troy::troy(pace, &builds).await?,
        Command::OtherEnd(_) => Vec::new(),
    };
    figures::print(&cases, args.output == "json")
}
