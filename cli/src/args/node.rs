//! Arguments of `longshore node` and `longshore drain`.

use super::fleet::WorkerSelection;
use super::maintenance::{Configure, Reboot};
use super::{ReadOptions, parse_duration};
use clap::{Args, Subcommand};
use longshore_state::Batch;
use longshore_wire::ClusterUri;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The subcommands of `longshore node`.
#[derive(Debug, Subcommand)]
pub enum Node {
    /// List nodes
    List {
        /// List only nodes that match this selector, for example `dc=eu && !gpu`
        #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
        selector: Option<String>,
        #[command(flatten)]
        read_options: ReadOptions,
        /// Output format; `wide` is a table with more columns, `ansible` is an Ansible inventory [default: table]
        // Overrides the global `-o`; see `Globals::output`.
        #[arg(id = "output", short = 'o', long = "output", value_name = "FORMAT")]
        #[arg(value_parser = ["table", "json", "wide", "ansible"])]
        format: Option<String>,
    },
    /// Show details of a node
    Show {
        #[command(flatten)]
        node: NodeName,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Show the machine details and current resource usage of workers
    Info(Info),
    /// Upgrade the binary on nodes while their tasks keep running
    Upgrade(Upgrade),
    /// Change the settings of workers, and revert them where that cuts a worker off
    Configure(Configure),
    /// Reboot the machines of workers in waves, and stop if one does not return
    Reboot(Reboot),
    /// Set and remove labels
    Label(Label),
    /// Make workers eligible for new tasks again after `standby` or `drain`
    #[command(visible_alias = "uncordon")]
    Ready {
        #[command(flatten)]
        targets: Targets,
        /// Start the tasks of a replacement machine without their data, and record no loss
        #[arg(long)]
        empty: bool,
    },
    /// Make workers ineligible for new tasks. Running tasks are not affected
    #[command(visible_alias = "cordon")]
    Standby(Targets),
    /// Stop all tasks on workers and make them ineligible for new tasks until `node ready`
    Drain(Drain),
    /// Connect to a listening worker that cannot discover its cluster
    Connect {
        /// Address of the worker: longshore://HOST:PORT;transport=tls
        uri: ClusterUri,
    },
    /// List workers that are waiting for admission: new ones, and those that return after a restore or a removal
    Waiting,
    /// Admit waiting workers to the cluster
    Admit(Admit),
    /// Remove a node that is permanently gone
    Remove {
        #[command(flatten)]
        node: NodeName,
        /// Remove a worker even if tasks without a lease may still be running on it. Power off its machine first
        #[arg(long)]
        force: bool,
        /// Remove a worker even if an instance then starts elsewhere without the data that is pinned to it
        #[arg(long)]
        empty: bool,
        /// Remove a worker even if its outbox has undelivered records, and give them up
        #[arg(long)]
        purge: bool,
        /// For a stolen worker: revoke its credential even if it is connected, and list the secrets to replace
        #[arg(long)]
        revoke: bool,
    },
}

/// The positional command-line argument that identifies one node.
#[derive(Debug, Args)]
pub struct NodeName {
    /// Name, node id or short id of the node
    pub node: String,
}

/// The target nodes of a command, given by name or by selector.
#[derive(Debug, Args)]
pub struct Targets {
    /// Names, node ids or short ids
    #[arg(value_name = "NODE", required_unless_present = "selector", conflicts_with = "selector")]
    pub nodes: Vec<String>,
    /// Select the nodes that match this selector, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
}

/// The command-line arguments of `longshore node admit`.
#[derive(Debug, Args)]
pub struct Admit {
    /// Names or node ids
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    pub nodes: Vec<String>,
    /// Admit all workers that a restore has lost, but no held, removed or replaced one
    #[arg(long)]
    pub all: bool,
    /// Label to set on each worker in addition to those that it had, for example site=a; can be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub labels: Vec<String>,
    /// Name to give a held worker, or a removed one that had joined with a token [default: its last name]
    #[arg(long, conflicts_with = "all")]
    pub name: Option<String>,
    /// Disconnected worker that a held one replaces: it gets the name, cluster labels and pins, and starts on standby.
    /// You assert that the old machine is off
    #[arg(long, value_name = "NODE", conflicts_with_all = ["all", "name"])]
    pub replaces: Option<String>,
    /// Wait until the admitted workers have connected
    #[arg(long)]
    pub wait: bool,
}

/// The command-line arguments of `longshore node info`.
#[derive(Debug, Args)]
pub struct Info {
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub selection: WorkerSelection,
}

/// `longshore node upgrade`
#[derive(Debug, Args)]
#[command(
    after_help = "Control nodes are upgraded first, one at a time and the leader last. Workers follow in waves. A node rolls back \
automatically if the new binary does not connect within 2 minutes. Disconnected nodes are skipped: run the same command again later."
)]
pub struct Upgrade {
    /// The new `longshore` or `longshore-flow` binary, built for the nodes' architecture
    file: PathBuf,
    /// A path containing `/` is the same binary for another architecture; each node receives the matching one.
    /// Anything else is a name, node id or short id [default: all nodes]
    #[arg(value_name = "FILE|NODE")]
    words: Vec<String>,
    /// Select the nodes that match this selector, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// Number of workers to upgrade at a time, for example 10 or 10%
    #[arg(long, value_name = "N", default_value = "10%")]
    pub batch: Batch,
    /// Do not start another wave when more than this many nodes have failed
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub max_failures: usize,
    /// Store the binary in the cluster until each worker is connected, and print an id for `longshore queue show`.
    /// Control nodes are left out
    #[arg(long)]
    pub queue: bool,
    /// How long it waits in the queue, at most 365d [default: 7d]
    #[arg(long, requires = "queue", value_parser = parse_duration, value_name = "DURATION")]
    pub expires: Option<Duration>,
}

