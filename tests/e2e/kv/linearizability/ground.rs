//! The cluster under test: control nodes, each in its own network namespace if the machine allows that.

use crate::harness::control_group::Fleet;
use crate::harness::netns::Net;
use crate::harness::netns_cluster::{Plan, Shore};
use crate::harness::process::{Cli, Process, wait_for};
use serde_json::Value;
use std::path::PathBuf;

pub(crate) enum Ground {
    /// The nodes run in network namespaces, so they can be partitioned.
    Apart(Shore),
    /// On loopback addresses.
    Together(Fleet),
}

impl Ground {
    /// Starts `controls` nodes, all of them voters, in namespaces if that is possible.
    pub(crate) fn start(controls: u8) -> Self {
        let common = common(controls);
        match Net::new(controls) {
            Some(net) => {
                let plan = Plan { controls, workers: 0, common: &common, ..Plan::pair("tcp") };
                Self::Apart(Shore::start_in(net, plan))
            }
            None => Self::together(controls),
        }
    }

    /// Starts `controls` voters on loopback addresses.
    pub(crate) fn together(controls: u8) -> Self {
        let ground = Self::Together(Fleet::start(usize::from(controls), &common(controls)));
        ground.settle(usize::from(controls));
        ground
    }

    pub(crate) fn controls(&mut self) -> &mut [Process] {
        match self {
            Self::Apart(shore) => &mut shore.controls,
            Self::Together(fleet) => &mut fleet.nodes,
        }
    }

    pub(crate) fn net(&self) -> Option<&Net> {
        match self {
            Self::Apart(shore) => Some(&shore.net),
            Self::Together(_) => None,
        }
    }

    fn processes(&self) -> &[Process] {
        match self {
            Self::Apart(shore) => &shore.controls,
            Self::Together(fleet) => &fleet.nodes,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.processes().len()
    }

    pub(crate) fn name(&self, node: usize) -> String {
        self.processes()[node].name.clone()
    }

    /// Returns a node's data directory.
    pub(crate) fn folder(&self, node: usize) -> PathBuf {
        match self {
            Self::Apart(shore) => shore.dir.path().join(self.name(node)),
            Self::Together(fleet) => fleet.data(node),
        }
    }

    /// Returns the API socket of each node.
    pub(crate) fn sockets(&self) -> Vec<PathBuf> {
        (0..self.len()).map(|node| self.folder(node).join("api.sock")).collect()
    }

    pub(crate) fn cli(&self, node: usize) -> Cli {
        Cli::on(&self.folder(node).join("api.sock"))
    }

    /// Returns the cluster status as reported by each of `nodes`, omitting nodes that do not respond.
    fn statuses(&self, nodes: &[usize]) -> Vec<Value> {
        let ask = |node: &usize| self.cli(*node).try_json(&["cluster", "status", "--timeout", "3s"]).ok();
        nodes.iter().filter_map(ask).collect()
    }

    /// Waits until the leader of the highest term known to `nodes` is not `previous`, and returns its index.
    pub(crate) fn leader(&self, nodes: &[usize], former: Option<usize>) -> usize {
        wait_for("a leader", || {
            let statuses = self.statuses(nodes);
            let newest = statuses.iter().max_by_key(|status| status["term"].as_u64()).ok_or("no node responds")?;
            let index = (0..self.len()).find(|node| newest["leader_name"] == *self.name(*node));
            index.filter(|node| Some(*node) != former).ok_or_else(|| newest.to_string())
        })
    }

    /// Returns the indexes of all nodes except `node`.
    pub(crate) fn others(&self, node: usize) -> Vec<usize> {
        (0..self.len()).filter(|other| *other != node).collect()
    }

    /// Waits until all nodes report the same leader, all members alive, and exactly `voters` voters.
    pub(crate) fn settle(&self, voters: usize) {
        let all: Vec<usize> = (0..self.len()).collect();
        wait_for("all nodes to agree", || {
            let statuses = self.statuses(&all);
            let leader = statuses.first().map(|status| &status["leader"]).filter(|leader| leader.is_string());
            let agree = statuses.len() == all.len() && statuses.iter().all(|status| Some(&status["leader"]) == leader);
            let told = || statuses.iter().map(Value::to_string).collect::<Vec<_>>().join("\n");
            if !agree {
                return Err(told());
            }
            let fits = statuses.iter().all(|status| {
                let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
                let votes = members.iter().filter(|member| member["role"] == "voter" && member["alive"] == true);
                let alive = members.iter().filter(|member| member["alive"] == true);
                votes.count() == voters && alive.count() == all.len()
            });
            if fits { Ok(()) } else { Err(told()) }
        });
    }
}

/// Returns the configuration shared by all nodes.
fn common(voters: u8) -> String {
    format!("[control]\nvoters = {voters}\n[timers]\nvoter_grace = \"5s\"\n[limits]\ndisk_low_mib = 4\n")
}
