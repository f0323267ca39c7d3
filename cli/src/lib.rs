//! The command line: the arguments of all commands, logging, output and the exit code, and the commands that talk to a
//! cluster or pack apps.
//!
//! By itself it is the client, which also compiles for macOS. The root package adds the roles and their commands, so
//! this crate must not depend on `control` or `worker`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod args;
pub mod client;
pub mod commands;
pub mod common;
pub mod descriptors;
pub mod error;
mod logging;
pub mod output;
pub mod running;

use args::snapshot::Snapshot;
use args::{Args, Command};
use common::Remote;
use error::{CliError, Exit};
use futures_util::future::LocalBoxFuture;
use longshore_api::dashboard::NewLink;
use std::process::ExitCode;
use std::time::Duration;

/// How long to wait for blocking tasks on exit, so that a blocked read of standard input cannot hang the process.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);
/// Idle blocking threads take turns, so a poll each second keeps one alive for each second of this. Each holds about
/// 300 KiB in its stack and the allocators' caches.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(1500);

const NEEDS_ROLES: &str = "this is Longshore's client, which cannot run or set up a node; run this command on a Linux \
    machine with the full binary, from the `longshore` package or from `install.sh` without `--client`";

/// A running command.
pub type Execution = LocalBoxFuture<'static, anyhow::Result<()>>;

/// Parses the arguments of this process, runs their command with `dispatch`, and reports its error. Each thread of the
/// runtime calls `prepare_thread` when it starts and whenever it wakes.
pub fn main(dispatch: fn(Args) -> Execution, prepare_thread: fn()) -> ExitCode {
    let args = Args::try_parse_checked(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let result = logging::init(args.command.default_log_level()).and_then(|()| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
            .on_thread_start(prepare_thread)
            .on_thread_unpark(prepare_thread)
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

/// Runs a command of the client, and refuses those that need the roles.
pub fn dispatch(args: Args) -> Execution {
    Box::pin(run(args))
}

async fn run(args: Args) -> anyhow::Result<()> {
    let Args { globals, command } = args;
    let remote = || Remote::new(&globals);
    match command {
        Command::Dashboard { read_only } => commands::dashboard(&remote().await?, &NewLink { read_only }).await,
        Command::Events(args) => commands::events::run(&remote().await?, &args).await,
        Command::Status(args) => commands::status(&remote().await?, args).await,
        Command::Cluster(args) => commands::cluster(&remote().await?, &args).await,
        Command::Node(args) => commands::node(&remote().await?, args).await,
        Command::Drain(args) => commands::drain_local(&globals, &args).await,
        Command::Credential(args) => commands::credential(&remote().await?, args).await,
        Command::Login(args) => commands::login(&globals, &args).await,
        Command::Logout => commands::logout(&globals).await,
        Command::Token(args) => commands::token(&remote().await?, args).await,
        Command::Context(args) => commands::context(args, globals.format()),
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
        Command::Map(args) => commands::map(&remote().await?, &args).await,
        Command::Outcome(args) => commands::outcome(&remote().await?, &args).await,
        Command::File(args) => commands::file(&remote().await?, args).await,
        Command::Forward(args) => {
            let route = args.parse_route().map_err(CliError::usage)?;
            commands::forward(&remote().await?, &route).await
        }
        Command::Topic(args) => commands::topic(&remote().await?, args).await,
        Command::Kv(args) => commands::kv(&remote().await?, args).await,
        Command::Snapshot(Snapshot::Save { file, no_archives }) => {
            commands::snapshot::save(&remote().await?, &file, no_archives).await
        }
        Command::Snapshot(Snapshot::Verify { file }) => commands::snapshot::verify(&file, globals.format()),
        Command::Version => commands::about::client_version(globals.format()),
        Command::Completions(args) => commands::about::completions(args.shell),
        Command::Man(args) => commands::about::man(&args.dir),
        Command::Dev(_)
        | Command::Init(_)
        | Command::Join(_)
        | Command::Run(_)
        | Command::Config(_)
        | Command::Discover(_)
        | Command::Doctor(_)
        | Command::Local(_)
        | Command::Snapshot(Snapshot::Restore(_))
        | Command::Recover(_) => Err(CliError::usage(NEEDS_ROLES).into()),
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
        output::message(&format!("longshore: {text}"));
    }
    ExitCode::from(failed.map_or(Exit::Failed as u8, CliError::exit_code))
}
