//! Arguments of `longshore token`, and of `longshore join`, which uses one.

use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::{ClusterUri, Labels};
use std::path::PathBuf;
use std::time::Duration;

/// `longshore token`
#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Create a token and print it once
    Create(Create),
    /// List all tokens
    List,
    /// Revoke a token; it stops working at once
    Revoke {
        /// Name of the token
        name: String,
    },
}

/// `longshore token create`
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the token, shown in lists and logs
    pub(crate) name: String,
    /// What the token allows
    #[arg(long)]
    pub(crate) scope: Scope,
    /// Limit the token to matching nodes, with their tasks, logs and events. Only labels from `node label` or a join token count
    #[arg(long = "where", value_name = "SELECTOR", value_parser = super::selector)]
    pub(crate) selector: Option<String>,
    /// How long it is valid, for example 30d [default: until it is revoked; 1d for a join token]
    #[arg(long, value_parser = super::duration, value_name = "DURATION")]
    pub(crate) expires: Option<Duration>,
    /// How many machines may join with a join token [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) uses: Option<u32>,
    /// Label that the cluster sets on each worker that joins with a join token, for example site=a; can be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) labels: Vec<String>,
}

/// What a token allows; each scope includes the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scope {
    /// Only read /metrics
    Metrics,
    /// Read only
    Read,
    /// Also change keys, apps and flows, and send requests to workers
    Operate,
    /// Everything
    Admin,
    /// Only to make new machines workers; prints the command for them
    Join,
}

/// `longshore join`
#[derive(Debug, Args)]
pub(crate) struct Join {
    #[arg(required = true, value_name = "URI")]
    #[arg(help = "Where the cluster is: longshore://HOST[:PORT][;transport=tcp|tls|ws|wss|quic]; can be repeated")]
    pub(crate) uris: Vec<ClusterUri>,
    /// The join token; `-` reads it from standard input, so that other users of this machine cannot see it
    #[arg(long)]
    pub(crate) token: String,
    /// Name of this machine in the cluster [default: its host name]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Labels of this machine, for example "dc=eu, gpu"
    #[arg(long, default_value = "")]
    pub(crate) labels: Labels,
    /// Program that `longshore exec` may run here; `any` for all; can be repeated
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) exec: Vec<String>,
    /// Port to which `longshore forward` may connect, for example 22 for ssh; can be repeated
    #[arg(long, value_name = "PORT")]
    pub(crate) forward: Vec<u16>,
    /// Directory in which `longshore file` may read and write; can be repeated
    #[arg(long, value_name = "DIR")]
    pub(crate) files: Vec<PathBuf>,
    /// HTTP or SOCKS5 proxy; it is saved in the configuration [default: HTTPS_PROXY, which is the place for one with a password]
    #[arg(long, value_name = "URL")]
    pub(crate) proxy: Option<String>,
    /// Directory for the configuration and the secret
    #[arg(long, value_name = "DIR", default_value = crate::args::token::FOLDER)]
    pub(crate) dir: PathBuf,
}

/// Where services look for their configuration.
pub(crate) const FOLDER: &str = "/etc/longshore";
