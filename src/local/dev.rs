//! `longshore dev`: runs a whole cluster in one process, and optionally an app or an `apply` file on it.

mod fleet;
mod follow;
mod nodes;
mod secrets;
mod sites;
mod topics;

use crate::run::{SHUTDOWN_TIMEOUT, Signals, force_exit};
use longshore_api::dashboard::{CREATE_LINK, NewLink};
use longshore_api::instances::{self, InstanceState};
use longshore_api::nodes::{LIST, NodeState, NodeUpdate, UPDATE};
use longshore_api::{Client, Consent, Consents};
use longshore_archive::{PackOptions, pack};
use longshore_cli::args::app::Deploy;
use longshore_cli::args::flow::Start;
use longshore_cli::args::local::Dev;
use longshore_cli::commands::apply::{self, ApplyFile, Apps};
use longshore_cli::commands::{app, flow};
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output;
use longshore_wire::Runtime;
use longshore_wire::service::SITE_LABEL;
use nodes::DevCluster;
use sites::DEFAULT_SITE;
use std::path::Path;
use std::time::{Duration, Instant};

/// Interval between readiness checks while the cluster starts.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What `longshore dev` was asked to run.
#[derive(Default)]
struct Workload {
    /// The loaded file and its apps, unless the argument is an app directory.
    apply_file: Option<(ApplyFile, Apps)>,
    /// Whether a flow uses a service or the keys of its own site.
    needs_site: bool,
}

/// Runs `longshore dev` until interrupted or, with `--once`, until all tasks have exited.
pub(crate) async fn dev(mut args: Dev, timeout: Duration) -> anyhow::Result<()> {
    // Validate before starting anything, because a wrong directory is the most common error.
    let Workload { apply_file, needs_site } = validate_input(&args).await?;
    if needs_site && !args.labels.iter().any(|(name, _)| name == SITE_LABEL) {
        output::message(&format!(
            "All workers belong to the site {DEFAULT_SITE}; use --label {SITE_LABEL}=… to change that."
        ));
        args.labels.push((SITE_LABEL.to_owned(), DEFAULT_SITE.to_owned()));
    }
    if let Some((file, _)) = &apply_file {
        sites::add_per_labels(file.flows.values().filter_map(|flow| flow.per.as_ref()), &mut args.labels);
    }
    let mut signals = Signals::new()?;
    let nodes = tokio::select! {
        nodes = DevCluster::start(&args) => nodes?,
        signal = signals.wait_for_shutdown() => return Err(CliError::new(Exit::Failed, format!("received {signal} while starting")).into()),
    };
    let result = tokio::select! {
        result = run_workload(&args, &nodes, apply_file, timeout) => result,
        reason = nodes.stopped() => Err(CliError::new(Exit::Failed, reason).into()),
        _ = signals.wait_for_shutdown() => {
            output::message("stopping; press Ctrl-C again to exit immediately");
            Ok(())
        }
    };
    tokio::select! {
        () = nodes.stop(SHUTDOWN_TIMEOUT) => {}
        _ = signals.wait_for_second_signal() => {
            output::message("exiting immediately; the app's tasks may still be running");
            force_exit();
        }
    }
    result
}

/// Validates the app directory or `apply` file.
async fn validate_input(args: &Dev) -> anyhow::Result<Workload> {
    let Some(path) = args.app_dir.clone() else { return Ok(Workload::default()) };
    let Some(file) = ApplyFile::find(&path).filter(|file| file.is_file()) else {
        let packed =
            longshore_spawn::spawn_blocking(move || pack(&path, &PackOptions::default(), &mut std::io::sink()))
                .await??;
        return Ok(Workload { apply_file: None, needs_site: packed.manifest.flows.values().any(sites::needs_site) });
    };
    if !args.args.is_empty() {
        return Err(
            CliError::usage(format!("--arg requires an app directory; set `args` in {}", file.display())).into()
        );
    }
    let (file, apps) = apply::load(file, Default::default(), None).await?;
    let needs_site = apps.flows().any(|(_, flow)| sites::needs_site(flow));
    Ok(Workload { apply_file: Some((file, apps)), needs_site })
}

/// Waits for the cluster to become ready, starts the app or applies the file, and follows the task output.
async fn run_workload(
    args: &Dev,
    nodes: &DevCluster,
    apply_file: Option<(ApplyFile, Apps)>,
    timeout: Duration,
) -> anyhow::Result<()> {
    // `dev` has no flags for consents, and only a deletion is worth a question in a trial.
    let consents = Consents::default().with(Consent::Empty, true).with(Consent::Force, true);
    let client = Client::new(nodes.api())?.with_timeout(timeout);
    let client = client.with_consents(consents).with_confirmation(output::accept_dangers);
    wait_until_ready(&client, args, timeout).await?;
    apply_labels(&client, args).await?;
    if !args.once {
        let link = client.call(CREATE_LINK, []).body(&NewLink::default()).await?;
        output::message(&format!("Dashboard: {}\n", link.url.unwrap_or_default()));
    }
    print_banner(args, nodes);
    let Some(dir) = &args.app_dir else { return std::future::pending().await };
    topics::wait_for_level(&client).await?;
    let instances = match apply_file {
        Some((file, apps)) => fleet::launch(&client, args, file, apps).await?,
        None => vec![launch(&client, args, dir).await?],
    };
    follow::follow(&client, &instances, args).await
}

