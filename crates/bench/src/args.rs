//! Command-line arguments of `longshore-bench`.

mod rollout;

pub(crate) use rollout::{FleetChange, Rollout};

use anyhow::Context as _;
use clap::{Parser, Subcommand, ValueEnum};
use longshore_wire::Transport;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Benchmark longshore against a baseline, another system, or another build
#[derive(Debug, Parser)]
#[command(name = "longshore-bench", version)]
pub(crate) struct Args {
    /// Output format
    #[arg(short, long, global = true, value_parser = ["table", "json", "wide"], default_value = "table")]
    pub(crate) output: String,
    /// The binary to benchmark [default: `longshore` in the same directory as this binary]
    #[arg(long, global = true, env = "LONGSHORE", value_name = "PATH")]
    longshore: Option<PathBuf>,
    /// Another longshore binary to benchmark in the same run; if its session protocol differs, only `push` and `kv
    /// --over http` work
    #[arg(long, global = true, value_name = "PATH")]
    against: Option<PathBuf>,
    /// Number of rounds; the median is reported
    #[arg(long, global = true, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each case in each round
    #[arg(long, global = true, default_value = "1s", value_parser = longshore_input::parse_duration)]
    time: Duration,
    /// Run one short round as a smoke test; the results are not meaningful
    #[arg(long, global = true)]
    quick: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The number and duration of benchmark rounds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) rounds: u32,
    /// The duration of each case in each round.
    pub(crate) time: Duration,
    /// Whether this is a smoke test, whose results are not meaningful.
    pub(crate) quick: bool,
}

/// A build of longshore to benchmark.
#[derive(Debug, Clone)]
pub(crate) struct Build {
    pub(crate) binary: PathBuf,
    /// The name shown in the results.
    pub(crate) name: String,
    /// The nodes' `nice` value.
    pub(crate) niceness: u32,
}

impl Build {
    /// Makes `nodes` processes together weigh as much as the benchmark's own, for the kernel's scheduler. Otherwise many
    /// nodes starve the simulated workers, which would each have their own CPU, until those miss their heartbeats.
    pub(crate) fn sharing_cpu(&self, nodes: usize) -> Self {
        /// Each step of `nice` divides a thread's weight by this.
        const WEIGHT_STEP: f64 = 1.25;
        Self { niceness: (nodes as f64).log(WEIGHT_STEP) as u32, ..self.clone() }
    }
}

impl Args {
    pub(crate) fn timing(&self) -> Timing {
        if self.quick {
            Timing { rounds: 1, time: Duration::from_millis(50), quick: true }
        } else {
            Timing { rounds: self.rounds, time: self.time, quick: false }
        }
    }

    /// Returns the primary build, followed by the `--against` build if there is one.
    pub(crate) fn builds(&self) -> anyhow::Result<Vec<Build>> {
        let primary = match &self.longshore {
            Some(path) => path.clone(),
            None => std::env::current_exe()?.with_file_name("longshore"),
        };
        let build = |path: &PathBuf| {
            let canonical = path.canonicalize().with_context(|| {
                format!(
                    "{} does not exist: run `cargo build --release`, or specify a binary with --longshore",
                    path.display()
                )
            })?;
            Ok(Build { name: canonical.display().to_string(), binary: canonical, niceness: 0 })
        };
        std::iter::once(&primary).chain(&self.against).map(build).collect()
    }
}

