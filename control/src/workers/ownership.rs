//! Which control node owns a worker, as the applied state says; and the loop that makes the proxies follow the state.
//!
//! The applied state may be old. A worker obeys no epoch lower than one that it has seen, so it never follows two owners. And a node
//! whose state is not fresh drives no workers: it tells them to look for another owner.

use super::proxy::Proxies;
use crate::consensus::Group;
use longshore_state::{Node, State};
use longshore_wire::NodeId;
use std::time::Duration;
use tokio::time::sleep;

/// Changes within this time are handled together: a flow that starts on 1,000 workers wakes the proxies once.
const COALESCE: Duration = Duration::from_millis(20);
/// Waking fewer proxies twice takes less time than that.
const MANY: usize = 100;
/// How often the age of the state is checked: nothing wakes this loop when a state gets old.
const CHECK: Duration = Duration::from_millis(250);

/// The owner of a worker.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Owner<'a> {
    /// This node.
    Me,
    /// Another one.
    Other(&'a Node),
    /// There is no owner yet.
    None,
}

/// Looks up the owner of a worker.
pub(crate) fn owner(state: &State, me: NodeId, worker: NodeId) -> Owner<'_> {
    match state.owner_of(worker) {
        Some((owner, _)) if owner == me => Owner::Me,
        Some((owner, _)) => state.node(owner).map_or(Owner::None, Owner::Other),
        None => Owner::None,
    }
}

/// Wakes the proxies of the workers that a change of the state concerns; and all when this node is cut off, or no longer is.
pub(crate) async fn follow(group: Group, proxies: Proxies) {
    let mut changed = group.changed();
    let mut seen = group.state();
    let mut was_fresh = false;
    proxies.refresh(None);
    loop {
        tokio::select! {
            changed = changed.changed() => if changed.is_err() { return },
            () = sleep(CHECK) => (),
        }
        if group.is_fresh() != was_fresh {
            was_fresh = !was_fresh;
            match was_fresh {
                true => tracing::info!("this control node is up to date; it drives its workers"),
                false => tracing::warn!(
                    "this control node has learned nothing new from the leader for 5 s; its workers look for another owner. Check its connections to the other control nodes, and its disk"
                ),
            }
            proxies.refresh(None);
        }
        let state = group.state();
        if state.same_but_for_kv(&seen) {
            continue;
        }
        if proxies.count() >= MANY {
            sleep(COALESCE).await;
        }
        let newer = group.state();
        proxies.refresh(newer.touched(&seen).as_ref());
        seen = newer;
    }
}
