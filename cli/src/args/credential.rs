//! Arguments of `longshore credential`.

use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::credential::{DEFAULT_ITERATIONS, MAX_ITERATIONS, MIN_ITERATIONS};

/// The subcommands of `longshore credential`.
#[derive(Debug, Subcommand)]
pub enum Credential {
    /// Create a credential and print its secret once
    Create(Create),
    /// List all credentials
    List,
    /// Show a credential and which of its secrets each node uses
    Show(CredentialName),
    /// Issue new secrets to connected workers and print one for other nodes. Use --finish later to retire the old one
    Rotate(Rotate),
    /// Permanently revoke a credential and close its sessions immediately
    Revoke(CredentialName),
    /// Replace the key that encrypts worker tickets, for example after a snapshot or a control node's data has leaked
    Rekey,
}

/// The command-line arguments of `longshore credential create`.
#[derive(Debug, Args)]
pub struct Create {
    /// Role of the nodes that will use the credential
    pub role: RoleName,
    /// Restrict the credential to one node: the name or id of an existing node, or the name of a future one
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Name of the credential, for `auth.credential` in the configuration [default: from role and node]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// PBKDF2 iteration count for the secret
    #[arg(long, default_value_t = DEFAULT_ITERATIONS, hide = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(MIN_ITERATIONS)..=i64::from(MAX_ITERATIONS)))]
    pub iterations: u32,
}

/// The command-line arguments of `longshore credential rotate`.
#[derive(Debug, Args)]
pub struct Rotate {
    #[command(flatten)]
    pub credential: CredentialName,
    /// Retire the old secret, provided that no node still uses it
    #[arg(long)]
    pub finish: bool,
    /// Retire the old secret even if nodes still use it; they are locked out until they have the new one
    #[arg(long, requires = "finish")]
    pub force: bool,
}

/// The positional command-line argument that names a credential.
#[derive(Debug, Args)]
pub struct CredentialName {
    /// Name of the credential
    pub credential: String,
}

/// A role as a command-line value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// A control node
    Control,
    /// A worker
    Worker,
    /// A custom client that opens sessions
    Client,
}
