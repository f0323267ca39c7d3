//! Orders the instances of an apply file so that each starts after the one whose data it reads, its *source*.

use super::apps::Apps;
use super::file::ApplyFile;
use crate::error::CliError;
use longshore_api::instances::Instance;
use std::collections::BTreeMap;

/// Returns the names of the file's instances, each after its source. Fails on an unknown source or a cycle. `live` has
/// the cluster's instances that are not stopped.
pub(super) fn start_order<'a>(
    file: &'a ApplyFile,
    apps: &Apps,
    live: &BTreeMap<String, Instance>,
) -> Result<Vec<&'a String>, CliError> {
    let mut order = Vec::new();
    for name in file.flows.keys() {
        let mut chain = Vec::new();
        let mut next = Some(name);
        while let Some(name) = next.filter(|name| !order.contains(name)) {
            if chain.contains(&name) {
                return Err(file.error_at(file.flows[name].offset, &format!("data_from leads back to '{name}' itself")));
            }
            chain.push(name);
            next = source_in_file(file, apps, live, name)?;
        }
        order.extend(chain.into_iter().rev());
    }
    Ok(order)
}

/// Returns the source of the instance `reader`, if it has one that the file declares.
fn source_in_file<'a>(
    file: &'a ApplyFile,
    apps: &Apps,
    live: &BTreeMap<String, Instance>,
    reader: &str,
) -> Result<Option<&'a String>, CliError> {
    let Some(source) = &apps.resolved[reader].declared.settings.data_from else { return Ok(None) };
    let manifest_of = |instance: &str| &apps.archives[apps.resolved[instance].archive].manifest;
    let manifest = manifest_of(reader);
    let of_app = || file.flows.iter().filter(|(name, _)| manifest_of(name).name == manifest.name);
    let by_name = of_app().find(|(name, _)| *name == source);
    if let Some((name, _)) = by_name.or_else(|| of_app().find(|(_, flow)| flow.flow.get_ref() == source)) {
        return Ok(Some(name));
    }
    if manifest.flows.contains_key(source) || live.get(source).is_some_and(|instance| instance.app == manifest.name) {
        return Ok(None);
    }
    let message = format!("data_from = \"{source}\": the app '{}' has no such flow or instance", manifest.name);
    Err(file.error_at(file.flows[reader].offset, &message))
}
