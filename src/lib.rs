//! The `longshore` program: parses the arguments, then either starts a node's roles or calls the API.
//!
//! This crate handles process-level concerns: arguments, logging, signals and the exit code. It contains no cluster
//! logic.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod args;
mod client;
mod commands;
mod error;
mod legacy;
mod local;
mod logging;
mod output;
mod run;
mod running;

use args::{Args, Command};

use commands::Remote;
use error::{CliError, Exit};
use longshore_api::dashboard::NewLink;
use std::process::ExitCode;
use std::time::Duration;

/// How long to wait for blocking tasks on exit, so that a blocked read of standard input cannot hang the process.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);
/// Idle blocking threads take turns, so a poll each second keeps one alive for each second of this. Each holds about
/// 300 KiB in its stack and the allocators' caches.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(1500);

/// Runs the program.
pub fn main() -> ExitCode {
    if let Some(code) = longshore_worker::run_guard(std::env::args_os().skip(1)) {
        return code;
    }
    let args = Args::try_parse_checked(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let result = logging::init(args.command.default_log_level()).and_then(|()| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
            .enable_all()
            .build()?;
        let result = runtime.block_on(dispatch(args));
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
        result
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

/// Runs the subcommand.
async fn dispatch(args: Args) -> anyhow::Result<()> {
    let Args { globals, command } = args;
    let remote = || Remote::new(&globals);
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
        Command::Dashboard { read_only } => commands::dashboard(&remote().await?, &NewLink { read_only }).await,
        Command::Events(args) => commands::events::run(&remote().await?, &args).await,
        Command::Status(args) => commands::status(&remote().await?, args).await,
        Command::Cluster(args) => commands::cluster(&remote().await?, &args).await,
        Command::Node(args) => commands::node(&remote().await?, args).await,
        Command::Drain(args) => commands::drain_local(&globals, &args).await,
        Command::Credential(args) => commands::credential(&remote().await?, args).await,
        Command::Login(args) => commands::login(&globals, &args).await,
        Command::Token(args) => commands::token(&remote().await?, args).await,
        Command::Context(args) => local::context(args, globals.format()),
        Command::Webhook(args) => commands::webhook(&remote().await?, args).await,
        Command::Secret(args) => commands::secret(&remote().await?, args).await,
        Command::App(args) => commands::app(&globals, args).await,
        Command::Flow(args) => commands::flow(&remote().await?, args).await,
        Command::Apply(args) => commands::apply::run(&globals, args).await,
        Command::Task(args) => commands::task(&remote().await?, args).await,
        Command::Service(args) => commands::service(&remote().await?, args).await,
        Command::Data(args) => commands::data(&remote().await?, args).await,
        Command::Exec(args) => {
            args.validate().map_err(CliError::usage)?;
            commands::exec(&remote().await?, &args).await
        }
        Command::Shell(args) => commands::shell(&remote().await?, &args).await,
        Command::Queue(args) => commands::queue(&remote().await?, args, globals.explicit_timeout).await,
        Command::Request(args) => commands::request(&remote().await?, &args).await,
        Command::Outcome(args) => commands::outcome(&remote().await?, &args).await,
        Command::File(args) => commands::file(&remote().await?, args).await,
        Command::Forward(args) => {
            let route = args.parse_route().map_err(CliError::usage)?;
            commands::forward(&remote().await?, &route).await
        }
        Command::Topic(args) => commands::topic(&remote().await?, args).await,
        Command::Kv(args) => commands::kv(&remote().await?, args).await,
        Command::Snapshot(args) => local::snapshot(&globals, args).await,
        Command::Recover(args) => local::recover(&args, globals.format()).await,
        Command::Bench { arguments } => local::bench(&arguments, globals.format()),
        Command::Version => local::version(globals.format()),
        Command::Completions(args) => local::completions(args.shell),
        Command::Man(args) => local::man(&args.dir),
    }
}

/// Prints the error with its causes, and returns the exit code.
fn report_error(error: &anyhow::Error) -> ExitCode {
    let failed = CliError::from_anyhow(error);
    let failed = failed.as_ref();
    if failed.is_none_or(CliError::has_message) {
        let mut chain =
            error.chain().map(|cause| cause.downcast_ref().map_or_else(|| cause.to_string(), error::explain));
        let mut text = chain.next().unwrap_or_default();
        for cause in chain {
            // Many errors already include their cause in their message.
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        if error.downcast_ref().is_some_and(legacy::is_unknown_field) {
            text += "; the control node may run an older release, which lacks this option";
        }
        if error.downcast_ref().is_some_and(legacy::is_unknown_route) {
            text += "; the control node may run an older release, which lacks this command";
        }
        output::message(&format!("longshore: {text}"));
    }
    ExitCode::from(failed.map_or(Exit::Failed as u8, CliError::exit_code))
}
