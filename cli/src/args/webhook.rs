//! Arguments of `longshore webhook`.

use super::ReadOptions;
use clap::Subcommand;

/// The subcommands of `longshore webhook`.
#[derive(Debug, Subcommand)]
pub enum Webhook {
    /// Add a webhook that posts future events to a URL, and print its signing key once
    Add {
        /// Name of the webhook, shown in lists and logs
        name: String,
        /// An http:// or https:// URL, or - to read a sensitive URL from standard input
        url: String,
        /// Post only events of this kind, such as node.lost, or node for all node events; can be repeated. With heartbeat, post a sign of life at least once a minute instead [default:
        /// all]
        #[arg(long = "kind", value_name = "KIND", value_delimiter = ',')]
        kinds: Vec<String>,
    },
    /// List webhooks and their state
    List(ReadOptions),
    /// Send a test message to a webhook; if it is accepted, a stopped webhook resumes
    Test {
        /// Name of the webhook
        name: String,
    },
    /// Remove a webhook and discard its pending events
    Remove {
        /// Name of the webhook
        name: String,
    },
}
