//! `longshore app`: packs, inspects, deploys and removes app archives, and imports the settings of sites.

mod dry_run;
mod import;
mod new;

use crate::args::app::{App, AppName, Deploy, Pack};
use crate::args::{Globals, ReadOptions};
use crate::common::Remote;
use crate::common::apps::{AppArchive, pack_into};
use crate::common::services;
use crate::common::source;
use crate::common::upgrade;
use crate::error::CliError;
use crate::output::warn;
use crate::output::{self, Format, OutputFile, Table, cell, format_size};
use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use longshore_api::Client;
use longshore_api::apps::{self, AppDetails, AppRemoved, Deployed, RemoveAppQuery};
use longshore_archive::Limits;
use longshore_archive::PackOptions;
use longshore_wire::Digest;
use longshore_wire::app::Manifest;
use longshore_wire::version::VersionDetails;
use serde::Serialize;
use serde_json::Value;
use std::fs::File;
use std::io::Seek as _;
use std::path::Path;

type Packer = fn(&Path, PackOptions, Option<&Client>) -> anyhow::Result<(AppArchive, longshore_archive::PackReport)>;

/// Runs a `longshore app` subcommand.
pub(crate) async fn app(globals: &Globals, args: App) -> anyhow::Result<()> {
    let remote = || Remote::new(globals);
    match args {
        App::New(args) => new::new(&args, globals.format()),
        App::Pack(args) => longshore_spawn::spawn_blocking(move || pack(args)).await?,
        App::Inspect { file } => inspect(&file, globals.format()),
        App::Deploy { source, upgrade, dry_run: true, waves } => {
            dry_run::run(&remote().await?, &source, upgrade.then_some(&waves)).await
        }
        App::Deploy { source, upgrade, waves, .. } => {
            let remote = remote().await?;
            let deployed = deploy(&remote.api, &source).await?;
            remote.print(&deployed, |Deployed { app, version, sha256, .. }| {
                output::line(&output::sanitize(&format!("{app} version {version} ({sha256})")))
            })?;
            if upgrade { upgrade::upgrade_all(&remote.api, &deployed, &waves).await } else { Ok(()) }
        }
        App::Import(args) => import::run(&remote().await?, &args).await,
        App::List(read_options) => list(&remote().await?, read_options).await,
        App::Show { app: AppName { app }, read_options } => show(&remote().await?, &app, read_options).await,
        App::Remove { app: AppName { app }, purge } => {
            let remote = remote().await?;
            let removed = remote.api.call(apps::REMOVE, [&app]).query(&RemoveAppQuery { purge }).await?;
            warn(removed.data_warning.as_deref());
            warn(removed.outbox_warning.as_deref());
            if removed.backlog_bytes > 0 {
                let size = format_size(removed.backlog_bytes);
                warn(Some(&format!(
                    "about {size} of events were undelivered when the app stopped; they are part of its data"
                )));
            }
            for warning in &removed.group_warnings {
                warn(Some(warning));
            }
            remote.print(&removed, |removed| {
                output::message(&format!(
                    "removed app {}; {}",
                    output::sanitize(&app),
                    describe_data_retention(removed)
                ));
                Ok(())
            })
        }
    }
}

/// Describes what happens to the data of a removed app.
fn describe_data_retention(removed: &AppRemoved) -> String {
    let undo = "`longshore data restore` restores it";
    match (removed.workers_pending, removed.retention_days) {
        (Some(0), _) => "its data is deleted".to_owned(),
        (Some(pending), _) => format!(
            "its data is being deleted; the remaining workers ({pending}) will delete it within a minute, or when they reconnect"
        ),
        (None, Some(days)) => {
            format!("its data is set aside for {days} days, unless it is `scratch`: {undo}, and --purge deletes it now")
        }
        _ => format!("its data is set aside until `longshore data remove` deletes it, unless it is `scratch`; {undo}"),
    }
}

/// Packs a directory into an archive file. A failure leaves no partial archive behind.
fn pack(args: Pack) -> anyhow::Result<()> {
    let (report, out) = if let Some(name) = &args.file {
        let mut out = OutputFile::create(name.as_ref())?;
        (
            pack_into(
                &args.dir,
                &PackOptions { name: args.name, ..PackOptions::default() },
                None,
                out.file(),
                &|_| Vec::new(),
            )?,
            out,
        )
    } else {
        // The file is named after the app, and the app's name is known only after packing.
        let mut packed =
            tempfile::tempfile_in(".").context("cannot create a temporary file in the current directory")?;
        let report = pack_into(
            &args.dir,
            &PackOptions { name: args.name, ..PackOptions::default() },
            None,
            &mut packed,
            &|_| Vec::new(),
        )?;
        let mut out = OutputFile::create(format!("{}.tar", report.manifest.name).as_ref())?;
        packed
            .rewind()
            .and_then(|()| std::io::copy(&mut packed, out.file()))
            .context("cannot write the app archive to the output file")?;
        (report, out)
    };
    let default_name = format!("{}.tar", report.manifest.name);
    let name = args.file.unwrap_or_else(|| default_name.clone());
    let output_dir = out.temp_path().with_file_name("").canonicalize()?;
    let source_dir = args.dir.canonicalize()?;
    let is_default_file = output_dir == source_dir && Path::new(&name).file_name() == Some(default_name.as_ref());
    if output_dir.starts_with(&source_dir) && !is_default_file {
        let reason = "is inside the directory being packed, so the next archive would contain it; choose another path";
        return Err(CliError::usage(format!("{name} {reason}")).into());
    }
    let mode = out.existing_mode().unwrap_or(0o644);
    let is_stdout = out.is_stdout();
    out.commit(mode)?;
    if is_stdout {
        return Ok(());
    }
    let app = &report.manifest.name;
    let files = report.manifest.files.len();
    output::line(&format!("{name}: {app}, {files} files, {}, sha256 {}", format_size(report.size), report.digest))
}

