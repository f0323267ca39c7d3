//! The cluster under test: control nodes, each in its own network namespace if the machine allows that.

use crate::harness::clock::Clock;
use crate::harness::control_group::ControlGroup;
use crate::harness::netns::Net;
use crate::harness::netns_cluster::{ClusterPlan, NetnsCluster};
use crate::harness::process::{Cli, Process, wait_for};
use serde_json::Value;
use std::path::PathBuf;

/// The control nodes of the linearizability test, with or without network namespaces.
pub(crate) enum TestCluster {
    /// The nodes run in network namespaces, so they can be partitioned.
    Namespaced(NetnsCluster),
    /// The nodes run on loopback addresses, so they cannot be partitioned.
    Loopback(ControlGroup),
}

impl TestCluster {
    /// Starts `controls` nodes, all of them voters, in namespaces if that is possible.
    pub(crate) fn start(controls: u8) -> Self {
        let common = common_config(controls);
        match Net::new(controls) {
            Some(net) => {
                let plan = ClusterPlan { controls, workers: 0, common_config: &common, ..ClusterPlan::pair("tcp") };
                Self::Namespaced(NetnsCluster::start_in(net, plan))
            }
            None => Self::start_on_loopback(controls),
        }
    }

    /// Starts `controls` voters on loopback addresses.
    pub(crate) fn start_on_loopback(controls: u8) -> Self {
        let cluster = Self::Loopback(ControlGroup::start(usize::from(controls), &common_config(controls)));
        cluster.wait_converged(usize::from(controls));
        cluster
    }

    /// Restarts all nodes with clocks that can be shifted, and returns those.
    pub(crate) fn restart_with_clocks(&mut self) -> Vec<Clock> {
        let dir = self.data_dir(0).parent().unwrap().to_owned();
        let restart = |node: &mut Process| {
            node.kill();
            let clock = Clock::install(&dir, node);
            node.start(&[]);
            clock
        };
        let clocks = self.controls().iter_mut().map(restart).collect();
        self.wait_converged(self.len());
        clocks
    }

    pub(crate) fn controls(&mut self) -> &mut [Process] {
        match self {
            Self::Namespaced(cluster) => &mut cluster.controls,
            Self::Loopback(fleet) => &mut fleet.nodes,
        }
    }

    /// Returns the network, or `None` if the nodes run on loopback addresses.
    pub(crate) fn net(&self) -> Option<&Net> {
        match self {
            Self::Namespaced(cluster) => Some(&cluster.net),
            Self::Loopback(_) => None,
        }
    }

    fn processes(&self) -> &[Process] {
        match self {
            Self::Namespaced(cluster) => &cluster.controls,
            Self::Loopback(fleet) => &fleet.nodes,
        }
    }

    /// Returns the number of control nodes.
    pub(crate) fn len(&self) -> usize {
        self.processes().len()
    }

    /// Returns the name of the control node at index `node`.
    pub(crate) fn name(&self, node: usize) -> String {
        self.processes()[node].name.clone()
    }

    /// Returns a node's data directory.
    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        match self {
            Self::Namespaced(cluster) => cluster.dir.path().join(self.name(node)),
            Self::Loopback(fleet) => fleet.data_dir(node),
        }
    }

    /// Returns the API socket of each node.
    pub(crate) fn sockets(&self) -> Vec<PathBuf> {
        (0..self.len()).map(|node| self.data_dir(node).join("api.sock")).collect()
    }

    /// Returns a CLI that targets the control node at index `node`.
    pub(crate) fn cli(&self, node: usize) -> Cli {
        Cli::for_socket(&self.data_dir(node).join("api.sock"))
    }

    /// Returns the cluster status as reported by each of `nodes`, omitting nodes that do not respond.
    fn statuses(&self, nodes: &[usize]) -> Vec<Value> {
        let query = |node: &usize| self.cli(*node).try_json(&["cluster", "status", "--timeout", "3s"]).ok();
        nodes.iter().filter_map(query).collect()
    }

    /// Waits until the leader of the highest term known to `nodes` is not `previous`, and returns its index.
    pub(crate) fn wait_leader(&self, nodes: &[usize], previous: Option<usize>) -> usize {
        wait_for("a leader", || {
            let statuses = self.statuses(nodes);
            let newest = statuses.iter().max_by_key(|status| status["term"].as_u64()).ok_or("no node responds")?;
            let index = (0..self.len()).find(|node| newest["leader_name"] == *self.name(*node));
            index.filter(|node| Some(*node) != previous).ok_or_else(|| newest.to_string())
        })
    }

    /// Returns the indexes of all nodes except `node`.
    pub(crate) fn others(&self, node: usize) -> Vec<usize> {
        (0..self.len()).filter(|other| *other != node).collect()
    }

    /// Waits until all nodes report the same leader, all members alive, and exactly `voters` voters.
    pub(crate) fn wait_converged(&self, voters: usize) {
        let all: Vec<usize> = (0..self.len()).collect();
        wait_for("all nodes to agree", || {
            let statuses = self.statuses(&all);
            let leader = statuses.first().map(|status| &status["leader"]).filter(|leader| leader.is_string());
            let agree = statuses.len() == all.len() && statuses.iter().all(|status| Some(&status["leader"]) == leader);
            let describe = || statuses.iter().map(Value::to_string).collect::<Vec<_>>().join("\n");
            if !agree {
                return Err(describe());
            }
            let is_converged = statuses.iter().all(|status| {
                let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
                let votes = members.iter().filter(|member| member["role"] == "voter" && member["alive"] == true);
                let alive = members.iter().filter(|member| member["alive"] == true);
                votes.count() == voters && alive.count() == all.len()
            });
            if is_converged { Ok(()) } else { Err(describe()) }
        });
    }
}

/// Returns the configuration shared by all nodes.
fn common_config(voters: u8) -> String {
    format!("[control]\nvoters = {voters}\n[timers]\nvoter_grace = \"5s\"\n[limits]\ndisk_low_mib = 4\n")
}
