//! Evaluates `site_dir` for the workers of an instance, where the cluster does not have the archive to do so.

use crate::common::task;
use longshore_api::Client;
use longshore_api::apps::AppDetails;
use longshore_api::instances::{Instance, InstancePlan};
use longshore_api::nodes::{self, Node};
use longshore_state::older_adopters_warning;
use longshore_wire::Labels;
use longshore_wire::app::Manifest;
use longshore_wire::level::SITE_DIRS;
use longshore_wire::site_dir::{SiteDigests, SiteDir, SiteDirError, SiteUse};
use longshore_wire::version::changed_keys;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the labels that a worker's templates see.
pub(crate) fn template_labels(node: &Node) -> Labels {
    node.platform.parse::<Labels>().unwrap_or_default().merged(&node.labels.parse().unwrap_or_default(), &[])
}

/// Returns a worker's site directory.
pub(crate) fn resolve(pattern: &SiteDir, node: &Node) -> Result<String, SiteDirError> {
    let labels = template_labels(node);
    pattern.resolve(&node.name, |name| labels.get(name).flatten())
}

fn site_use<'a>(version: Option<&'a (SiteDir, SiteDigests)>, workers: impl Iterator<Item = &'a Node>) -> SiteUse<'a> {
    let Some((pattern, dirs)) = version else { return SiteUse::default() };
    SiteUse::new(dirs, workers.map(|node| (node.name.as_str(), resolve(pattern, node))))
}

fn sites_of(manifest: &Manifest, flow: &str) -> Option<(SiteDir, SiteDigests)> {
    manifest.flows.get(flow)?.settings.site_pattern().zip(longshore_archive::site::digests(manifest).remove(flow))
}

fn describe_older<'a>(instance: &str, adopters: impl Iterator<Item = &'a Node>) -> Option<String> {
    let older = Vec::from_iter(adopters.filter(|node| node.feature_level < Some(SITE_DIRS)).map(|it| it.name.clone()));
    (!older.is_empty()).then(|| older_adopters_warning(instance, &older))
}

/// Returns the warnings for a new instance of a flow on these workers.
pub(crate) fn start_warnings(instance: &str, (manifest, flow): (&Manifest, &str), workers: &[Node]) -> Vec<String> {
    let mut warnings =
        site_use(sites_of(manifest, flow).as_ref(), workers.iter()).warnings(instance, &SiteUse::default());
    if manifest.flows.get(flow).is_some_and(|flow| flow.settings.adopt.is_some()) {
        warnings.extend(describe_older(instance, workers.iter()));
    }
    warnings
}

/// Adds what an archive does to the site directories of an instance. Returns the workers whose site's files stay as they
/// are, unless no version has `site_dir`.
pub(crate) async fn plan_new_archive(
    client: &Client,
    plan: &mut InstancePlan,
    instance: &Instance,
    (app, manifest): (&AppDetails, &Manifest),
) -> anyhow::Result<Option<BTreeSet<String>>> {
    let deployed = BTreeMap::from_iter(app.versions.iter().filter_map(|version| {
        let sites = version.sites.get(&instance.flow)?;
        Some((version.version, (sites.site_dir.parse::<SiteDir>().ok()?, sites.dirs.clone())))
    }));
    let (old, new) = (deployed.get(&instance.version), sites_of(manifest, &instance.flow));
    let adopts = manifest.flows.get(&instance.flow).is_some_and(|flow| flow.settings.adopt.is_some());
    if deployed.is_empty() && new.is_none() && !adopts {
        return Ok(None);
    }
    let tasks = instance.tasks.iter().filter(|task| task.assigned && !plan.end.contains(&task::worker_name(task)));
    let tasks = BTreeMap::from_iter(tasks.map(|task| (&task.node, task)));
    let all = client.call(nodes::LIST, []).await?;
    let workers = || all.iter().filter(|node| tasks.contains_key(&node.id) || plan.start.contains(&node.name));
    let after = site_use(new.as_ref(), workers());
    let mut warnings =
        after.warnings(&instance.instance, &site_use(old, workers().filter(|it| tasks.contains_key(&it.id))));
    let adopters = workers().filter(|node| adopts && tasks.get(&node.id).is_none_or(|task| task.hand_run));
    warnings.extend(describe_older(&instance.instance, adopters));
    let is_spared = |node: &&Node| {
        let running = tasks.get(&node.id).and_then(|task| deployed.get(&task.version));
        site_use(running, [*node].into_iter()).is_same_on(&after, &node.name)
    };
    let spared = workers().filter(is_spared).map(|node| node.name.clone()).collect();
    plan.sites = changed_keys(old.map(|(_, dirs)| dirs), new.as_ref().map(|(_, dirs)| dirs));
    plan.warnings.extend(warnings);
    Ok(Some(spared))
}
