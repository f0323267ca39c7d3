//! Arguments of `longshore token` and `longshore join`.

use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::{ClusterUri, Labels};
use std::path::PathBuf;
use std::time::Duration;

/// The subcommands of `longshore token`.
#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create a token and print it once
    Create(Create),
    /// List all tokens
    List,
    /// Revoke a token with immediate effect
    Revoke {
        /// Name of the token
        name: String,
        /// Also revoke the tokens that it has created, directly or through others
        #[arg(long)]
        cascade: bool,
        /// Revoke it although the tokens that it has created stay valid
        #[arg(long, conflicts_with = "cascade")]
        force: bool,
    },
}

/// The command-line arguments of `longshore token create`.
#[derive(Debug, Args)]
pub struct Create {
    /// Name of the token, shown in lists and logs
    pub name: String,
    /// Permissions of the token
    #[arg(long)]
    pub scope: Scope,
    /// Restrict the token to matching nodes and their tasks, logs and events. Only labels set by `node label` or a join
    /// token are matched
    #[arg(long = "where", value_name = "SELECTOR", value_parser = super::parse_selector)]
    pub selector: Option<String>,
    /// Lifetime of the token, for example 30d [default: until it is revoked; 1d for a join token]
    #[arg(long, value_parser = super::parse_duration, value_name = "DURATION")]
    pub expires: Option<Duration>,
    /// Number of machines that may join with a join token [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: Option<u32>,
    /// Label to set on each worker that joins with a join token, for example site=a; can be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub labels: Vec<String>,
    /// Disconnected worker that the joining machine replaces: it gets the name, cluster labels and pins, and starts on
    /// standby. You assert that the old machine is off
    #[arg(long, value_name = "NODE")]
    pub replaces: Option<String>,
    /// Make the machines that join wait for `node admit`, without apps and secrets. Use it for a token in an image
    #[arg(long, conflicts_with = "replaces")]
    pub hold: bool,
}

/// The permissions of a token. From `Metrics` to `Admin`, each scope includes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scope {
    /// Read /metrics only
    Metrics,
    /// Read-only access
    Read,
    /// Read access, plus changing keys, apps and flows and sending requests to workers
    Operate,
    /// Full access
    Admin,
    /// Only `longshore forward`: connections to services, and to the ports that workers allow
    Forward,
    /// Only join new machines as workers; prints the command to run on them
    Join,
}

/// The command-line arguments of `longshore join`.
#[derive(Debug, Default, Args)]
pub struct Join {
    #[arg(required = true, value_name = "URI")]
    #[arg(help = "Address of the cluster: longshore://HOST[:PORT][;transport=tcp|tls|ws|wss|quic]; can be repeated")]
    pub uris: Vec<ClusterUri>,
    /// Join token; `-` reads it from standard input, which hides it from other users of this machine
    #[arg(long)]
    pub token: String,
    /// Name of this machine in the cluster, or a template of mac, serial and hostname, such as 'shop-{{ mac }}'
    /// [default: its host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Prepare an image: contact nobody now, and let each copy join when its worker first starts. Requires a verified
    /// certificate
    #[arg(long)]
    pub at_boot: bool,
    /// With --at-boot: accept a token without --hold, with which anyone who has the image gets apps and secrets
    #[arg(long, requires = "at_boot")]
    pub force: bool,
    /// Labels of this machine, for example "dc=eu, gpu". Afterwards only `node label` changes them
    #[arg(long, default_value = "")]
    pub labels: Labels,
    /// Executable that `longshore exec` may run on this machine, or `any`; can be repeated
    #[arg(long, value_name = "PROGRAM")]
    pub exec: Vec<String>,
    /// Port that `longshore forward` may connect to, for example 22 for ssh; can be repeated
    #[arg(long, value_name = "PORT")]
    pub forward: Vec<u16>,
    /// Directory in which `longshore file` may read and write; can be repeated
    #[arg(long, value_name = "DIR")]
    pub files: Vec<PathBuf>,
    /// HTTP or SOCKS5 proxy, saved in the configuration. For a proxy with a password, use the environment variable
    /// instead [default: HTTPS_PROXY]
    #[arg(long, value_name = "URL")]
    pub proxy: Option<String>,
    /// Certificates (PEM) of the private CA that the cluster's certificate must come from. They are copied to --dir
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Save any key of the worker's configuration, for example worker.users=postgres; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = super::parse_key_value)]
    pub settings: Vec<(String, String)>,
    /// Directory to write the configuration and the secret to
    #[arg(long, value_name = "DIR", default_value = crate::args::token::SYSTEM_CONFIG_DIR)]
    pub dir: PathBuf,
}

/// The directory from which the systemd services read their configuration.
pub const SYSTEM_CONFIG_DIR: &str = "/etc/longshore";
