//! `GET /v1/nodes/{node}/settings`. Only the worker knows what its files and its overlay add up to, but the cluster
//! has a copy of the overlay.

use crate::api::Api;
use crate::api::middleware::site::Site;
use crate::api::views::targets::find_worker;
use crate::workers::{Hop, WorkerRequest};
use longshore_api::nodes;
use longshore_config::Overlay;
use longshore_http::{Input, Problem};
use longshore_state::queue::SEALED_PLACEHOLDER;
use longshore_wire::maintenance::WorkerSettings;
use longshore_wire::{Code, Failure, RequestId, class, decode};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Short, because `node show` waits for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn settings(api: Api, input: Input<1>) -> Result<nodes::WorkerSettings, Problem> {
    let state = input.extension::<Site>().view(api.read_best_effort().await);
    let worker = find_worker(&state, &input.path[0])?;
    let mut stored = BTreeMap::new();
    for setting in state.queue().overlays().of(worker.id) {
        stored.insert(setting.key.clone(), Overlay::abbreviate(&setting.key, &setting.value).to_owned());
    }
    if worker.is_disconnected() && !stored.is_empty() {
        return Ok(nodes::WorkerSettings { settings: BTreeMap::new(), overlay: stored, replacement: BTreeMap::new() });
    } else if worker.is_disconnected() {
        return Err(Failure::new(Code::NotConnected, "the worker is not connected").into());
    }
    let request = WorkerRequest {
        worker: worker.id,
        id: RequestId::default(),
        class: class::SETTINGS.to_owned(),
        body: Default::default(),
        hop: Hop::Allowed,
        deadline: Instant::now() + REQUEST_TIMEOUT,
    };
    let WorkerSettings { effective, overlay } = decode(&api.worker_requests.send(&request).await?)
        .map_err(|error| Failure::new(Code::Corrupt, format!("cannot decode the worker's response: {error}")))?;
    let replacement = differences(&overlay, &stored);
    Ok(nodes::WorkerSettings { settings: effective, overlay, replacement })
}

/// Returns what the cluster's copy has for each key in which it differs from the machine's overlay.
fn differences(
    overlay: &BTreeMap<String, String>,
    stored: &BTreeMap<String, String>,
) -> BTreeMap<String, Option<String>> {
    let differs = |key: &&String| match (overlay.get(*key), stored.get(*key)) {
        (Some(_), Some(text)) if text == SEALED_PLACEHOLDER => false,
        (Some(shown), Some(text)) => Overlay::normalize(key, text).is_some_and(|value| value != *shown),
        _ => true,
    };
    overlay.keys().chain(stored.keys()).filter(differs).map(|key| (key.clone(), stored.get(key).cloned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_values_differ_and_not_other_spellings() {
        let map = |pairs: [(&str, &str); 4]| pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let overlay =
            [("worker.users", "a, b"), ("tls.ca_file", "/ca.pem"), ("worker.shell", "false"), ("worker.exec", "ls")];
        let stored =
            [("worker.users", "a,b"), ("tls.ca_file", "@FILE"), ("worker.shell", "true"), ("dns.timeout", "1s")];
        let keys = Vec::from_iter(differences(&map(overlay), &map(stored)).into_keys());
        assert_eq!(keys, ["dns.timeout", "worker.exec", "worker.shell"]);
    }
}
