//! The command line.

mod describe;
mod query;

use crate::engine::Engine;
use crate::socket::AppSocket;
use crate::troy::{Args, Modules, Program, Source};
use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Parser;
use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAIN_FILE: &str = "main.troy";
/// A worker that does not name the timeout sends SIGKILL after this.
const OLD_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs flows and pipelines in Troy, the language of Tremor.
///
/// `use` finds modules in the file's directory, then in the directories of TREMOR_PATH, then in Tremor's standard library,
/// which is part of this program.
#[derive(Parser)]
#[command(name = "longshore-flow", version)]
pub(crate) enum Command {
    /// Run a flow on this machine, without a cluster
    ///
    /// It ends when all sources have ended, or with SIGTERM or Ctrl-C. SIGUSR1 pauses it, SIGUSR2 resumes it.
    Run {
        /// A file with flows, such as main.troy
        file: PathBuf,
        /// The flow to run [default: main; without --arg the flows that the file deploys, if there are any]
        #[arg(long)]
        flow: Option<String>,
        /// An argument of the flow. Text if its default is text; otherwise JSON, or else text
        #[arg(long = "arg", value_name = "NAME=VALUE", value_parser = argument)]
        args: Vec<(String, String)>,
        /// How long a stop may take to deliver the events that are in flight
        #[arg(long, value_name = "DURATION", default_value = "90s", value_parser = longshore_input::duration)]
        stop_timeout: Duration,
    },
    /// Run one pipeline: JSON lines on standard input, what leaves any port as JSON lines on standard output
    Query {
        /// A file with the statements of a pipeline
        file: PathBuf,
        /// Do not use the real time: event number n (0, 1, 2, …) arrives at n × NS nanoseconds
        #[arg(long, value_name = "NS")]
        clock: Option<u64>,
    },
    /// Check an app, and print its flows and libraries as JSON; `longshore app pack` calls this
    Describe {
        /// The app's main.troy
        file: PathBuf,
    },
    /// Run a task in the current directory; a worker calls this
    Task,
    /// Time patterns of the extractor `grok`; a running flow calls this
    #[command(hide = true)]
    TryGrok,
}

impl Command {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::Run { file, flow, args, stop_timeout } => {
                local(&file, flow.as_deref(), &args)?.run(None, stop_timeout).await
            }
            Self::Query { file, clock } => query::query(&file, clock).await,
            Self::Describe { file } => describe::describe(&file),
            Self::Task => task().await,
            Self::TryGrok => crate::troy::serve_trials(),
        }
    }
}

fn local(file: &Path, flow: Option<&str>, given: &[(String, String)]) -> Result<Engine> {
    let program = Program::parse(&Source::open(file, Modules::Machine)?)?;
    let deployed = program.deployed();
    if flow.is_none() && given.is_empty() && !deployed.is_empty() {
        return Engine::build(&deployed);
    }
    let (flow, mut args) = (flow.unwrap_or("main"), Args::new());
    let defaults = if given.is_empty() { Args::new() } else { program.defaults(flow)? };
    for (name, text) in given {
        let default = defaults.get(name).unwrap_or(&serde_json::Value::Null);
        let value = longshore_input::argument(text, default).map_err(|why| anyhow!("--arg {name}: {why}"))?;
        ensure!(args.insert(name.clone(), value).is_none(), "--arg: the same name is given twice");
    }
    Engine::build(&[program.flow(flow, &args)?])
}

async fn task() -> Result<()> {
    crate::log::set_packed();
    let variable = |name| env::var(name).with_context(|| format!("{name} is not set; without a worker, use `run`"));
    let args = serde_json::from_str(&variable("LONGSHORE_ARGS")?).context("LONGSHORE_ARGS")?;
    let program = Program::parse(&Source::open(Path::new(MAIN_FILE), Modules::Archive)?)?;
    let flow = variable("LONGSHORE_FLOW")?;
    let engine = Engine::build(&[program.flow(&flow, &with_variables(args, program.defaults(&flow)?)?)?])?;
    let stop_timeout = env::var("LONGSHORE_STOP_TIMEOUT_MS").ok().and_then(|ms| ms.parse().ok());
    engine.run(Some(&AppSocket::open()?), stop_timeout.map_or(OLD_STOP_TIMEOUT, Duration::from_millis)).await
}

/// Adds the arguments that `env` in `app.toml` sets. Their values may be secrets, so an error quotes none.
fn with_variables(mut args: Args, defaults: Args) -> Result<Args> {
    for (name, default) in defaults {
        if let Some(text) = env::var(&name).ok().filter(|_| !args.contains_key(&name)) {
            let wrong = |_| anyhow!("env.{name} does not fit the type of the argument's default");
            let value = if default.is_null() {
                text.into()
            } else {
                longshore_input::argument(&text, &default).map_err(wrong)?
            };
            args.insert(name, value);
        }
    }
    Ok(args)
}

fn argument(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
