//! Arguments of `longshore webhook`.

use super::Reading;
use clap::Subcommand;

/// `longshore webhook`
#[derive(Debug, Subcommand)]
pub(crate) enum Webhook {
    /// Post future events to a URL, and print the signing key once
    Add {
        /// Name of the webhook, shown in lists and logs
        name: String,
        /// An http:// or https:// URL, or - to read a secret one from standard input
        url: String,
        /// Only events of this kind, such as node.lost, or node for all node events; repeatable [default: all]
        #[arg(long = "kind", value_name = "KIND", value_delimiter = ',')]
        kinds: Vec<String>,
    },
    /// List the webhooks and whether their deliveries succeed
    List(Reading),
    /// Send a test message now
    Test {
        /// Name of the webhook
        name: String,
    },
    /// Remove a webhook; its pending events are not sent
    Remove {
        /// Name of the webhook
        name: String,
    },
}
