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
mod yaml;

use crate::args::app::Import;
use crate::common::Remote;
use crate::error::{CliError, Exit};
use crate::output;
use app_toml::AppToml;
use longshore_archive::AppDir;
use report::{Report, SiteReport};
use site::{Choices, SiteFiles};
use store::Store;

pub(super) async fn run(remote: &Remote, args: &Import) -> anyhow::Result<()> {
    let choices = Choices::new(&args.secret, &args.plain)?;
    let app = AppDir::read(&args.dir)?;
    if app.flows.values().all(|flow| flow.settings.adopt.is_none()) {
        let message = format!("no flow of {} has `adopt`, so there is nothing to import", args.dir.display());
        return Err(CliError::usage(message).into());
    }
    let found = collect::collect(&remote.api, &app, args.selector.as_deref()).await?;
    let mut report = Report::new(&app.name, args.dry_run, found.offline);
    report.sites.extend(found.unresolved.into_iter().map(|(worker, error)| SiteReport::unresolved(worker, error)));
    let mut app_toml = AppToml::read(&args.dir)?;
    let (store, mut pending) = (Store::open(&remote.api, &app.name, &args.dir).await?, Vec::new());
    for site in found.sites {
        let mut entry = SiteReport::new(&site);
        let planned = async {
            let Some(differences) = site.differences()? else { return Ok(false) };
            let files = SiteFiles::new(differences, &app, &site.flow, &choices)?;
            let selector = if files.secrets.is_empty() { String::new() } else { site.selector()? };
            let declared = app_toml.with_site(&site, &files)?;
            let writes = store.check(&site, &selector, &files).await?;
            anyhow::ensure!(writes.is_empty() || site.adopted.is_empty(), site.describe_adopted());
            entry.record(&writes, &files);
            app_toml = declared;
            pending.push(writes);
            Ok(true)
        };
        match planned.await {
            Ok(false) => continue,
            Ok(true) => {}
            Err(error) => entry.error = Some(format!("{error:#}")),
        }
        report.sites.push(entry);
    }
    report.app_toml = app_toml.additions().to_vec();
    let has_new_key = !args.dry_run && store.write(&pending, &app_toml).await?;
    remote.print(&report, Report::print)?;
    choices.unused().for_each(|option| output::warn(Some(&format!("{option} matches nothing that was imported"))));
    report.advise(has_new_key);
    match report.sites.iter().filter(|site| site.error.is_some()).count() {
        0 => Ok(()),
        failed => {
            Err(CliError::new(Exit::Failed, format!("cannot import {}", output::format_count(failed, "site"))).into())
        }
    }
}
