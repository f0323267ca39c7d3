//! `longshore app`: archives.

mod new;

use super::{Remote, fleet, flow, items};
use crate::args::app::{App, AppName, Deploy, Pack};
use crate::args::{Globals, Reading};
use crate::client::{Call, Client, file, path};
use crate::error::Failed;
use crate::output::{self, Format, OutputFile, Progress, Table, cell, size};
use anyhow::Context as _;
use hyper::Method;
use longshore_archive::{Limits, PackOptions, PackReport};
use longshore_wire::Digest;
use longshore_wire::app::{LINKS_FORMAT, Manifest};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufWriter, Seek as _, Write as _};
use std::path::Path;

pub(crate) async fn app(globals: &Globals, args: App) -> anyhow::Result<()> {
    let remote = || Remote::new(globals);
    match args {
        App::New(args) => new::new(&args, globals.format()),
        App::Pack(args) => tokio::task::spawn_blocking(move || pack(args)).await?,
        App::Inspect { file } => inspect(&file, globals.format()),
        App::Deploy { source, upgrade, waves } => {
            let remote = remote().await?;
            let deployed = deploy(&remote.client, &source).await?;
            remote.print(&deployed, |deployed| {
                let text = |name: &str| output::plain(&cell(&deployed[name]));
                output::line(&format!("{} version {} ({})", text("app"), text("version"), text("sha256")))
            })?;
            if upgrade { flow::upgrade_all(&remote.client, &deployed, &waves).await } else { Ok(()) }
        }
        App::List(reading) => list(&remote().await?, reading).await,
        App::Show { app: AppName { app }, reading } => show(&remote().await?, &app, reading).await,
        App::Remove { app: AppName { app }, purge } => {
            let (remote, query) = (remote().await?, if purge { "?purge=true" } else { "" });
            let removed = remote.client.json(Call::new(Method::DELETE, path("/v1/apps/{}", &[&app]) + query)).await?;
            fleet::data::say_warning(&removed);
            remote.print(&removed, |removed| {
                output::say(&format!("removed app {}; {}", output::plain(&app), fleet::data::after_removal(removed)));
                Ok(())
            })
        }
    }
}

/// A failed pack leaves no partial archive.
fn pack(args: Pack) -> anyhow::Result<()> {
    let (report, out) = if let Some(name) = &args.file {
        let mut out = OutputFile::create(name.as_ref())?;
        (pack_into(&args.dir, args.name, out.file())?, out)
    } else {
        // The file is named after the app, which only packing tells.
        let mut packed = tempfile::tempfile_in(".").context("cannot write to .")?;
        let report = pack_into(&args.dir, args.name, &mut packed)?;
        let mut out = OutputFile::create(format!("{}.tar", report.manifest.name).as_ref())?;
        packed.rewind().and_then(|()| std::io::copy(&mut packed, out.file())).context("cannot write the archive")?;
        (report, out)
    };
    let own = format!("{}.tar", report.manifest.name);
    let name = args.file.unwrap_or_else(|| own.clone());
    let (into, from) = (out.temporary().with_file_name("").canonicalize()?, args.dir.canonicalize()?);
    if into.starts_with(&from) && (into != from || Path::new(&name).file_name() != Some(own.as_ref())) {
        let why = "is inside the folder that is packed, so the next archive would contain it; choose another place";
        return Err(Failed::usage(format!("{name} {why}")).into());
    }
    let (mode, is_stdout) = (out.existing_mode().unwrap_or(0o644), out.is_stdout());
    out.commit(mode)?;
    if is_stdout {
        return Ok(());
    }
    let (app, files) = (&report.manifest.name, report.manifest.files.len());
    output::line(&format!("{name}: {app}, {files} files, {}, sha256 {}", size(report.size), report.digest))
}

fn pack_into(dir: &Path, name: Option<String>, out: &mut File) -> anyhow::Result<PackReport> {
    let mut out = BufWriter::new(out);
    let report = longshore_archive::pack(dir, &PackOptions { name }, &mut out)?;
    out.flush().context("cannot write the archive")?;
    for warning in &report.warnings {
        output::say(&format!("warning: {}", output::plain(warning)));
    }
    Ok(report)
}

fn inspect(path: &Path, format: Format) -> anyhow::Result<()> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let found = longshore_archive::inspect(std::io::BufReader::new(file), &Limits::default())
        .with_context(|| format!("{} is not a valid archive", path.display()))?;
    match format {
        Format::Json => output::json(&json!({"sha256": found.digest, "size": found.size, "manifest": found.manifest})),
        _ => print_manifest(&found.manifest, found.digest, found.size),
    }
}

