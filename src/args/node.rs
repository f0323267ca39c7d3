//! `longshore node`, and `longshore drain`.

use super::fleet::Picked;
use super::{Reading, duration};
use clap::{Args, Subcommand};
use longshore_control::Batch;
use longshore_wire::ClusterUri;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// `longshore node`
#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// List nodes
    List {
        /// Only those that this picks, for example `dc=eu && !gpu`
        #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
        selector: Option<String>,
        #[command(flatten)]
        reading: Reading,
        /// Output format; `wide` is a table with more columns, `ansible` an inventory [default: table]
        // Hides the global `-o`; see there.
        #[arg(id = "output", short = 'o', long = "output", value_name = "FORMAT")]
        #[arg(value_parser = ["table", "json", "wide", "ansible"])]
        format: Option<String>,
    },
    /// Show one node
    Show {
        #[command(flatten)]
        node: NodeName,
        #[command(flatten)]
        reading: Reading,
    },
    /// Show what the machines of workers are, and how much of them is in use now
    Info(Info),
    /// Replace the program of nodes while their tasks keep running
    Upgrade(Upgrade),
    /// Set and remove labels
    Label(Label),
    /// Let workers take tasks again, after `standby` or `drain`
    #[command(visible_alias = "uncordon")]
    Ready(Targets),
    /// Give workers no new tasks. Those that run there stay
    #[command(visible_alias = "cordon")]
    Standby(Targets),
    /// End all tasks of workers, and give them none until they are made ready again
    Drain(Drain),
    /// Connect to a worker that listens but cannot find its cluster
    Connect {
        /// Its address: longshore://HOST:PORT;transport=tls
        uri: ClusterUri,
    },
    /// List workers that wait to be admitted after a restore or their removal
    Waiting,
    /// Let waiting workers in
    Admit(Admit),
    /// Remove a node that will not come back
    Remove {
        #[command(flatten)]
        node: NodeName,
        /// Remove a worker even if tasks without a lease may still run there. Turn its machine off first
        #[arg(long)]
        force: bool,
    },
}

/// Which node.
#[derive(Debug, Args)]
pub(crate) struct NodeName {
    /// Its name, node id or short id
    pub(crate) node: String,
}

/// Which nodes.
#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// Names, node ids or short ids
    #[arg(value_name = "NODE", required_unless_present = "selector", conflicts_with = "selector")]
    pub(crate) nodes: Vec<String>,
    /// All nodes that this picks, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
}

/// `longshore node admit`
#[derive(Debug, Args)]
pub(crate) struct Admit {
    /// Names or node ids
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    pub(crate) nodes: Vec<String>,
    /// All that `longshore node waiting` shows, including those that were removed
    #[arg(long)]
    pub(crate) all: bool,
}

/// `longshore node info`
#[derive(Debug, Args)]
pub(crate) struct Info {
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub(crate) nodes: Vec<String>,
    #[command(flatten)]
    pub(crate) picked: Picked,
}

/// `longshore node upgrade`
#[derive(Debug, Args)]
#[command(
    after_help = "Control nodes come first, one by one, the leader last. Then come the workers, in waves. A node whose new program does \
not connect within 2 minutes goes back to the old one by itself. Nodes that are away are skipped: run the same command again later."
)]
pub(crate) struct Upgrade {
    /// The new program: `longshore` or `longshore-flow`, built for the machines of the nodes
    file: PathBuf,
    /// With a `/`: the same program for another architecture; each node gets the file for its own. Otherwise a name, node id or
    /// short id [default: all nodes]
    #[arg(value_name = "FILE|NODE")]
    words: Vec<String>,
    /// All nodes that this picks, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
    /// Workers that are upgraded at a time, for example 10 or 10%
    #[arg(long, value_name = "N", default_value = "10%")]
    pub(crate) batch: Batch,
    /// Begin no further wave when more nodes than this have failed
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) max_failures: usize,
}

impl Upgrade {
    /// The files and the nodes. No node has a `/` in its name.
    pub(crate) fn files_and_nodes(&self) -> Result<(Vec<&Path>, Vec<&str>), &'static str> {
        let (more, nodes): (Vec<&str>, Vec<&str>) =
            self.words.iter().map(String::as_str).partition(|word| word.contains('/'));
        if self.selector.is_some() && !nodes.is_empty() {
            return Err("give either nodes or --where; a further file needs a `/` in its path");
        }
        Ok(([self.file.as_path()].into_iter().chain(more.into_iter().map(Path::new)).collect(), nodes))
    }
}

/// `longshore node drain`
#[derive(Debug, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    pub(crate) targets: Targets,
    /// How long the tasks may take to end. Then they are killed [default: each task's stop timeout]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) deadline: Option<Duration>,
}

/// `longshore node label`
#[derive(Debug, Args)]
#[command(override_usage = "longshore node label NODE LABEL...\n       longshore node label --where SELECTOR LABEL...")]
pub(crate) struct Label {
    /// `rack=7` and `gpu` set a label, `gpu-` removes it
    #[arg(value_name = "LABEL", required = true)]
    pub(crate) words: Vec<String>,
    /// All nodes that this picks, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
}

/// `longshore drain`
#[derive(Debug, Args)]
pub(crate) struct DrainHere {
    /// How long the tasks may take to end. Then they are killed [default: each task's stop timeout]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) deadline: Option<Duration>,
    /// The worker's socket [default: that of the worker on this machine]
    #[arg(long, value_name = "PATH")]
    pub(crate) socket: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_a_number_or_a_part() {
        let size = |text: &str| text.parse::<Batch>().map(|batch| batch.of(45)).ok();
        assert_eq!(["10", "10%", "1%", "100%"].map(size), [10, 5, 1, 45].map(Some));
        assert_eq!(["0", "0%", "101%", "-1", "many", ""].map(size), [None; 6]);
    }
}
