//! How much nodes can make every control node hold by registering: no long fields, and not too many workers.

use super::check_name;
use crate::nodes::Nodes;
use crate::nodes::record::{ControlNode, Node, WorkerNode};
use crate::outcome::{Outcome, Reply};
use longshore_wire::{ClusterUri, Code, Failure};
use std::sync::Arc;

/// Longest release of a node's program, in bytes.
const MAX_RELEASE: usize = 64;
/// Most runtimes of a worker.
const MAX_RUNTIMES: usize = 16;
/// Most addresses of a worker: while it has no session, its owner asks the DNS for each of them again and again.
const MAX_WORKER_ADDRESSES: usize = 4;
/// Most addresses of a control node.
const MAX_CONTROL_ADDRESSES: usize = 16;
/// Most bytes of all runtimes, and of all addresses, of a node.
const MAX_LIST: usize = 1024;
/// How many workers may register with one credential, unless `Command::SetWorkerLimit` says something else. With every
/// field at its limit they take about 120 MiB at a single control node.
pub const WORKERS_PER_CREDENTIAL: u32 = 16_384;

impl Nodes {
    pub(crate) fn set_worker_limit(&mut self, workers: Option<u32>) -> Outcome {
        if workers == Some(0) {
            return Err(Failure::new(Code::Invalid, "a limit of 0 would refuse every new worker; set at least 1"));
        }
        if let Some(cluster) = &mut self.cluster {
            Arc::make_mut(cluster).worker_limit = workers;
        }
        Ok(Reply::Done)
    }

    /// How many workers may register with one credential.
    pub fn worker_limit(&self) -> u32 {
        self.cluster().and_then(|cluster| cluster.worker_limit).unwrap_or(WORKERS_PER_CREDENTIAL)
    }

    /// Whether a worker can register: it says nothing too long of itself, and there is room for a new one.
    ///
    /// # Errors
    /// What is wrong, and what to do.
    pub fn check_worker(&self, worker: &WorkerNode) -> Result<(), Failure> {
        check_text(&worker.name, &worker.release)?;
        check_list("runtimes", MAX_RUNTIMES, worker.runtimes.iter().map(String::len))?;
        check_list("addresses", MAX_WORKER_ADDRESSES, worker.addresses.iter().map(size))?;
        let limit = self.worker_limit();
        let enough = |count: usize| u32::try_from(count).is_ok_and(|count| count < limit);
        // Nearly always there are so few nodes that nothing has to be counted.
        if enough(self.nodes.len()) || self.node(worker.node).is_some_and(Node::is_worker) {
            return Ok(());
        }
        let credential = &worker.credential;
        let count = self.workers().filter(|known| *known.credential == **credential).count();
        if enough(count) {
            return Ok(());
        }
        let message = format!(
            "{count} workers are registered with the credential '{credential}', and the limit is {limit}. Remove old ones with `longshore node remove`, create another credential, or raise the limit with `longshore cluster worker-limit`. Workers that start with an empty data directory each time, as containers do, should set node.ephemeral = true"
        );
        Err(Failure::new(Code::TooLarge, message))
    }
}

/// Refuses a control node that says too much of itself.
pub(super) fn check_control(control: &ControlNode) -> Result<(), Failure> {
    check_text(&control.name, &control.release)?;
    check_list("addresses", MAX_CONTROL_ADDRESSES, control.addresses.iter().map(size))
}

fn check_text(name: &str, release: &str) -> Result<(), Failure> {
    check_name("node", name)?;
    if release.len() > MAX_RELEASE {
        let message = format!("the node's release has {} bytes; the limit is {MAX_RELEASE}", release.len());
        return Err(Failure::new(Code::TooLarge, message));
    }
    Ok(())
}

fn size(address: &ClusterUri) -> usize {
    address.to_string().len()
}

/// `sizes`: the bytes of each item.
fn check_list(what: &str, most: usize, sizes: impl ExactSizeIterator<Item = usize>) -> Result<(), Failure> {
    let count = sizes.len();
    if count <= most && sizes.sum::<usize>() <= MAX_LIST {
        return Ok(());
    }
    let message = format!("the node names {count} {what}; at most {most} are allowed, with {MAX_LIST} bytes in all");
    Err(Failure::new(Code::TooLarge, message))
}