fn print_manifest(manifest: &Manifest, digest: Digest, bytes: u64) -> anyhow::Result<()> {
    output::line(&format!("app      {} (runtime {})", manifest.name, manifest.runtime))?;
    output::line(&format!("sha256   {digest}"))?;
    output::line(&format!("size     {}\n", size(bytes)))?;
    let mut flows = Table::new(&["FLOW", "ENTRY", "ARGUMENTS"], false);
    for (name, flow) in &manifest.flows {
        let args = flow.args.iter().map(|(name, default)| argument(name, default));
        flows.row(vec![name.clone(), flow.entry.join(" "), args.collect::<Vec<_>>().join(", ")]);
    }
    flows.print()?;
    output::line("")?;
    if !manifest.requests.is_empty() {
        let mut requests = Table::new(&["REQUEST", "ENTRY"], false);
        for (name, request) in &manifest.requests {
            let entry = if request.entry.is_empty() { "(a running task)".to_owned() } else { request.entry.join(" ") };
            requests.row(vec![name.clone(), entry]);
        }
        requests.print()?;
        output::line("")?;
    }
    let mut files = Table::new(&["FILE", "SIZE", "SHA256"], false);
    for file in &manifest.files {
        let name = match &file.link {
            Some(target) => format!("{} -> {target}", file.path),
            None if file.executable => format!("{}*", file.path),
            None => file.path.clone(),
        };
        files.row(vec![name, size(file.size), file.sha256.to_string()]);
    }
    files.print()
}

/// Uploads an archive, or a folder after packing it.
pub(crate) async fn deploy(client: &Client, args: &Deploy) -> anyhow::Result<Value> {
    let shown = args.path.display();
    let is_folder = std::fs::metadata(&args.path).with_context(|| format!("cannot read {shown}"))?.is_dir();
    let mut archive = if is_folder {
        let (dir, name) = (args.path.clone(), args.name.clone());
        let packing = tokio::task::spawn_blocking(move || {
            let mut file = tempfile::tempfile().context("cannot make a temporary file")?;
            pack_into(&dir, name, &mut file)?;
            file.rewind()?;
            Ok::<_, anyhow::Error>(file)
        });
        packing.await??
    } else if args.name.is_some() {
        return Err(Failed::usage("--name works only with a folder; an archive already has a name").into());
    } else {
        File::open(&args.path).with_context(|| format!("cannot read {shown}"))?
    };
    longshore_archive::sniff(&archive).with_context(|| format!("cannot deploy {shown}"))?;
    archive.rewind()?;
    let has_links = longshore_archive::peek(&archive, &Limits::default()).is_ok_and(|it| it.format == LINKS_FORMAT);
    archive.rewind()?;
    let bytes = archive.metadata()?.len();
    let progress = Progress::new(format!("deploying {shown}"), bytes);
    let call = Call::new(Method::PUT, "/v1/apps")
        .header("content-type", "application/x-tar")
        .header("content-length", &bytes.to_string())
        .body(file(archive, bytes, progress));
    client.for_upload(bytes).json(call).await.inspect_err(|error| {
        if has_links && ["app.json", "feature level"].iter().any(|words| error.to_string().contains(words)) {
            output::say("the app has symbolic links or long paths, which release 0.1.0 cannot unpack");
        }
    })
}

async fn list(remote: &Remote, reading: Reading) -> anyhow::Result<()> {
    let apps = remote.read("/v1/apps", &[], reading).await?;
    remote.print(&apps, |apps| {
        let mut table = Table::new(&["APP", "VERSION", "FLOWS", "SIZE", "(SHA256)"], remote.wide());
        for app in items(apps) {
            let bytes = app["size"].as_u64().map_or_else(|| "-".to_owned(), size);
            table.row(vec![
                cell(&app["app"]),
                cell(&app["version"]),
                names(&app["flows"]),
                bytes,
                cell(&app["sha256"]),
            ]);
        }
        table.print()
    })
}

/// The names of flows or requests; the API gives a list of names or a map.
fn names(value: &Value) -> String {
    match value {
        Value::Object(flows) => flows.keys().cloned().collect::<Vec<_>>().join(","),
        other => cell(other),
    }
}

async fn show(remote: &Remote, app: &str, reading: Reading) -> anyhow::Result<()> {
    let app = remote.read(&path("/v1/apps/{}", &[app]), &[], reading).await?;
    remote.print(&app, |app| {
        for name in ["app", "version", "runtime", "sha256"] {
            output::line(&format!("{name:<8} {}", output::plain(&cell(&app[name]))))?;
        }
        output::line("")?;
        let mut flows = Table::new(&["FLOW", "ENTRY", "ARGUMENTS", "RESTART"], remote.wide());
        for (name, flow) in app["flows"].as_object().into_iter().flatten() {
            let args = flow["args"].as_object().into_iter().flatten().map(|(name, default)| argument(name, default));
            let entry = items(&flow["entry"]).iter().map(cell).collect::<Vec<_>>().join(" ");
            flows.row(vec![name.clone(), entry, args.collect::<Vec<_>>().join(", "), cell(&flow["restart"])]);
        }
        flows.print()?;
        output::line("")?;
        if app["requests"].as_object().is_some_and(|requests| !requests.is_empty()) {
            output::line(&format!("requests {}\n", output::plain(&names(&app["requests"]))))?;
        }
        let mut versions = Table::new(&["VERSION", "INSTALLED", "SIZE", "SHA256"], remote.wide());
        for version in items(&app["versions"]) {
            let installed = version["installed"].as_u64().map_or_else(|| "-".to_owned(), output::time);
            let bytes = version["size"].as_u64().map_or_else(|| "-".to_owned(), size);
            versions.row(vec![cell(&version["version"]), installed, bytes, cell(&version["sha256"])]);
        }
        versions.print()
    })
}

/// An argument of a flow with its default.
fn argument(name: &str, default: &Value) -> String {
    if default.is_null() { format!("{name} (required)") } else { format!("{name}={default}") }
}
