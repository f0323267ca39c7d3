//! Encrypts the webhooks that were added below feature level 6, which stored them in plain text.

use crate::leader::LeaderContext;
use crate::secret_keys::SecretKeys;
use longshore_state::{Command, StoredTarget, WebhookCommand};
use longshore_wire::encode;
use std::time::Duration;
use tokio::time::sleep;

/// Delay after a failure, for example when too few control nodes can store the key.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs the leader loop that encrypts webhooks that are still stored in plain text.
pub(in crate::leader) async fn run(mut leader: LeaderContext, keys: SecretKeys) {
    loop {
        let tenure = leader.next_pass().await;
        let state = leader.group.state();
        for webhook in state.webhooks().iter() {
            let StoredTarget::Plain(target) = &webhook.target else { continue };
            let sealing = async {
                let command = WebhookCommand::Seal { id: webhook.id, target: keys.seal(&encode(target)).await? };
                tenure.propose_one(&leader.group, Command::Webhook(command)).await
            };
            if let Err(failure) = sealing.await {
                tracing::warn!(webhook = webhook.name, %failure, "failed to encrypt a webhook; retrying");
                sleep(RETRY_DELAY).await;
                break;
            }
        }
    }
}