/// The JSON output of `longshore app inspect`.
#[derive(Serialize)]
struct InspectOutput {
    sha256: Digest,
    size: u64,
    manifest: Manifest,
}

/// Runs `longshore app inspect`: verifies an app archive, and prints its manifest, digest and size.
fn inspect(path: &Path, format: Format) -> anyhow::Result<()> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let archive = longshore_archive::inspect(std::io::BufReader::new(file), &Limits::default())
        .with_context(|| format!("{} is not a valid archive", path.display()))?;
    match format {
        Format::Json => {
            output::json(&InspectOutput { sha256: archive.digest, size: archive.size, manifest: archive.manifest })
        }
        _ => print_manifest(&archive.manifest, archive.digest, archive.size),
    }
}

fn print_manifest(manifest: &Manifest, digest: Digest, bytes: u64) -> anyhow::Result<()> {
    output::line(&format!("app      {} (runtime {})", manifest.name, manifest.runtime))?;
    output::line(&format!("sha256   {digest}"))?;
    output::line(&format!("size     {}\n", format_size(bytes)))?;
    let mut flows = Table::new(&["FLOW", "ENTRY", "ARGUMENTS"], false);
    for (name, flow) in &manifest.flows {
        let args = flow.args.iter().map(|(name, default)| format_argument(name, default));
        flows.add_row(vec![name.clone(), flow.settings.entry.join(" "), args.collect::<Vec<_>>().join(", ")]);
    }
    flows.print()?;
    output::line("")?;
    if !manifest.requests.is_empty() {
        let mut requests = Table::new(&["REQUEST", "ENTRY"], false);
        for (name, request) in &manifest.requests {
            let entry = if request.entry.is_empty() { "(a running task)".to_owned() } else { request.entry.join(" ") };
            requests.add_row(vec![name.clone(), entry]);
        }
        requests.print()?;
        output::line("")?;
    }
    if manifest.flows.values().any(|flow| !flow.settings.packed_images.is_empty()) {
        let mut images = Table::new(&["FLOW", "SERVICE", "PACKED IMAGE"], false);
        for (name, flow) in &manifest.flows {
            for (service, image) in &flow.settings.packed_images {
                images.add_row(vec![name.clone(), service.clone(), image.clone()]);
            }
        }
        images.print()?;
        output::line("")?;
    }
    let mut files = Table::new(&["FILE", "SIZE", "SHA256"], false);
    for file in &manifest.files {
        let name = match &file.link {
            Some(target) => format!("{} -> {target}", file.path),
            None if file.executable => format!("{}*", file.path),
            None => file.path.clone(),
        };
        files.add_row(vec![name, format_size(file.size), file.sha256.to_string()]);
    }
    files.print()
}

/// Uploads an archive, or a directory after packing it.
pub fn deploy<'a>(client: &'a Client, args: &'a Deploy) -> LocalBoxFuture<'a, anyhow::Result<Deployed>> {
    Box::pin(async move {
        let (mut archive, details) = open_archive(client, args, AppArchive::pack).await?;
        // The upload reports an invalid archive.
        if let Ok(manifest) = longshore_archive::peek(&archive.file, &Limits::default()) {
            services::print_for_deploy(client, &manifest).await;
        }
        let earlier = if args.note.is_some() { client.call(apps::LIST, []).await? } else { Vec::new() };
        let deployed = archive.deploy(client, details).await?;
        if archive.uploaded_bytes != deployed.size {
            let (uploaded, size) = (format_size(archive.uploaded_bytes), format_size(deployed.size));
            output::message(&format!("uploaded {uploaded} for an archive of {size}"));
        }
        if earlier.iter().any(|it| (&it.app, it.version) == (&deployed.app, deployed.version)) {
            source::warn_of_unstored_note(&deployed.app);
        }
        Ok(deployed)
    })
}

