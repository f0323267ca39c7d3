//! Limits on registrations, which bound the memory of control nodes: field sizes, and workers per credential.

use super::check_name;
use crate::nodes::Nodes;
use crate::nodes::record::{ControlNode, Node, WorkerNode};
use crate::outcome::{Outcome, Reply};
use longshore_wire::{ClusterUri, Code, Failure};
use std::sync::Arc;

/// Length limit of a node's release string.
const MAX_RELEASE_BYTES: usize = 64;
/// Maximum number of runtimes per worker.
const MAX_RUNTIMES: usize = 16;
/// Maximum number of addresses per worker. Kept small because the owner of a disconnected worker repeatedly resolves
/// each of its addresses.
const MAX_WORKER_ADDRESSES: usize = 4;
/// Maximum number of addresses that a control node may register.
const MAX_CONTROL_ADDRESSES: usize = 16;
/// Size limit of a node's runtime list, and of its address list.
const MAX_LIST_BYTES: usize = 1024;
/// The default number of workers that may register with one credential; see `Command::SetWorkerLimit`. With every field
/// at its limit, they use about 120 MiB on a single control node.
pub const DEFAULT_WORKERS_PER_CREDENTIAL: u32 = 16_384;

impl Nodes {
    /// Sets how many workers may register with one credential; `None` restores the default.
    pub(crate) fn set_worker_limit(&mut self, workers: Option<u32>) -> Outcome {
        if workers == Some(0) {
            return Err(Failure::new(
                Code::Invalid,
                "the worker limit must be at least 1; 0 would reject every new worker",
            ));
        }
        if let Some(cluster) = &mut self.cluster {
            Arc::make_mut(cluster).worker_limit = workers;
        }
        Ok(Reply::Done)
    }

    /// How many workers may register with one credential.
    pub fn worker_limit(&self) -> u32 {
        self.cluster().and_then(|cluster| cluster.worker_limit).unwrap_or(DEFAULT_WORKERS_PER_CREDENTIAL)
    }

    /// Checks that a worker's fields are within their limits, and that a new worker fits within its credential's limit.
    ///
    /// # Errors
    /// The limit that was exceeded, and how to resolve it.
    pub fn check_worker(&self, worker: &WorkerNode) -> Result<(), Failure> {
        check_name_and_release(&worker.name, &worker.release)?;
        check_list("runtimes", MAX_RUNTIMES, worker.runtimes.iter().map(|it| it.name().len()))?;
        check_list("missing runtimes", MAX_RUNTIMES, worker.missing_runtimes.iter().map(|it| it.name().len()))?;
        check_worker_addresses(&worker.addresses)?;
        let limit = self.worker_limit();
        let is_below_limit = |count: usize| u32::try_from(count).is_ok_and(|count| count < limit);
        // Usually the total number of nodes is below the limit, so nothing needs to be counted.
        if is_below_limit(self.by_id.len()) || self.node(worker.node).is_some_and(Node::is_worker) {
            return Ok(());
        }
        let credential = &worker.credential;
        let count = self.workers().filter(|other| *other.credential == **credential).count();
        if is_below_limit(count) {
            return Ok(());
        }
        let message = format!(
            "{count} workers are registered with the credential '{credential}', and the limit is {limit}. Remove old ones with `longshore node remove`, create another credential, or raise the limit with `longshore cluster worker-limit`. Workers that start with an empty data directory each time, as containers do, should set node.ephemeral = true"
        );
        Err(Failure::new(Code::TooLarge, message))
    }
}

/// Checks that a list of a worker's addresses is within its limits.
///
/// # Errors
/// The limit that was exceeded.
pub fn check_worker_addresses(addresses: &[ClusterUri]) -> Result<(), Failure> {
    check_list("addresses", MAX_WORKER_ADDRESSES, addresses.iter().map(address_bytes))
}

/// Checks that a control node's fields are within their limits.
pub(super) fn check_control(control: &ControlNode) -> Result<(), Failure> {
    check_name_and_release(&control.name, &control.release)?;
    check_list("addresses", MAX_CONTROL_ADDRESSES, control.addresses.iter().map(address_bytes))
}

fn check_name_and_release(name: &str, release: &str) -> Result<(), Failure> {
    check_name("node", name)?;
    if release.len() > MAX_RELEASE_BYTES {
        let message =
            format!("the node's release string has {} bytes; the limit is {MAX_RELEASE_BYTES}", release.len());
        return Err(Failure::new(Code::TooLarge, message));
    }
    Ok(())
}

/// The length of an address in its text form, which counts toward `MAX_LIST_BYTES`.
fn address_bytes(address: &ClusterUri) -> usize {
    address.to_string().len()
}

/// Checks a list's length and total size. `sizes` yields the bytes of each item.
fn check_list(items: &str, max_count: usize, sizes: impl ExactSizeIterator<Item = usize>) -> Result<(), Failure> {
    let count = sizes.len();
    if count <= max_count && sizes.sum::<usize>() <= MAX_LIST_BYTES {
        return Ok(());
    }
    let message = format!(
        "the node lists {count} {items}; at most {max_count} are allowed, with {MAX_LIST_BYTES} bytes in total"
    );
    Err(Failure::new(Code::TooLarge, message))
}
