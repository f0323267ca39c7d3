//! The advice of `longshore doctor` on the cluster's flows.

use longshore_api::instances::{self, Instance, InstanceQuery, InstanceState};
use longshore_api::{Client, Consistency, cluster};
use longshore_cli::args::Globals;
use longshore_cli::client;
use longshore_cli::output::sanitize;
use longshore_config::Config;
use longshore_wire::Role;

/// Returns the warnings about the flows. A worker's configuration gives no access to the API, so there are none for it
/// unless the options name a control node.
pub(super) async fn warnings(config: &Config, globals: &Globals) -> Vec<String> {
    let client = if globals.api.is_some() || globals.context.is_some() {
        client::control_client(globals).await
    } else if config.has_role(Role::Control) && config.api.socket.exists() {
        Ok(Client::unix(config.api.socket.clone()).with_timeout(globals.timeout))
    } else {
        return Vec::new();
    };
    check(client)
        .await
        .unwrap_or_else(|error| vec![format!("the flows were not checked: {}", sanitize(&error.to_string()))])
}

async fn check(client: anyhow::Result<Client>) -> anyhow::Result<Vec<String>> {
    let client = client?;
    let mode = client.call(cluster::STRICT, []).await?;
    if mode.shared_credential.is_empty() {
        return Ok(Vec::new());
    }
    let query = InstanceQuery { consistency: Consistency::Local, ..InstanceQuery::default() };
    let instances = client.call(instances::LIST, []).query(&query).await?;
    let active = instances.iter().filter(|instance| instance.wanted != InstanceState::Stopped);
    Ok(active.filter_map(describe_claimable_secrets).collect())
}

fn describe_claimable_secrets(instance: &Instance) -> Option<String> {
    let text = format!(
        "a worker with a shared credential could claim to match `{}`, and get the secrets of {}: {}. Join workers with tokens, or run `longshore cluster strict on`",
        instance.selector,
        instance.instance,
        instance.claimable_secrets.join(", ")
    );
    (!instance.claimable_secrets.is_empty()).then(|| sanitize(&text))
}