/// The benchmark to run.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// A change of a whole fleet in ten waves: its time and the CPU time of the control nodes, compared with Nomad
    Rollout(Rollout),
    /// Request round trips to a worker, compared with a bare relay over the same transport
    Rpc(Rpc),
    /// Archive transfer to a worker, compared with a bare copy over the same transport
    Push(Push),
    /// Connections to a service: throughput, round trip, set-up time and memory, compared with SSH tunnels
    Service(Service),
    /// Idle workers on one control node: memory, CPU time, and time to reconnect after the node is killed
    Workers(Workers),
    /// All workers dial at once: a restarted node's CPU time, compared with bare handshakes, and the time with less CPU
    Storm(Storm),
    /// Many control nodes, five of them voters: memory, CPU and traffic when idle, and time to recover from a kill
    Control(Control),
    /// A command queued for absent workers: time to run it after their return, and the size of its records
    Queue(Queue),
    /// Requests to many workers while a control node is killed, or real workers compared with Salt minions
    Fanout(Fanout),
    /// Load time and transfer size of the dashboard's first screen. Needs chromium and chromedriver
    Dashboard(Dashboard),
    /// The rate of `longshore map` on many simulated workers, compared with ten
    Map {
        /// Number of workers
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=50_000))]
        count: u32,
    },
    /// The cost of watching the problems of a large fleet, and the alerts when half of it is cut off
    Outage {
        /// Number of workers
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(2..=50_000))]
        count: u32,
    },
    /// Key-value writes and reads on three control nodes, compared with etcd or the raw disk
    Kv(Kv),
    /// Topic appends and delivery to followers, compared with NATS JetStream
    Topic(Topic),
    /// Buffered appends compared with the raw disk, and the delivery of a backlog compared with a tenth of it
    Outbox {
        /// Number of records in the smaller backlog
        #[arg(long, default_value_t = 40_000, value_parser = clap::value_parser!(u64).range(1..=250_000))]
        backlog: u64,
        /// Directory for the nodes' data [default: the system's temporary directory]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
    /// Throughput of Troy flows through a topic, with keys, and with windows. Needs longshore-flow in the same directory as longshore
    Troy,
    /// `longshore apply` of an unchanged file, compared with `flow list`
    Apply {
        /// Number of instances in the file; each app has ten instances
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=2000))]
        instances: u32,
    },
    /// Packing, deploying and starting an app with many small files, compared with `tar`
    Files {
        /// Numbers of files
        #[arg(long, value_delimiter = ',', default_value = "10000,100000", value_parser = clap::value_parser!(u32).range(1..))]
        counts: Vec<u32>,
    },
    /// Task start time, memory, idle traffic and failover with two workers, compared with Nomad. Needs root and `ip`
    Edge(Edge),
    /// Bytes downloaded for a new version of an app or binary, compared with `zstd --patch-from`
    Delta(Delta),
    /// Raft log bytes per task restart, and bytes transferred to send the binary to a worker
    Sizes,
    /// The remote end of a bare connection; started by the benchmarks
    #[command(hide = true)]
    OtherEnd(RemoteEnd),
}

/// Arguments of `longshore-bench delta`
#[derive(Debug, clap::Args)]
pub(crate) struct Delta {
    /// Directories with two versions of an app's files; repeatable. Needs `zstd`
    #[arg(long, num_args = 2, value_names = ["OLD", "NEW"])]
    pub(crate) pair: Vec<PathBuf>,
    /// Two longshore binaries, to measure `node upgrade` from the first to the second
    #[arg(long, num_args = 2, value_names = ["OLD", "NEW"], action = clap::ArgAction::Set)]
    pub(crate) binaries: Vec<PathBuf>,
}

/// Arguments of `longshore-bench edge`
#[derive(Debug, clap::Args)]
pub(crate) struct Edge {
    /// The scheduler to compare with; needs `nomad` on the PATH
    #[arg(long, value_parser = ["nomad"])]
    pub(crate) peer: Option<String>,
}

/// Arguments of `longshore-bench topic`
#[derive(Debug, clap::Args)]
pub(crate) struct Topic {
    /// The store to compare with; needs `nats-server` 2.10 or later
    #[arg(long, value_parser = ["nats"])]
    pub(crate) peer: Option<String>,
    /// Numbers of concurrent clients that append
    #[arg(long, value_delimiter = ',', default_value = "1,16,256", value_parser = clap::value_parser!(u32).range(1..=512))]
    pub(crate) clients: Vec<u32>,
    /// Number of clients that follow the topic
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=512))]
    pub(crate) followers: u32,
    /// Compare speed and memory with this many records stored and with ten times as many
    #[arg(long, conflicts_with = "peer", value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    pub(crate) stored: Option<u32>,
    /// Instead, measure memory, disk, a restart, reads and a new replica with this many MiB stored
    #[arg(long, value_name = "MIB", conflicts_with = "stored", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) history: Option<u64>,
    /// The size of each record of --history
    #[arg(long, default_value_t = 256, requires = "history", value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pub(crate) record_bytes: u32,
    /// Directory in which the nodes' data directories are created
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

