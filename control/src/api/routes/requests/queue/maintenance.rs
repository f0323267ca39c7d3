//! Checks the requests of `node configure`, `node reboot` and `node upgrade --queue`, and converts them to the queue's actions.

use super::add::{Work, resolve};
use crate::api::Context;
use crate::api::views::instances::options::parse_window;
use crate::api::views::read::parse_field;
use crate::api::views::targets::parse_batch;
use longshore_api::queue::{Configure, Reboot, Upgrade};
use longshore_api::requests::Batch;
use longshore_config::Overlay;
use longshore_http::Problem;
use longshore_state::State;
use longshore_state::queue::{Action, SEALED_PLACEHOLDER};
use longshore_wire::file::FileContent;
use longshore_wire::maintenance::RebootOptions;
use longshore_wire::{NodeId, encode};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// As for rollouts and upgrades.
const DEFAULT_BATCH: &str = "10%";
/// Enough for a server's firmware, a file system check and a database's recovery.
const DEFAULT_DEADLINE_MS: u64 = 15 * 60 * 1000;
const DEADLINE_RANGE_MS: RangeInclusive<u64> = 1000..=24 * 3600 * 1000;

pub(super) async fn configure_work(api: &Context, state: &State, configure: Configure) -> Result<Work, Problem> {
    let Configure { selector, nodes, batch, mut set, unset } = configure;
    if set.is_empty() && unset.is_empty() {
        return Err(Problem::invalid("name at least one key to set or unset"));
    }
    Overlay::default().change(&set, &unset).map_err(Problem::invalid)?;
    let workers = resolve(state, selector, nodes)?;
    let mut passwords = BTreeMap::new();
    for (key, value) in set.iter_mut().filter(|(key, value)| Overlay::may_hold_password(key, value)) {
        passwords.insert(key.clone(), std::mem::replace(value, SEALED_PLACEHOLDER.to_owned()));
    }
    let sealed = if passwords.is_empty() { None } else { Some(api.secret_keys.seal(&encode(&passwords)).await?) };
    Ok(Work { sealed, ..in_waves(workers, Action::Configure { set, unset }, batch)? })
}

pub(super) fn reboot_work(state: &State, reboot: Reboot) -> Result<Work, Problem> {
    let Reboot { selector, nodes, batch, if_required, force, window, deadline_ms } = reboot;
    let deadline_ms = deadline_ms.unwrap_or(DEFAULT_DEADLINE_MS);
    if !DEADLINE_RANGE_MS.contains(&deadline_ms) {
        return Err(Problem::invalid("deadline: expected a duration from 1s to 24h"));
    }
    let options = RebootOptions { if_required, window: window.map(|window| parse_window(window, None)).transpose()? };
    in_waves(resolve(state, selector, nodes)?, Action::Reboot { options, deadline_ms, force }, batch)
}

pub(super) fn upgrade_work(api: &Context, state: &State, upgrade: Upgrade) -> Result<Work, Problem> {
    let Upgrade { selector, nodes, batch, sha256, size, holder } = upgrade;
    let workers = resolve(state, selector, nodes)?;
    let mut records = workers.iter().filter_map(|worker| state.nodes().node(*worker));
    // Its control node would restart with it, whatever that means for the quorum.
    if let Some(node) = records.find(|node| state.nodes().other_role(node).is_some()) {
        return Err(Problem::invalid(format!("'{}' is also a control node; upgrade it without the queue", node.name)));
    }
    let holder = holder.map_or(Ok(api.node_id), |holder| parse_field("holder", &holder))?;
    let content = FileContent { digest: parse_field("sha256", &sha256)?, holder, rate: None };
    Ok(Work { upload: Some((content, size)), ..in_waves(workers, Action::Upgrade, batch)? })
}

fn in_waves(workers: Vec<NodeId>, action: Action, batch: Option<Batch>) -> Result<Work, Problem> {
    let batch = parse_batch(batch.or_else(|| Some(Batch::Text(DEFAULT_BATCH.to_owned()))), workers.len())?;
    Ok(Work { workers, action, batch, upload: None, sealed: None })
}
