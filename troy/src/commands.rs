//! The command line.

mod describe;
mod query;

use crate::engine::Engine;
use crate::socket::AppSocket;
use crate::troy::{Args, Flow, ModuleSearch, Program, Source};
use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Parser;
use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAIN_FILE: &str = "main.troy";
/// The stop timeout if the worker does not pass one. Such a worker sends SIGKILL after this time.
const FALLBACK_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Run flows and pipelines written in Troy, the language of Tremor
///
/// `use` searches for modules in the file's directory, then in the directories of TREMOR_PATH, then in Tremor's
/// standard library, which is built into this binary.
#[derive(Parser)]
#[command(name = "longshore-flow", version)]
pub(crate) enum Command {
    /// Run a flow on this machine, without a cluster
    ///
    /// The flow exits when all sources are exhausted, or on SIGTERM or Ctrl-C. SIGUSR1 pauses it, SIGUSR2 resumes it.
    Run {
        /// A file that defines flows, such as main.troy
        file: PathBuf,
        /// The flow to run [default: main; without --arg, the flows that the file deploys, if any]
        #[arg(long)]
        flow: Option<String>,
        /// Set a flow argument. VALUE is a string if the default is one; otherwise it is parsed as JSON if possible
        #[arg(long = "arg", value_name = "NAME=VALUE", value_parser = parse_argument)]
        args: Vec<(String, String)>,
        /// Maximum time to deliver in-flight events when the flow stops
        #[arg(long, value_name = "DURATION", default_value = "90s", value_parser = longshore_input::parse_duration)]
        stop_timeout: Duration,
    },
    /// Run one pipeline: read JSON lines from standard input, and write the events of all ports to standard output
    ///
    /// Exits with 1 if a line was invalid or an event has failed.
    Query {
        /// A file that contains the statements of a pipeline, or with --pipeline one that defines flows
        file: PathBuf,
        /// Run the pipeline that the flow creates under this name
        #[arg(long, value_name = "NAME")]
        pipeline: Option<String>,
        /// The flow that creates the pipeline
        #[arg(long, default_value = "main", requires = "pipeline")]
        flow: String,
        /// Set a flow argument, as for `run`
        #[arg(long = "arg", value_name = "NAME=VALUE", value_parser = parse_argument, requires = "pipeline")]
        args: Vec<(String, String)>,
        /// Use a simulated clock: event number n (0, 1, 2, …) arrives at n × NS nanoseconds
        #[arg(long, value_name = "NS")]
        clock: Option<u64>,
    },
    /// Validate an app, and print its flows and libraries as JSON (used by `longshore app pack`)
    Describe {
        /// The app's main.troy
        file: PathBuf,
    },
    /// Run a task in the current directory (used by the worker)
    Task,
    /// Measure the run time of `grok` patterns (used by a running flow)
    #[command(hide = true)]
    TryGrok,
}

impl Command {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::Run { file, flow, args, stop_timeout } => {
                build_local_engine(&file, flow.as_deref(), &args)?.run(None, stop_timeout).await
            }
            Self::Query { file, pipeline, flow, args, clock } => {
                if clock.is_some() {
                    crate::troy::make_random_deterministic();
                }
                let source = Source::open(&file, ModuleSearch::Machine)?;
                let query = match &pipeline {
                    Some(name) => bind_arguments(&Program::parse(&source)?, &flow, &args)?.pipeline(name)?,
                    None => crate::troy::parse_query(&source)?,
                };
                let name = pipeline.unwrap_or_else(|| file.file_stem().unwrap_or_default().to_string_lossy().into());
                query::run_query(name, &query, clock).await
            }
            Self::Describe { file } => describe::describe(&file),
            Self::Task => run_task().await,
            Self::TryGrok => crate::troy::serve_trials(),
        }
    }
}

/// Builds the engine for `run`: the selected flow with its `--arg` values, or else the flows that the file deploys.
fn build_local_engine(file: &Path, flow: Option<&str>, cli_args: &[(String, String)]) -> Result<Engine> {
    let program = Program::parse(&Source::open(file, ModuleSearch::Machine)?)?;
    let deployed = program.deployed();
    if flow.is_none() && cli_args.is_empty() && !deployed.is_empty() {
        return Engine::build(&deployed);
    }
    Engine::build(&[bind_arguments(&program, flow.unwrap_or("main"), cli_args)?])
}

fn bind_arguments(program: &Program, flow: &str, cli_args: &[(String, String)]) -> Result<Flow> {
    let mut args = Args::new();
    let defaults = if cli_args.is_empty() { Args::new() } else { program.defaults(flow)? };
    for (name, text) in cli_args {
        let default = defaults.get(name).unwrap_or(&serde_json::Value::Null);
        let value =
            longshore_input::parse_argument(text, default).map_err(|reason| anyhow!("--arg {name}: {reason}"))?;
        ensure!(args.insert(name.clone(), value).is_none(), "--arg {name} is given more than once");
    }
    program.instantiate(flow, &args)
}

/// Runs the flow that the worker specified in the `LONGSHORE_*` environment variables.
async fn run_task() -> Result<()> {
    crate::log::set_running_archive();
    let require_env = |name| env::var(name).with_context(|| format!("{name} is not set; outside a task, use `run`"));
    let args = serde_json::from_str(&require_env("LONGSHORE_ARGS")?).context("LONGSHORE_ARGS")?;
    let program = Program::parse(&Source::open(Path::new(MAIN_FILE), ModuleSearch::Archive)?)?;
    let flow = require_env("LONGSHORE_FLOW")?;
    let engine = Engine::build(&[program.instantiate(&flow, &with_env_args(args, program.defaults(&flow)?)?)?])?;
    let stop_timeout = env::var("LONGSHORE_STOP_TIMEOUT_MS").ok().and_then(|ms| ms.parse().ok());
    engine.run(Some(&AppSocket::open()?), stop_timeout.map_or(FALLBACK_STOP_TIMEOUT, Duration::from_millis)).await
}

/// Adds the arguments that `env` in `app.toml` sets. The values may be secrets, so errors never include them.
fn with_env_args(mut args: Args, defaults: Args) -> Result<Args> {
    for (name, default) in defaults {
        if let Ok(text) = env::var(&name)
            && !args.contains_key(&name)
        {
            let type_error = |_| anyhow!("env.{name} does not match the type of the argument's default value");
            let value = if default.is_null() {
                text.into()
            } else {
                longshore_input::parse_argument(&text, &default).map_err(type_error)?
            };
            args.insert(name, value);
        }
    }
    Ok(args)
}

fn parse_argument(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
