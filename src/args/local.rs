//! Arguments of the commands that need no running cluster.

use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::ClusterUri;
use longshore_wire::Transport;
use std::net::SocketAddr;
use std::path::PathBuf;

/// `longshore dev`
#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// Directory of an app to run on all workers, or a file of `apply` or its directory; the output is printed
    pub(crate) app_dir: Option<PathBuf>,
    /// Number of control nodes
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(crate) control: u8,
    /// Number of workers
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=99))]
    pub(crate) workers: u8,
    /// How nodes connect: tcp, tls, ws, wss or quic
    #[arg(long, default_value = "wss")]
    pub(crate) transport: Transport,
    /// Keep the data in this directory for the next start [default: deleted at the end]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Keep the data in memory (/dev/shm) instead of on disk
    #[arg(long, conflicts_with = "data")]
    pub(crate) memory: bool,
    /// An argument for the app; can be repeated
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = super::pair)]
    pub(crate) args: Vec<(String, String)>,
    /// A label for all workers, in which an n in curly braces is the worker's number; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = super::pair)]
    pub(crate) labels: Vec<(String, String)>,
    /// The file with the value of a declared secret; can be repeated [default: a random value]
    #[arg(long = "secret", value_name = "[APP/]NAME=FILE", value_parser = super::pair, requires = "app_dir")]
    pub(crate) secrets: Vec<(String, String)>,
    /// Exit when all tasks have ended, with their exit code
    #[arg(long, requires = "app_dir")]
    pub(crate) once: bool,
}

/// `longshore init`
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The directory to write to; created if it does not exist
    pub(crate) dir: PathBuf,
    /// Name of the cluster
    #[arg(long, default_value = "longshore")]
    pub(crate) cluster: String,
    /// PBKDF2 iterations of the secrets
    #[arg(long, default_value_t = longshore_wire::credential::DEFAULT_ITERATIONS, hide = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(ITERATIONS))]
    pub(crate) iterations: u32,
}

/// Iterations that both sides of a handshake accept.
const ITERATIONS: std::ops::RangeInclusive<i64> =
    longshore_wire::credential::MIN_ITERATIONS as i64..=longshore_wire::credential::MAX_ITERATIONS as i64;

/// A configuration file.
#[derive(Debug, Args)]
pub(crate) struct ConfigFile {
    /// The configuration file
    #[arg(short = 'c', long = "config", value_name = "FILE", env = "LONGSHORE_CONFIG")]
    pub(crate) file: PathBuf,
}

/// `longshore run`
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) config: ConfigFile,
    /// Create a new cluster, for the first start of the first control node. Does nothing once there is a cluster. It fails while
    /// an address in cluster.discovery does not answer, since a cluster may be there; `force` creates one all the same
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "safe")]
    pub(crate) bootstrap: Option<Bootstrap>,
    /// The part of this process in an upgrade. Programs start each other with it
    #[arg(long, hide = true, require_equals = true)]
    pub(crate) upgrade: Option<UpgradePart>,
    /// The shortest lease that the trial must not outlast, if it is not the default
    #[arg(long, hide = true, require_equals = true, value_parser = super::flow::lease)]
    pub(crate) upgrade_lease: Option<longshore_wire::lease::LeaseLength>,
}

/// The part of a process in an upgrade. Programs of all releases know these words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum UpgradePart {
    /// It starts the new program, and watches it.
    Try,
    /// The same, with a deadline that lets the old one renew the leases of exclusive tasks.
    TryBriefly,
    /// It is the new program, and proves that it works.
    Prove,
    /// It was chosen, and looks for no other program.
    Run,
}

/// When `--bootstrap` creates a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Bootstrap {
    /// Only if no other one can exist.
    #[value(hide = true)]
    Safe,
    /// Always on a node without data.
    Force,
}

/// `longshore config`
#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Check a configuration file
    Check(ConfigFile),
    /// Print the configuration with all defaults, without secrets
    Show(ConfigFile),
}

/// `longshore discover`
#[derive(Debug, Args)]
pub(crate) struct Discover {
    #[arg(help = "longshore://HOST[:PORT][;transport=tcp|tls|ws|wss|quic]")]
    pub(crate) uri: ClusterUri,
    /// Ask this DNS server instead of the system's
    #[arg(long, value_name = "IP:PORT", value_parser = nameserver)]
    pub(crate) dns: Option<SocketAddr>,
}

/// `longshore completions`
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// Your shell
    pub(crate) shell: clap_complete::Shell,
}

/// `longshore man`
#[derive(Debug, Args)]
pub(crate) struct Man {
    /// The directory to write to, for example /usr/local/share/man/man1; created if it does not exist
    pub(crate) dir: PathBuf,
}

/// An address of a DNS server; the port may be left out.
fn nameserver(text: &str) -> Result<SocketAddr, String> {
    const DNS: u16 = 53;
    let with_port = text.parse::<SocketAddr>();
    with_port.or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, DNS))).map_err(|_| "write IP or IP:PORT".to_owned())
}
