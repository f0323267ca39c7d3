//! Arguments of `longshore-bench`.

use anyhow::Context as _;
use clap::{Parser, Subcommand, ValueEnum};
use longshore_wire::Transport;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Measures longshore beside a floor, another store, or another build
#[derive(Debug, Parser)]
#[command(name = "longshore-bench", version)]
pub(crate) struct Args {
    /// How results are printed
    #[arg(short, long, global = true, value_parser = ["table", "json", "wide"], default_value = "table")]
    pub(crate) output: String,
    /// The program to measure [default: `longshore` in the directory of this program]
    #[arg(long, global = true, env = "LONGSHORE", value_name = "PATH")]
    longshore: Option<PathBuf>,
    /// Another build of longshore to measure in the same run; with another session protocol only `push` and `kv --over http`
    #[arg(long, global = true, value_name = "PATH")]
    against: Option<PathBuf>,
    /// Rounds; the median counts
    #[arg(long, global = true, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Time of one case in one round
    #[arg(long, global = true, default_value = "1s", value_parser = humantime::parse_duration)]
    time: Duration,
    /// One short round: shows that everything works, and measures nothing
    #[arg(long, global = true)]
    quick: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// How long to measure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// Rounds.
    pub(crate) rounds: u32,
    /// Time of one case in one round.
    pub(crate) time: Duration,
    /// Only show that everything works.
    pub(crate) quick: bool,
}

/// A build of longshore to measure.
#[derive(Debug, Clone)]
pub(crate) struct Build {
    /// The program.
    pub(crate) program: PathBuf,
    /// Its name in the results.
    pub(crate) name: String,
}

impl Args {
    /// How long to measure.
    pub(crate) fn pace(&self) -> Pace {
        match self.quick {
            true => Pace { rounds: 1, time: Duration::from_millis(50), quick: true },
            false => Pace { rounds: self.rounds, time: self.time, quick: false },
        }
    }

    /// What to measure: ours, then the other build if one was named.
    pub(crate) fn builds(&self) -> anyhow::Result<Vec<Build>> {
        let ours = match &self.longshore {
            Some(path) => path.clone(),
            None => std::env::current_exe()?.with_file_name("longshore"),
        };
        let build = |path: &PathBuf| {
            let program = path.canonicalize();
            let program = program.with_context(|| {
                format!(
                    "{} does not exist: run `cargo build --release`, or name a program with --longshore",
                    path.display()
                )
            })?;
            Ok(Build { name: program.display().to_string(), program })
        };
        std::iter::once(&ours).chain(&self.against).map(build).collect()
    }
}

/// What to measure.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Requests to a worker and back, beside a bare relay over the same transport
    Rpc(Rpc),
    /// An archive on its way to a worker, beside a bare copy over the same transport
    Push(Push),
    /// Idle workers on one control node: memory, processor time, and the return of all after it was killed
    Workers(Workers),
    /// Questions to many workers while a control node is killed, or real workers beside Salt minions
    Fanout(Fanout),
    /// Time and bytes for the dashboard's first screen. Needs chromium and chromedriver
    Dashboard(Dashboard),
    /// Writes and reads of three control nodes, beside etcd or the disk
    Kv(Kv),
    /// Appends to a topic and delivery to its followers, beside NATS JetStream
    Topic(Topic),
    /// A flow in Troy through a topic, beside the same flow without it. Needs longshore-flow beside longshore
    Troy,
    /// `longshore apply` of a file whose instances all run already, beside `flow list`
    Apply {
        /// How many instances the file has; every tenth has another app
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=2000))]
        instances: u32,
    },
    /// Time to start, memory, idle traffic and failover of two workers, beside Nomad. Needs root and `ip`
    Edge(Edge),
    /// Bytes of log for a task's restart, and bytes of the program on its way to a worker
    Sizes,
    /// The other end of a bare connection; started by the benchmarks
    #[command(hide = true)]
    OtherEnd(OtherEnd),
}

/// `longshore-bench edge`
#[derive(Debug, clap::Args)]
pub(crate) struct Edge {
    /// The scheduler to compare with; needs `nomad` on the PATH
    #[arg(long, value_parser = ["nomad"])]
    pub(crate) peer: Option<String>,
}

/// `longshore-bench topic`
#[derive(Debug, clap::Args)]
pub(crate) struct Topic {
    /// The store to compare with; needs `nats-server` 2.10 or later
    #[arg(long, value_parser = ["nats"])]
    pub(crate) peer: Option<String>,
    /// How many clients append at once
    #[arg(long, value_delimiter = ',', default_value = "1,16,256", value_parser = clap::value_parser!(u32).range(1..=512))]
    pub(crate) clients: Vec<u32>,
    /// How many clients follow the topic
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=512))]
    pub(crate) followers: u32,
    /// Compare speed and memory with this many records stored and with ten times as many
    #[arg(long, conflicts_with = "peer", value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    pub(crate) stored: Option<u32>,
    /// Where the data directories are created
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