/// Arguments of `longshore-bench service`
#[derive(Debug, clap::Args)]
pub(crate) struct Service {
    /// The tunnel to compare with; needs OpenSSH's client and server
    #[arg(long, value_parser = ["ssh"])]
    pub(crate) peer: Option<String>,
    /// Paths to benchmark
    #[arg(long, value_delimiter = ',', default_value = "relay,direct")]
    pub(crate) paths: Vec<ServicePath>,
}

/// How a connection reaches a server on a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ServicePath {
    /// From another worker, through the control node
    Relay,
    /// From another worker of the same site
    Direct,
    /// From `longshore forward`, through the control node
    Forward,
}

/// Arguments of `longshore-bench rpc`
#[derive(Debug, clap::Args)]
pub(crate) struct Rpc {
    /// Transports to benchmark
    #[arg(long, value_delimiter = ',', default_value = "tcp,tls,wss")]
    pub(crate) transports: Vec<Transport>,
    /// Numbers of concurrent requests
    #[arg(long, value_delimiter = ',', default_value = "1,64", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) in_flight: Vec<u32>,
}

/// Arguments of `longshore-bench push`
#[derive(Debug, clap::Args)]
pub(crate) struct Push {
    /// Size of the archive in MiB or with a unit, up to 1GiB
    #[arg(long, default_value_t = 512, value_name = "MIB", value_parser = parse_mebibytes)]
    pub(crate) size: u32,
    /// Transports to benchmark
    #[arg(long, value_delimiter = ',', default_value = "tcp,tls,wss")]
    pub(crate) transports: Vec<Transport>,
    /// Measure request latency, not throughput, during a transfer over a 100 Mbit/s link; needs root, `ip` and `tc`
    #[arg(long)]
    pub(crate) line: bool,
}

fn parse_mebibytes(text: &str) -> Result<u32, String> {
    match text.parse().or_else(|_| longshore_input::parse_size(text).map(|bytes| bytes.div_ceil(1 << 20)))? {
        // The archive's headers must also fit within the 1 GiB limit.
        size @ 1..=1024 => Ok(size.min(1023) as u32),
        _ => Err("the size must be between 1MiB and 1GiB".to_owned()),
    }
}

/// Arguments of `longshore-bench workers`
#[derive(Debug, clap::Args)]
pub(crate) struct Workers {
    /// Number of workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// Transport that the workers use
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// How long to measure the idle workers
    #[arg(long, default_value = "30s", value_parser = longshore_input::parse_duration)]
    pub(crate) idle: Duration,
    /// Delay before memory is measured; the default lets every worker send a heartbeat and a report
    #[arg(long, default_value = "15s", value_parser = longshore_input::parse_duration)]
    pub(crate) settle: Duration,
}

/// Arguments of `longshore-bench storm`
#[derive(Debug, clap::Args)]
pub(crate) struct Storm {
    /// Number of workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// Transport that the workers use
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// Number of control nodes, all of which restart at once
    #[arg(long, value_name = "NODES", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) restart: u8,
    /// Restart each node again with this percentage of one core; needs root
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) cpu: Option<u32>,
    /// Let the workers join this many control nodes instead, compared with a gradual start
    #[arg(long, conflicts_with_all = ["cpu", "restart"], value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) nodes: Option<u8>,
}

