//! `longshore dev` with an `apply` file: adapts the file to the small dev cluster and applies it.

use super::secrets;
use longshore_api::Client;
use longshore_api::nodes::{self, NodeQuery};
use longshore_api::topics::{self, NewTopic};
use longshore_cli::args::apply::Apply;
use longshore_cli::args::local::Dev;
use longshore_cli::args::rollout::RolloutFlags;
use longshore_cli::commands::apply::{ApplyFile, Apps, apply};
use longshore_cli::common::Remote;
use longshore_cli::output::{self, Format};
use longshore_wire::topic::EVENTS;
use std::collections::BTreeSet;

/// Applies the file and returns the names of its instances. Canaries, windows and selectors that match no worker are
/// dropped, and missing topics and secrets are created.
pub(super) async fn launch(
    client: &Client,
    args: &Dev,
    mut file: ApplyFile,
    apps: Apps,
) -> anyhow::Result<Vec<String>> {
    for (name, flow) in file.flows.iter_mut().filter(|(_, flow)| !flow.selector.get_ref().is_empty()) {
        let query = NodeQuery { selector: Some(flow.selector.get_ref().clone()), ..NodeQuery::default() };
        if !client.call(nodes::LIST, []).query(&query).await?.iter().any(nodes::Node::is_worker) {
            let selector = output::sanitize(&std::mem::take(flow.selector.get_mut()));
            output::message(&format!(
                "No worker matches `{selector}`, so {name} may run on any worker; use --label to set labels."
            ));
        }
    }
    for (name, flow) in &mut file.flows {
        let canary = flow.rollout.as_mut().and_then(|stored| stored.canary.take());
        if flow.window.take().is_some() || canary.is_some() {
            output::message(&format!("Changes to {name} take effect at once: `dev` uses no canary or window."));
        }
    }
    let declared: BTreeSet<&String> = apps.flows().flat_map(|(_, flow)| &flow.topics).collect();
    for topic in declared.into_iter().filter(|topic| *topic != EVENTS && !file.topics.contains_key(*topic)) {
        client.call(topics::CREATE, [topic]).body(&NewTopic::default()).await?;
        output::message(&format!("Topic {topic} is ready; a real cluster needs [topics.{topic}] in the file."));
    }
    let declared = apps
        .flows()
        .flat_map(|(app, flow)| secrets::declared_secrets(app, &flow.secrets, flow.settings.login_secrets().collect()));
    secrets::put(client, args, declared.collect()).await?;
    let mut waves = RolloutFlags::default();
    waves.storable.batch = Some("100%".to_owned());
    waves.no_canary = true;
    waves.detach = true;
    let remote = Remote { api: client.clone(), format: Format::Table, explicit_timeout: None };
    apply(&remote, &file, apps, &Apply { prune: file.name.is_some(), waves, ..Apply::default() }).await?;
    output::message("Task output:");
    Ok(file.flows.into_keys().collect())
}