impl Upgrade {
    /// Splits the positional arguments into files and nodes. A node name never contains `/`.
    pub fn files_and_nodes(&self) -> Result<(Vec<&Path>, Vec<&str>), &'static str> {
        let (extra_files, nodes): (Vec<&str>, Vec<&str>) =
            self.words.iter().map(String::as_str).partition(|word| word.contains('/'));
        if self.selector.is_some() && !nodes.is_empty() {
            return Err("specify either nodes or --where; the path of an additional file must contain a `/`");
        }
        let mut files = vec![self.file.as_path()];
        files.extend(extra_files.into_iter().map(Path::new));
        Ok((files, nodes))
    }
}

/// The command-line arguments of `longshore node drain`.
#[derive(Debug, Args)]
pub struct Drain {
    #[command(flatten)]
    pub targets: Targets,
    /// How long to wait for tasks to exit before killing them [default: each task's stop timeout]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// Drain even if a failed job runs again, or a site with several tasks keeps no working one
    #[arg(long)]
    pub force: bool,
}

/// `longshore node label`
#[derive(Debug, Args)]
#[command(override_usage = "longshore node label NODE LABEL...\n       longshore node label --where SELECTOR LABEL...")]
pub struct Label {
    /// `rack=7` and `gpu` set a label, `gpu-` removes it
    #[arg(value_name = "LABEL", required = true)]
    pub words: Vec<String>,
    /// Show which tasks would restart, end and start, without changing any label
    #[arg(long)]
    pub dry_run: bool,
    /// Follow the waves in which tasks restart with the new labels, and fail if a wave fails
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Rename a site: tasks that are placed by `per` keep their data under the label's new value
    #[arg(long)]
    pub keep_data: bool,
    /// Let tasks start without their data, as on a machine that moves to another site
    #[arg(long)]
    pub empty: bool,
    /// Select the nodes that match this selector, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
}

/// The command-line arguments of `longshore drain`.
#[derive(Debug, Args)]
pub struct DrainLocal {
    /// How long to wait for tasks to exit before killing them [default: each task's stop timeout]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// Path of the worker's socket [default: that of the worker on this machine]
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_a_count_or_a_percentage() {
        let size = |text: &str| text.parse::<Batch>().map(|batch| batch.size_for(45)).ok();
        assert_eq!(["10", "10%", "1%", "100%"].map(size), [10, 5, 1, 45].map(Some));
        assert_eq!(["0", "0%", "101%", "-1", "many", ""].map(size), [None; 6]);
    }
}
