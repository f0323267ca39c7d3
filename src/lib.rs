//! The `longshore` program: the client of `longshore_cli`, with the roles and the commands that set up a node.
//!
//! This crate handles a node's process: configuration, signals and upgrades. It contains no cluster logic.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod local;
mod run;

use longshore_cli::args::snapshot::Snapshot;
use longshore_cli::args::{Args, Command};
use longshore_cli::commands::about;
use std::process::ExitCode;

/// Runs the program.
pub fn main() -> ExitCode {
    if let Some(code) = longshore_worker::run_guard(std::env::args_os().skip(1)) {
        return code;
    }
    longshore_cli::main(|args| Box::pin(dispatch(args)), run::allocator::prepare_thread)
}

async fn dispatch(Args { globals, command }: Args) -> anyhow::Result<()> {
    match command {
        Command::Dev(args) => local::dev(args, globals.timeout).await,
        Command::Init(args) => local::init(&args),
        Command::Join(args) => local::join(&globals, args).await,
        Command::Run(args) => {
            local::join_if_pending(&args).await?;
            run::run(&args).await
        }
        Command::Config(args) => local::config(&args, globals.format()),
        Command::Discover(args) => local::discover(args, globals.format()).await,
        Command::Doctor(args) => local::doctor(&args, &globals).await,
        Command::Local(args) => local::on_site(args, &globals).await,
        Command::Recover(args) => local::recover(&args, globals.format()).await,
        Command::Snapshot(Snapshot::Restore(args)) => local::restore(&args, globals.format()).await,
        Command::Version => about::version(globals.format()),
        command => longshore_cli::dispatch(Args { globals, command }).await,
    }
}
