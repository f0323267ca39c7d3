//! Arguments of the commands that do not need a running cluster.

use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::ClusterUri;
use longshore_wire::Transport;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The command-line arguments of `longshore dev`.
#[derive(Debug, Args)]
pub struct Dev {
    /// App directory to run on all workers, or an `apply` file or its directory. Task output is printed
    pub app_dir: Option<PathBuf>,
    /// Number of control nodes
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub control: u8,
    /// Number of workers
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=99))]
    pub workers: u8,
    /// Transport between nodes: tcp, tls, ws, wss or quic
    #[arg(long, default_value = "wss")]
    pub transport: Transport,
    /// Persist data in this directory across restarts [default: deleted on exit]
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Store data in memory (/dev/shm) instead of on disk
    #[arg(long, conflicts_with = "data")]
    pub memory: bool,
    /// Set an argument of the app; can be repeated
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = super::parse_key_value)]
    pub args: Vec<(String, String)>,
    /// Set a label on all workers; an n in curly braces is replaced by the worker's number; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = super::parse_key_value)]
    pub labels: Vec<(String, String)>,
    /// Read the value of a declared secret from a file; can be repeated [default: a random value]
    #[arg(long = "secret", value_name = "[APP/]NAME=FILE", value_parser = super::parse_key_value, requires = "app_dir")]
    pub secrets: Vec<(String, String)>,
    /// Exit when all tasks have finished, with their exit code. A task that fails is restarted instead, unless its flow
    /// has `restart.policy = "never"`
    #[arg(long, requires = "app_dir")]
    pub once: bool,
}

/// The command-line arguments of `longshore init`.
#[derive(Debug, Args)]
pub struct Init {
    /// Output directory; created if it does not exist
    pub dir: PathBuf,
    /// Name of the cluster
    #[arg(long, default_value = "longshore")]
    pub cluster: String,
    /// DNS name or IP address of a control node, and its port for workers if that is not 443; can be repeated or
    /// comma-separated. Writes a directory with a certificate for each node [default: a cluster on this machine]
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = parse_host_and_port)]
    pub control: Vec<ClusterUri>,
    /// URI by which nodes find the control nodes in DNS, so that you can replace them later [default: the addresses of
    /// --control]
    #[arg(long, value_name = "URI", requires = "control")]
    pub discovery: Option<ClusterUri>,
    /// PBKDF2 iteration count for the secrets
    #[arg(long, default_value_t = longshore_wire::credential::DEFAULT_ITERATIONS, hide = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(ITERATIONS_RANGE))]
    pub iterations: u32,
}

/// Parses a host with an optional port into a URI without options.
fn parse_host_and_port(text: &str) -> Result<ClusterUri, String> {
    if text.contains(['/', ';']) {
        return Err("expected HOST or HOST:PORT".to_owned());
    }
    format!("longshore://{text}").parse::<ClusterUri>().map_err(|error| error.to_string())
}

/// The PBKDF2 iteration counts that both sides of an authentication handshake accept.
const ITERATIONS_RANGE: std::ops::RangeInclusive<i64> =
    longshore_wire::credential::MIN_ITERATIONS as i64..=longshore_wire::credential::MAX_ITERATIONS as i64;

/// The `--config` option.
#[derive(Debug, Args)]
pub struct ConfigFile {
    /// Path of the configuration file
    #[arg(short = 'c', long = "config", value_name = "FILE", env = "LONGSHORE_CONFIG")]
    pub file: PathBuf,
}

/// The command-line arguments of `longshore run`.
#[derive(Debug, Args)]
pub struct Run {
    #[command(flatten)]
    pub config: ConfigFile,
    /// Create a new cluster on the first start of the first control node; ignored if a cluster already exists. Fails
    /// if an address in cluster.discovery does not respond, because it may belong to a cluster; `force` skips this
    /// check
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "safe")]
    pub bootstrap: Option<BootstrapMode>,
    /// The upgrade phase of this process. Binaries pass it to each other during an upgrade
    #[arg(long, hide = true, require_equals = true)]
    pub upgrade: Option<UpgradePhase>,
    /// The shortest lease that the trial must not outlast, if it differs from the default
    #[arg(long, hide = true, require_equals = true, value_parser = super::flow::parse_lease)]
    pub upgrade_lease: Option<longshore_wire::lease::LeaseLength>,
}

/// The phase of a process in a binary upgrade or a change of settings. Binaries of all releases exchange these values, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum UpgradePhase {
    /// Start the new binary as a child process and supervise its trial.
    Try,
    /// Like `Try`, but with a trial short enough for the old binary to renew the leases of exclusive tasks after a
    /// failure.
    TryBriefly,
    /// Run as the new binary on trial, and report once connected.
    Prove,
    /// Run as the selected binary, without checking for a newer one.
    Run,
    /// Like `Run`, but with new settings on trial. A binary passes this only to itself.
    Configure,
    /// Like `Run`, but with the files from before a failed trial of settings. A binary passes this only to itself.
    Revert,
}

/// The conditions under which `--bootstrap` creates a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BootstrapMode {
    /// Create a cluster only if no other cluster can exist.
    #[value(hide = true)]
    Safe,
    /// Always create a cluster if this node has no data.
    Force,
}

/// The subcommands of `longshore config`.
#[derive(Debug, Subcommand)]
pub enum Config {
    /// Validate a configuration file
    Check(ConfigFile),
    /// Print the effective configuration, including defaults and excluding secrets
    Show(ConfigFile),
}

/// The command-line arguments of `longshore discover`.
#[derive(Debug, Args)]
pub struct Discover {
    #[arg(help = "longshore://HOST[:PORT][;transport=tcp|tls|ws|wss|quic]")]
    pub uri: ClusterUri,
    /// Query this DNS server instead of the system resolver
    #[arg(long, value_name = "IP:PORT", value_parser = parse_nameserver)]
    pub dns: Option<SocketAddr>,
}

/// The command-line arguments of `longshore completions`.
#[derive(Debug, Args)]
pub struct Completions {
    /// Shell to generate the script for
    pub shell: clap_complete::Shell,
}

/// The command-line arguments of `longshore man`.
#[derive(Debug, Args)]
pub struct Man {
    /// Output directory, for example /usr/local/share/man/man1; created if it does not exist
    pub dir: PathBuf,
}

/// Parses the address of a DNS server. The port is optional.
fn parse_nameserver(text: &str) -> Result<SocketAddr, String> {
    /// The default port of a DNS server.
    const DNS_PORT: u16 = 53;
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT)).map_err(|_| "expected IP or IP:PORT".to_owned())
}
