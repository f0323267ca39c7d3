//! Arguments of `longshore credential`.

use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::credential::{DEFAULT_ITERATIONS, MAX_ITERATIONS, MIN_ITERATIONS};

/// `longshore credential`
#[derive(Debug, Subcommand)]
pub(crate) enum Credential {
    /// Create a credential and print its secret once
    Create(Create),
    /// List all credentials
    List,
    /// Show a credential, and which nodes use which of its secrets
    Show(CredentialName),
    /// Give connected workers new secrets, and print one for other nodes; later, --finish ends the old one
    Rotate(Rotate),
    /// Revoke a credential forever; its sessions are closed at once
    Revoke(CredentialName),
    /// Replace the key that seals the workers' tickets, after a snapshot or a control node's data has leaked
    Rekey,
}

/// `longshore credential create`
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The role of the nodes that use it
    pub(crate) role: RoleName,
    /// Only this node may use it: the name or id of a node, or the name of one that does not exist yet
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// Name of the credential, for `auth.credential` in the configuration [default: from role and node]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// PBKDF2 iterations of its secret
    #[arg(long, default_value_t = DEFAULT_ITERATIONS, hide = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(MIN_ITERATIONS)..=i64::from(MAX_ITERATIONS)))]
    pub(crate) iterations: u32,
}

/// `longshore credential rotate`
#[derive(Debug, Args)]
pub(crate) struct Rotate {
    #[command(flatten)]
    pub(crate) credential: CredentialName,
    /// End the old secret, if no node uses it any more
    #[arg(long)]
    pub(crate) finish: bool,
    /// End it even if nodes still use it; they are locked out until they have the new one
    #[arg(long, requires = "finish")]
    pub(crate) force: bool,
}

/// Which credential.
#[derive(Debug, Args)]
pub(crate) struct CredentialName {
    /// Name of the credential
    pub(crate) credential: String,
}

/// A role, as an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleName {
    /// A control node
    Control,
    /// A worker
    Worker,
    /// A program of yours that opens sessions
    Client,
}