/// Opens an archive, or packs a directory into a temporary file with `pack`.
async fn open_archive(client: &Client, args: &Deploy, pack: Packer) -> anyhow::Result<(AppArchive, VersionDetails)> {
    let display_path = args.path.display();
    let is_dir = std::fs::metadata(&args.path).with_context(|| format!("cannot read {display_path}"))?.is_dir();
    let (archive, details) = if is_dir {
        let dir = args.path.clone();
        let (name, client) = (args.name.clone(), client.clone());
        let packing = longshore_spawn::spawn_blocking(move || {
            let details = source::read_commit(&dir);
            let (archive, report) = pack(&dir, PackOptions { name, ..PackOptions::default() }, Some(&client))?;
            Ok::<_, anyhow::Error>((archive, VersionDetails { mounts: report.mounts, ..details }))
        });
        packing.await??
    } else if args.name.is_some() {
        return Err(CliError::usage("--name works only with a directory; an archive already has a name").into());
    } else {
        (
            AppArchive::open(&args.path).with_context(|| format!("cannot read {display_path}"))?,
            VersionDetails::default(),
        )
    };
    Ok((archive, VersionDetails { note: args.note.clone(), ..details }))
}

/// Runs `longshore app list`.
async fn list(remote: &Remote, read_options: ReadOptions) -> anyhow::Result<()> {
    let apps = remote.fetch(remote.api.call(apps::LIST, []).query(&read_options.into()), read_options).await?;
    remote.print(&apps, |apps| {
        let mut table = Table::new(&["APP", "VERSION", "FLOWS", "SIZE", "(SHA256)"], remote.wide());
        for app in apps {
            table.add_row(vec![
                cell(&app.app),
                cell(&app.version),
                cell(&app.flows),
                format_size(app.size),
                cell(&app.sha256),
            ]);
        }
        table.print()
    })
}

/// Runs `longshore app show`.
async fn show(remote: &Remote, app: &str, read_options: ReadOptions) -> anyhow::Result<()> {
    let mut call = remote.api.call(apps::SHOW, [app]).query(&read_options.into());
    if remote.format != Format::Json {
        call = call.header("prefer", "return=minimal");
    }
    let app = remote.fetch(call, read_options).await?;
    warn(app.files_error.as_ref().map(|reason| format!("the files are not listed: {reason}")).as_deref());
    remote.print(&app, |app| {
        let version = &app.version.to_string();
        for (name, text) in
            [("app", &app.app), ("version", version), ("runtime", &app.runtime), ("sha256", &app.sha256)]
        {
            output::line(&format!("{name:<8} {}", output::sanitize(text)))?;
        }
        output::line("")?;
        let mut flows = Table::new(&["FLOW", "ENTRY", "ARGUMENTS", "RESTART"], remote.wide());
        for (name, flow) in &app.flows {
            let args = flow.args.iter().map(|(name, default)| format_argument(name, default));
            let entry = flow.entry.iter().map(cell).collect::<Vec<_>>().join(" ");
            flows.add_row(vec![name.clone(), entry, args.collect::<Vec<_>>().join(", "), cell(&flow.restart)]);
        }
        flows.print()?;
        output::line("")?;
        print_declarations(app)?;
        if !app.requests.is_empty() {
            output::line(&format!("requests {}\n", output::sanitize(&cell(&app.requests.keys().collect::<Vec<_>>()))))?;
        }
        let source_column = if app.versions.iter().any(|it| it.source.is_some()) { "SOURCE" } else { "(SOURCE)" };
        let mut versions = Table::new(&["VERSION", "INSTALLED", "SIZE", "SHA256", source_column], remote.wide());
        for installed in &app.versions {
            versions.add_row(vec![
                cell(&installed.version),
                output::format_timestamp(installed.installed),
                format_size(installed.size),
                cell(&installed.sha256),
                cell(&source::format_source(installed.source.as_ref())),
            ]);
        }
        versions.print()
    })
}

/// Formats a flow argument with its default value.
fn format_argument(name: &str, default: &Value) -> String {
    if default.is_null() { format!("{name} (required)") } else { format!("{name}={default}") }
}

/// Prints the services that an app's flows serve and use.
fn print_declarations(app: &AppDetails) -> anyhow::Result<()> {
    if app.flows.values().any(|flow| !flow.serves.is_empty()) {
        let mut table = Table::new(&["FLOW", "SERVES", "PORT", "ALLOW"], false);
        for (flow_name, flow) in &app.flows {
            for (name, port) in &flow.serves {
                table.add_row(vec![
                    flow_name.clone(),
                    format!("{}/{name}", app.app),
                    cell(&port.port),
                    cell(&port.allow),
                ]);
            }
        }
        table.print()?;
        output::line("")?;
    }
    if app.flows.values().any(|flow| !flow.uses.is_empty()) {
        let mut table = Table::new(&["FLOW", "USES", "AS", "REACH", "INSTANCE"], false);
        for (flow_name, flow) in &app.flows {
            for (name, used) in &flow.uses {
                table.add_row(vec![
                    flow_name.clone(),
                    cell(&used.service),
                    name.clone(),
                    cell(&used.reach),
                    cell(&used.instance),
                ]);
            }
        }
        table.print()?;
        output::line("")?;
    }
    Ok(())
}