/// `longshore-bench rpc`
#[derive(Debug, clap::Args)]
pub(crate) struct Rpc {
    /// Which transports
    #[arg(long, value_delimiter = ',', default_value = "tcp,tls,wss")]
    pub(crate) transports: Vec<Transport>,
    /// How many requests at once
    #[arg(long, value_delimiter = ',', default_value = "1,64", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) in_flight: Vec<u32>,
}

/// `longshore-bench push`
#[derive(Debug, clap::Args)]
pub(crate) struct Push {
    /// Size of the archive in MiB or with a unit, up to 1GiB
    #[arg(long, default_value_t = 512, value_name = "MIB", value_parser = mebibytes)]
    pub(crate) size: u32,
    /// Which transports
    #[arg(long, alias = "transport", value_delimiter = ',', default_value = "tcp,tls,wss")]
    pub(crate) transports: Vec<Transport>,
    /// Instead: requests to the worker while an archive comes over a line of 100 Mbit/s; needs root, `ip` and `tc`
    #[arg(long, alias = "link")]
    pub(crate) line: bool,
}

fn mebibytes(text: &str) -> Result<u32, String> {
    match text.parse().or_else(|_| longshore_input::size(text).map(|bytes| bytes.div_ceil(1 << 20)))? {
        // The archive's own headers must fit into the limit too.
        size @ 1..=1024 => Ok(size.min(1023) as u32),
        _ => Err("the size must be 1MiB to 1GiB".to_owned()),
    }
}

/// `longshore-bench workers`
#[derive(Debug, clap::Args)]
pub(crate) struct Workers {
    /// How many workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// How they are connected
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// How long they are watched while idle
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    pub(crate) idle: Duration,
    /// Time before memory is measured; by default all have been pinged and have reported by then
    #[arg(long, default_value = "15s", value_parser = longshore_input::duration)]
    pub(crate) settle: Duration,
}

/// `longshore-bench dashboard`
#[derive(Debug, clap::Args)]
pub(crate) struct Dashboard {
    /// How many workers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: u32,
    /// Time between the start of the workers' tasks and the first round
    #[arg(long, default_value = "15s", value_parser = longshore_input::duration)]
    pub(crate) settle: Duration,
}

/// `longshore-bench fanout`
#[derive(Debug, clap::Args)]
pub(crate) struct Fanout {
    /// How many workers [default: 10000, or 50 with --peer]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) count: Option<u32>,
    /// How they are connected
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// Instead: real workers run a program and get a file, beside as many minions of Salt
    #[arg(long)]
    pub(crate) peer: Option<FleetPeer>,
}

/// Another program that commands many machines, installed on this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FleetPeer {
    /// Salt (pip install salt, with its programs in PATH); needs root
    Salt,
}

/// `longshore-bench kv`
#[derive(Debug, clap::Args)]
pub(crate) struct Kv {
    /// How many clients at once
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) clients: Vec<u32>,
    /// What they do
    #[arg(long, value_delimiter = ',', default_value = "put,get,get-local")]
    pub(crate) operations: Vec<Operation>,
    /// Where the nodes keep their data: the disk to measure [default: a temporary folder]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// What clients of longshore speak
    #[arg(long, default_value = "session")]
    pub(crate) over: Over,
    /// Three nodes of these too, started here
    #[arg(long, value_delimiter = ',')]
    pub(crate) peer: Vec<Peer>,
    /// Instead: a node's memory with so many keys, and the time until the killed cluster reads again
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=900_000))]
    pub(crate) keys: Option<u32>,
    /// Instead: kill the leader in every round, and say how long no write was acknowledged
    #[arg(long, conflicts_with = "keys")]
    pub(crate) kill_leader: bool,
    /// The same as --kill-leader --rounds COUNT
    #[arg(long, value_name = "COUNT", conflicts_with = "keys", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) kills: Option<u32>,
}

/// An operation of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Operation {
    /// A write of 256 bytes
    Put,
    /// A linearizable read
    Get,
    /// A read of what the asked node has
    GetLocal,
}

/// What clients of longshore speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Over {
    /// The session protocol
    Session,
    /// The HTTP API
    Http,
}

/// Another store that is installed on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Peer {
    /// etcd (apt-get install etcd-server)
    Etcd,
}

/// `longshore-bench other-end`
#[derive(Debug, clap::Args)]
pub(crate) struct OtherEnd {
    /// What it does
    pub(crate) kind: Kind,
    /// How it listens, and dials
    pub(crate) transport: Transport,
    /// Where a relay passes messages on to
    pub(crate) to: Option<SocketAddr>,
}

/// What the other end of a bare connection does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Sends every message back
    Echo,
    /// Passes messages on to another end, and its answers back
    Relay,
    /// Sends as many bytes as it is asked for
    Copy,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_of_every_release_are_accepted() {
        for line in ["push --size 1GiB --transport tcp --link --time 8s", "workers --settle 1s", "kv --kills 3"] {
            Args::try_parse_from(format!("longshore-bench {line}").split(' ')).unwrap();
        }
        assert_eq!(
            ["64", "64MiB", "1GiB", "2GiB"].map(|text| mebibytes(text).ok()),
            [Some(64), Some(64), Some(1023), None]
        );
    }
}