/// Sets the `--label` values on every worker, replacing `{n}` with the worker's number.
async fn apply_labels(client: &Client, args: &Dev) -> anyhow::Result<()> {
    if args.labels.is_empty() {
        return Ok(());
    }
    topics::wait_for_level(client).await?;
    for number in 1..=args.workers {
        let mut update = NodeUpdate::default();
        for (name, value) in &args.labels {
            update.set_label(name, Some(&value.replace("{n}", &number.to_string())));
        }
        client.call(UPDATE, [&format!("worker-{number}")]).body(&update).await?;
    }
    Ok(())
}

/// Waits until all nodes are ready.
async fn wait_until_ready(client: &Client, args: &Dev, timeout: Duration) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let nodes = client.call(LIST, []).await;
        let ready = || nodes.iter().flatten().filter(|node| node.state == NodeState::Ready);
        let workers = ready().filter(|node| node.is_worker()).count();
        let controls = ready().filter(|node| node.is_control()).count();
        if workers >= usize::from(args.workers) && controls >= usize::from(args.control) {
            return Ok(());
        }
        if start.elapsed() > timeout {
            let reason = match &nodes {
                Ok(_) => format!(
                    "{controls} of {} control nodes and {workers} of {} workers are ready",
                    args.control, args.workers
                ),
                Err(error) => error.to_string(),
            };
            let hint = "set LONGSHORE_LOG=info to see the nodes' logs";
            let message =
                format!("the cluster is not ready after {}: {reason}; {hint}", output::format_duration(timeout));
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_banner(args: &Dev, nodes: &DevCluster) {
    let controls = output::format_count(args.control.into(), "control node");
    let workers = output::format_count(args.workers.into(), "worker");
    let data = match &args.data {
        Some(dir) => format!("data in {}", dir.display()),
        None if args.memory => "data in memory, deleted on exit".to_owned(),
        None => "data deleted on exit".to_owned(),
    };
    let api = nodes.api();
    output::message(&format!("Started {controls} and {workers} ({}; {data}; API at {api}).", args.transport));
    if !args.once {
        let address = if nodes.is_announced() { String::new() } else { format!("  export LONGSHORE_API={api}\n") };
        output::message(&format!("In another terminal:\n\n{address}  {} node list\n", output::binary_name()));
        output::message("Press Ctrl-C to stop the cluster.\n");
    }
}

/// Packs, deploys and starts the app, first stopping the instance from a previous run. Returns the instance name.
async fn launch(client: &Client, args: &Dev, dir: &Path) -> anyhow::Result<String> {
    let deployed = app::deploy(client, &Deploy { path: dir.to_owned(), name: None, note: None }).await?;
    let app = deployed.app;
    topics::create_declared(client, &app).await?;
    let flows = client.call(longshore_api::apps::SHOW, [&app]).await?.flows;
    let declared = flows.values().flat_map(|flow| {
        secrets::declared_secrets(
            &app,
            &flow.secrets,
            flow.registry_login.iter().chain(flow.registry_logins.values()).collect(),
        )
    });
    secrets::put(client, args, declared.collect()).await?;
    // The workers share one machine, on which a second copy of a project would find its ports taken.
    let is_project =
        flows.get("main").is_some_and(|flow| flow.runtime.as_deref().map(Runtime::from) == Some(Runtime::Compose));
    if is_project
        && !client
            .call(LIST, [])
            .await?
            .iter()
            .any(|node| node.runtimes.iter().any(|name| Runtime::from(name.as_str()) == Runtime::Compose))
    {
        let message = "a Compose project needs a running Docker engine that this user can access; check `docker ps`";
        return Err(CliError::new(Exit::Failed, message).into());
    }
    let workers = if is_project { "worker-1" } else { "all workers" };
    output::message(&format!(
        "Deployed app {app} version {} and started it on {workers}. Task output:",
        deployed.version
    ));
    let previous = client.call(instances::SHOW, [&app]).await;
    if previous.is_ok_and(|previous| previous.wanted != InstanceState::Stopped) {
        flow::stop_and_wait(client, &app).await?;
    }
    let start = Start {
        per: None,
        flow: app.clone(),
        name: Some(app.clone()),
        on: Some("all".to_owned()),
        selector: is_project.then(|| "name=worker-1".to_owned()),
        args: args.args.clone(),
        ..Start::default()
    };
    flow::start(client, &start).await?;
    Ok(app)
}
