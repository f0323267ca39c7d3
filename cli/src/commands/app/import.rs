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
use collect::Site;
use longshore_archive::AppDir;
use report::{Report, SiteReport};
use site::{Choices, SiteFiles};
use store::{Store, Writes};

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
    let mut report = Report::new(&app.name, args.dry_run, found.offline);
    report.sites.extend(found.unresolved.into_iter().map(|(worker, error)| SiteReport::unresolved(worker, error)));
    for site in &found.sites {
        match plan(site, (&app, &app_toml), &choices, &store).await {
            Ok(planned) => {
                report.sites.push(SiteReport::imported(site, &planned.files, &planned.writes));
                app_toml = planned.app_toml;
                pending.push(planned.writes);
            }
            Err(error) => report.sites.push(SiteReport::failed(site, &error)),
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

/// What the import of one site is going to do.
struct SitePlan {
    files: SiteFiles,
    /// The part of `files` that does not exist yet.
    writes: Writes,
    /// With the declarations of this site, and of those before it.
    app_toml: AppToml,
}

/// Makes every check for one site. Writes nothing.
async fn plan(
    site: &Site,
    (app, app_toml): (&AppDir, &AppToml),
    choices: &Choices,
    store: &Store<'_>,
) -> anyhow::Result<SitePlan> {
    let files = SiteFiles::new(site.differences()?, app, &site.flow, choices)?;
    let selector = if files.secrets.is_empty() { None } else { Some(site.selector()?) };
    let app_toml = app_toml.with_site(site, &files)?;
    let writes = store.check(site, selector, &files).await?;
    anyhow::ensure!(writes.is_empty() || site.adopted.is_empty(), site.describe_adopted());
    Ok(SitePlan { files, writes, app_toml })
}
