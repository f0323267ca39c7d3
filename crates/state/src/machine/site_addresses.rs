//! The addresses at which a worker accepts the other workers of its site.

use crate::command::Command;
use crate::machine::State;
use crate::nodes::registry::check_worker_addresses;
use crate::outcome::{Outcome, Reply};
use longshore_wire::{ClusterUri, NodeId};

impl State {
    /// The command that records a worker's site addresses, if the record differs and the cluster can store them.
    pub fn site_addresses_update(&self, node: NodeId, addresses: &[ClusterUri]) -> Option<Command> {
        let record = self.nodes().node(node).filter(|record| record.is_worker())?;
        let needs_update = *record.site_addresses != *addresses && check_worker_addresses(addresses).is_ok();
        needs_update.then(|| Command::SetSiteAddresses { node, addresses: addresses.to_vec() })
    }

    pub(super) fn set_site_addresses(&mut self, node: NodeId, addresses: &[ClusterUri]) -> Outcome {
        check_worker_addresses(addresses)?;
        self.nodes_mut().worker_mut(node)?.site_addresses = addresses.into();
        Ok(Reply::Done)
    }
}
