//! `longshore app deploy --dry-run`: shows what a deployment and its upgrades would do, without uploading anything.

use super::open_archive;
use crate::args::app::Deploy;
use crate::args::rollout::RolloutFlags;
use crate::common::Remote;
use crate::common::apps::{AppArchive, describe_archive, describe_unchecked};
use crate::common::options;
use crate::common::plan;
use crate::common::services;
use crate::common::upgrade;
use crate::common::warnings;
use crate::output::{self, warn};
use anyhow::Context as _;
use longshore_api::apps;
use longshore_api::instances::{self, InstancePlan, StartRollout};
use longshore_archive::Limits;
use serde::Serialize;
use std::io::BufReader;

/// The JSON output of a dry run.
#[derive(Serialize)]
struct DryRun {
    app: String,
    sha256: String,
    /// The app's newest version if it has the same archive, in which case a deployment adds no version.
    version: Option<u32>,
    /// The effect of `--upgrade` on each instance.
    plan: Vec<InstancePlan>,
    dry_run: bool,
}

/// Packs the app and prints the plan. `upgrade` has the rollout options if `--upgrade` is set.
pub(super) async fn run(remote: &Remote, source: &Deploy, upgrade: Option<&RolloutFlags>) -> anyhow::Result<()> {
    let client = &remote.api;
    let (packed, details) = open_archive(client, source, AppArchive::pack_whole).await?;
    packed.check_name(client).await?;
    let archive = longshore_archive::inspect(BufReader::new(packed.file), &Limits::default())
        .with_context(|| format!("{} is not a valid archive", source.path.display()))?;
    let app = archive.manifest.name.clone();
    let sha256 = archive.digest.to_string();
    let deployed = client.call(apps::LIST, []).await?;
    let version = deployed.iter().find(|newest| newest.app == app && newest.sha256 == sha256).map(|same| same.version);
    services::print_for_deploy(client, &archive.manifest).await;
    let mut plans = Vec::new();
    if let Some(waves) = upgrade {
        let archive =
            version.is_none().then(|| describe_archive(&archive.manifest, sha256.clone(), &details)).transpose()?;
        let request = StartRollout { to: version, archive, dry_run: true, ..options::to_request(waves) };
        for instance in upgrade::upgradable_instances(client, &app).await? {
            match client.call(instances::UPGRADE, [&instance.instance]).body(&request).await {
                Ok(planned) => plans.extend(planned.plan),
                Err(error) => warn(Some(&describe_unchecked(&instance.instance, &error).ok_or(error)?)),
            }
            warnings::print_withdrawn_secrets(&instance);
        }
    }
    remote.print(
        &DryRun { app, sha256, version, plan: plans, dry_run: true },
        |DryRun { app, sha256, plan, .. }| {
            output::line(&match version {
                Some(version) => format!("{app} version {version} ({sha256}) is already deployed"),
                None => format!("would deploy a new version of {app} ({sha256})"),
            })?;
            plan.iter().try_for_each(plan::print)
        },
    )?;
    output::message("dry run: nothing was changed");
    Ok(())
}
