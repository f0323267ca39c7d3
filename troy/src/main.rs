//! `longshore-flow`: runs apps in Troy, the language of Tremor (troy/docs/apps.md). The modules, from top to bottom:
//!
//! | | |
//! |---|---|
//! | `commands` | `run`, `query`, `task`, `describe` |
//! | `engine` | builds flows; starts, pauses and drains them |
//! | `connectors` | sources and sinks, one per file |
//! | `hub` | routes events between connectors and pipelines; queues, back-pressure, retries, vnodes |
//! | `pipeline` | the graph of one pipeline |
//! | `operators` | the graph's nodes: select, windows, scripts, operators |
//! | `format` | codecs, pre- and postprocessors |
//! | `troy` | parsing, modules, arguments, errors with source locations |
//! | `socket`, `event`, `log`, `prelude` | app socket; events and acks; logging; values |

#![expect(clippy::result_large_err, reason = "the error type is that of tremor-script")]

mod commands;
mod connectors;
mod engine;
mod event;
mod format;
mod hub;
mod log;
mod operators;
mod pipeline;
mod prelude;
mod socket;
mod troy;

use clap::Parser;
use std::process::ExitCode;

/// Signals to the worker that the flow finished but dropped events, so a restart would not help.
const EXIT_EVENTS_DROPPED: u8 = 3;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let command = commands::Command::parse();
    let is_task = matches!(command, commands::Command::Task);
    let Err(error) = run(command) else { return ExitCode::SUCCESS };
    log::log_line(format_args!("error: {error:#}"));
    if is_task && error.is::<engine::EventsDroppedError>() {
        ExitCode::from(EXIT_EVENTS_DROPPED)
    } else {
        ExitCode::FAILURE
    }
}

fn run(command: commands::Command) -> anyhow::Result<()> {
    if matches!(command, commands::Command::Task) {
        log::hide_task_secrets()?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(command.run());
    // A read of standard input cannot be cancelled.
    runtime.shutdown_background();
    result
}
