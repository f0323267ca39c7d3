//! `longshore local`: what someone at a worker's machine can do without the cluster.

use crate::run;
use longshore_api::Client;
use longshore_api::local::{self, LocalLogQuery, LocalRestartQuery, LocalStatus};
use longshore_cli::args::Globals;
use longshore_cli::args::local::ConfigFile;
use longshore_cli::args::on_site::{Local, LocalCommand, LocalLogs};
use longshore_cli::args::task::LogFilter;
use longshore_cli::commands::task::logs::{self, Layout};
use longshore_cli::commands::task::print_containers;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format, format_size, sanitize};
use longshore_cli::running;
use longshore_worker::{Export, stored_node_id};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The file that `longshore join` writes by default.
const DEFAULT_CONFIG: &str = "/etc/longshore/worker.toml";

pub(crate) async fn on_site(Local { config, command }: Local, globals: &Globals) -> anyhow::Result<()> {
    let format = globals.format();
    let worker = || find_socket(config.clone()).map(|socket| Client::unix(socket).with_timeout(globals.timeout));
    match command {
        LocalCommand::Status => {
            let status = worker()?.call(local::STATUS, []).await?;
            if format == Format::Json { output::json(&status) } else { print_status(&status, format) }?;
            if status.problems.is_empty() { Ok(()) } else { Err(CliError::with_code(Exit::Failed as u8).into()) }
        }
        LocalCommand::Logs(LocalLogs { instance, follow, filter }) => {
            let LogFilter { tail, since, until, grep, ignore_case, service, run } = filter;
            let query = LocalLogQuery { follow, tail, since, until, grep, ignore_case, run, service };
            let response = worker()?.call(local::LOGS, [&instance]).query(&query).send().await?;
            if logs::print(response, if format == Format::Json { Layout::Json } else { Layout::Timestamped }).await?
                == 0
            {
                output::message("the log has no such lines");
            }
            Ok(())
        }
        LocalCommand::Restart { instance, service, force } => {
            let part = service.as_ref().map(|service| format!("service {service} of ")).unwrap_or_default();
            let restart =
                worker()?.call(local::RESTART, [&instance]).query(&LocalRestartQuery { service, force }).await?;
            if format == Format::Json {
                return output::json(&restart);
            }
            let verb = if restart.finished { "restarted" } else { "restarting" };
            output::line(&sanitize(&format!("{verb} {part}{instance}; see `longshore local status`")))
        }
        LocalCommand::Export { instance, dir } => {
            export(config.unwrap_or_else(|| DEFAULT_CONFIG.into()), instance, &dir, format).await
        }
    }
}

/// Returns the socket of the worker with this configuration file, or else of the only worker that runs.
fn find_socket(config: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let mut sockets = running::worker_sockets();
    if let Some(file) = config {
        let node = stored_node_id(&run::load(&ConfigFile { file })?.node.data_dir);
        sockets.retain(|link| node.is_some_and(|node| link.ends_with(node.to_string())));
    }
    sockets.retain(|socket| UnixStream::connect(socket).is_ok());
    match sockets.pop() {
        Some(only) if sockets.is_empty() => Ok(only),
        Some(_) => Err(CliError::usage("several workers run on this machine; select one with -c FILE").into()),
        None => {
            let message = "found no running worker; use sudo, and see `systemctl status longshore-worker`";
            Err(CliError::new(Exit::Failed, message).into())
        }
    }
}

fn print_status(status: &LocalStatus, format: Format) -> anyhow::Result<()> {
    let line = |text: String| output::line(&sanitize(&text));
    line(format!("Worker:  {}", status.name))?;
    line(format!("Link:    {}", if status.link_error.is_some() { "down" } else { "connected" }))?;
    line(format!("Outbox:  {} records waiting", status.outbox_records))?;
    line(format!("Disk:    {} free in {}", format_size(status.free_bytes), status.data_dir))?;
    for task in &status.tasks {
        let reason = task.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        output::line("")?;
        line(format!("{}, version {}: {}{reason}", task.instance, task.version, task.state))?;
        line(format!("Data:    {}", task.data))?;
        print_containers(&task.containers, format == Format::Wide)?;
    }
    output::line(if status.problems.is_empty() {
        "\nNothing needs attention on this machine. Only `longshore status` knows of a task that is missing here, and of its earlier runs."
    } else {
        "\nNeeds attention:"
    })?;
    status.problems.iter().try_for_each(|problem| line(format!("- {problem}")))
}

async fn export(file: PathBuf, instance: String, dir: &Path, format: Format) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(
            CliError::new(Exit::Failed, "an export needs root, to keep the owners of the files; use sudo").into()
        );
    }
    let node = run::load(&ConfigFile { file })?.node;
    if stored_node_id(&node.data_dir).is_none() {
        return Err(CliError::new(Exit::NotFound, format!("no worker has run in {}", node.data_dir.display())).into());
    }
    let export = Export { data_dir: node.data_dir, labels: node.labels, instance, target: std::path::absolute(dir)? };
    let exported = export.run().await.map_err(CliError::from)?;
    if format == Format::Json {
        return output::json(&exported);
    }
    for feature in &exported.missing {
        output::message(&sanitize(&format!("warning: plain Compose cannot give {feature}")));
    }
    let (project, dir) = (&exported.project, dir.display());
    output::line(&sanitize(&format!(
        "The project '{project}' is down. Start it with `docker compose up -d` in {dir}."
    )))?;
    output::line("Until then, keep the worker stopped: it would start the task again, on its own copy of the data.")
}