/// Arguments of `longshore-bench control`
#[derive(Debug, clap::Args)]
pub(crate) struct Control {
    /// Numbers of control nodes
    #[arg(long, value_delimiter = ',', default_value = "16,50", value_parser = clap::value_parser!(u8).range(6..=100))]
    pub(crate) nodes: Vec<u8>,
    /// Number of workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// Transport that the workers and the control nodes use
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// How long to measure the idle control nodes, first without workers and then with them
    #[arg(long, default_value = "30s", value_parser = longshore_input::parse_duration)]
    pub(crate) idle: Duration,
}

/// Arguments of `longshore-bench queue`
#[derive(Debug, clap::Args)]
pub(crate) struct Queue {
    /// Number of workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// Number of control nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) nodes: u8,
}

/// Arguments of `longshore-bench dashboard`
#[derive(Debug, clap::Args)]
pub(crate) struct Dashboard {
    /// Number of workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// Delay between starting the workers' tasks and the first round
    #[arg(long, default_value = "15s", value_parser = longshore_input::parse_duration)]
    pub(crate) settle: Duration,
}

/// Arguments of `longshore-bench fanout`
#[derive(Debug, clap::Args)]
pub(crate) struct Fanout {
    /// Number of workers [default: 10000, or 50 with --peer]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: Option<u32>,
    /// Transport that the workers use
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// Use real workers: run a command and send a file, and compare with the same number of Salt minions
    #[arg(long)]
    pub(crate) peer: Option<FleetPeer>,
}

/// A fleet management tool to compare with, installed on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FleetPeer {
    /// Salt (pip install salt, with its executables on the PATH); needs root
    Salt,
}

/// Arguments of `longshore-bench kv`
#[derive(Debug, clap::Args)]
pub(crate) struct Kv {
    /// Numbers of concurrent clients
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) clients: Vec<u32>,
    /// Operations to benchmark
    #[arg(long, value_delimiter = ',', default_value = "put,get,get-local")]
    pub(crate) operations: Vec<Operation>,
    /// Directory for the nodes' data, on the disk to measure [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Protocol that longshore's clients use
    #[arg(long, default_value = "session")]
    pub(crate) over: ClientProtocol,
    /// Stores to compare with; three nodes of each are started on this machine
    #[arg(long, value_delimiter = ',')]
    pub(crate) peer: Vec<KvPeer>,
    /// Measure memory usage and restart time with this many keys, instead of throughput
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=900_000))]
    pub(crate) keys: Option<u32>,
    /// Kill the leader in every round and measure the write outage, instead of throughput
    #[arg(long, conflicts_with = "keys")]
    pub(crate) kill_leader: bool,
    /// Same as --kill-leader --rounds COUNT
    #[arg(long, value_name = "COUNT", conflicts_with = "keys", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) kills: Option<u32>,
}

/// A key-value operation to benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Operation {
    /// A write of 256 bytes
    Put,
    /// A linearizable read
    Get,
    /// A read from the node's local state
    GetLocal,
}

/// The protocol that longshore's clients use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ClientProtocol {
    /// The session protocol
    Session,
    /// The HTTP API
    Http,
}

/// A key-value store to compare with, installed on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum KvPeer {
    /// etcd (apt-get install etcd-server)
    Etcd,
}

/// Arguments of `longshore-bench other-end`
#[derive(Debug, clap::Args)]
pub(crate) struct RemoteEnd {
    /// Role of this process
    pub(crate) kind: RemoteRole,
    /// Transport for listening and dialing
    pub(crate) transport: Transport,
    /// Address to which a relay forwards messages
    pub(crate) to: Option<SocketAddr>,
}

/// The role of the remote end of a bare connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RemoteRole {
    /// Sends every message back
    Echo,
    /// Forwards messages to another process, and its responses back
    Relay,
    /// Sends the requested number of bytes
    Copy,
    /// Accepts any number of connections, and keeps them open
    Hold,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_in_mebibytes_and_leave_room_for_headers() {
        assert_eq!(
            ["64", "64MiB", "1GiB", "2GiB"].map(|text| parse_mebibytes(text).ok()),
            [Some(64), Some(64), Some(1023), None]
        );
    }
}
