//! `longshore app import`: keeps the settings of hand-run projects, as site directories and secrets.
//!
//! ```text
//! workers ── differences ──▶ each site's files and secrets ──▶ checks ──▶ secrets, app.toml, site directories
//! ```
//!
//! Everything is checked before anything is written, and a site with an error gets nothing. No file or secret is ever
//! overwritten, so an import that was interrupted can be repeated.

mod app_toml;
mod collect;
mod report;
mod site;
mod store;
mod variables;
mod yaml;

use crate::args::app::Import;
use crate::common::Remote;
use crate::error::{CliError, Exit};
use crate::output;
use app_toml::AppToml;
use collect::{Found, Site};
use longshore_archive::AppDir;
use report::{Report, SiteReport};
use site::{Choices, Context, SiteFiles};
use std::collections::BTreeMap;
use store::{Store, Writes};
use variables::FlowSecrets;

pub(super) async fn run(remote: &Remote, args: &Import) -> anyhow::Result<()> {
    let choices = Choices::new(&args.secret, &args.plain)?;
    let app = AppDir::read(&args.dir)?;
    if app.flows.values().all(|flow| flow.settings.adopt.is_none()) {
        let message = format!("no flow of {} has `adopt`, so there is nothing to import", args.dir.display());
        return Err(CliError::usage(message).into());
    }
    let found = collect::collect(&remote.api, &app, args.selector.as_deref()).await?;
    let store = Store::open(&remote.api, &app.name, &args.dir).await?;
    let (mut app_toml, mut pending) = (AppToml::read(&args.dir)?, Vec::new());
    let mut report = Report::new(&app.name, args.dry_run, found.offline.clone());
    report.sites.extend(found.unresolved.iter().cloned().map(|(worker, error)| SiteReport::unresolved(worker, error)));
    let secrets = flow_secrets(&found, &app, &choices, &store);
    let mut planned = Vec::new();
    for site in &found.sites {
        let context = Context { app: &app, flow: &site.flow, choices: &choices, secrets: &secrets[&site.flow] };
        match plan(site, &app_toml, context, &store).await {
            Ok(SitePlan { files, writes, app_toml: declaring }) => {
                app_toml = declaring;
                planned.push((site, files, writes));
            }
            Err(error) => report.sites.push(SiteReport::failed(site, &error)),
        }
    }
    // A site without a directory could not start, even if it has no settings of its own.
    let lacks_dir = |flow: &str, dir: &str| app_toml.has_site_dir(flow) && !store.has_dir(dir);
    for (site, files, mut writes) in planned {
        if writes.files.is_empty() && lacks_dir(&site.flow, &site.dir) {
            writes.files = Writes::empty_site(&site.dir).files;
        }
        report.sites.push(SiteReport::imported(site, &files, &writes));
        pending.push(writes);
    }
    for (dir, site) in found.running.iter().filter(|(dir, site)| lacks_dir(&site.flow, dir)) {
        // With an earlier `site_dir`, the site may lack its directory because of a mistyped label.
        if app.flows[&site.flow].settings.site_dir.is_none() && found.sites.iter().all(|other| other.dir != *dir) {
            let writes = Writes::empty_site(dir);
            report.sites.push(SiteReport::running(dir, &site.workers, &writes));
            pending.push(writes);
        }
    }
    report.app_toml = app_toml.additions().to_vec();
    if !args.dry_run {
        store.write(&pending, &app_toml).await?;
    }
    remote.print(&report, Report::print)?;
    for option in choices.unused(found.sites.iter().filter_map(|site| site.differences().ok())) {
        output::warn(Some(&format!("{option} matches nothing that was imported")));
    }
    report.advise();
    match report.sites.iter().filter(|site| site.error.is_some()).count() {
        0 => Ok(()),
        failed => {
            Err(CliError::new(Exit::Failed, format!("cannot import {}", output::format_count(failed, "site"))).into())
        }
    }
}

/// Returns the secrets from which each flow is to set variables at every site.
fn flow_secrets(found: &Found, app: &AppDir, choices: &Choices, store: &Store<'_>) -> BTreeMap<String, FlowSecrets> {
    let of_flow = |(name, flow): (&String, &longshore_wire::app::Flow)| {
        let mut secrets = FlowSecrets::of(&flow.settings);
        // Only the app's own secrets are written.
        secrets.by_variable.retain(|_, secret| flow.secrets.contains(secret));
        // A site that runs already would lack a value, and could take no further version.
        if found.running.values().all(|site| site.flow != *name) {
            let sites = found.sites.iter().filter(|site| site.flow == *name).filter_map(|site| site.differences().ok());
            let is_declared = |secret: &str| app.flows.values().any(|flow| flow.secrets.contains(secret));
            let is_taken = |secret: &str| is_declared(secret) || store.has_default(secret);
            secrets.add_common(&Vec::from_iter(sites), (&flow.settings, choices), is_taken);
        }
        (name.clone(), secrets)
    };
    app.flows.iter().map(of_flow).collect()
}

/// What the import of one site is going to do.
struct SitePlan {
    files: SiteFiles,
    /// The part of `files` that does not exist yet.
    writes: Writes,
    /// With the declarations of this site, and of those before it.
    app_toml: AppToml,
}

/// Makes every check for one site. Writes nothing.
async fn plan(site: &Site, app_toml: &AppToml, context: Context<'_>, store: &Store<'_>) -> anyhow::Result<SitePlan> {
    let files = SiteFiles::new(site.differences()?, context)?;
    let selector = if files.secrets.is_empty() { None } else { Some(site.selector()?) };
    let app_toml = app_toml.with_site(site, &files)?;
    let writes = store.check(site, selector, &files).await?;
    anyhow::ensure!(writes.is_empty() || site.adopted.is_empty(), site.describe_adopted());
    Ok(SitePlan { files, writes, app_toml })
}
