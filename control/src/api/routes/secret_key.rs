//! `POST /v1/secrets/key`: rotates the key that encrypts secrets and webhooks.

use crate::api::{Api, Routes};
use longshore_api::secrets::{self, RotateKeyQuery, SecretKeyRotated};
use longshore_http::{Input, Problem};
use longshore_state::SealedItem;
use longshore_wire::Failure;
use std::collections::BTreeSet;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(secrets::ROTATE_KEY, rotate)
}

/// Replaces the key that encrypts secrets and webhooks, and re-encrypts the stored values. With `resume`, only finishes
/// the re-encryption.
async fn rotate(api: Api, Input { query, .. }: Input<0, RotateKeyQuery>) -> Result<SecretKeyRotated, Problem> {
    let resealed = if query.resume {
        api.secret_keys.reseal().await?
    } else {
        api.secret_keys.rotate().await?;
        api.secret_keys.reseal().await.map_err(|failure| {
            let message = format!(
                "the new secret key is in use, but some values are still encrypted with the old one: {}; finish with \
                 `longshore secret key rotate --resume`",
                failure.message
            );
            Failure::unknown(failure.code, message)
        })?
    };
    let mut secrets = BTreeSet::new();
    let mut webhooks = BTreeSet::new();
    for item in resealed.unreadable {
        match item {
            SealedItem::Secret { secret, .. } => secrets.insert(secret.to_string()),
            SealedItem::Webhook { name, .. } => webhooks.insert(name),
            // The entry reports the missing key on each worker.
            SealedItem::Queued(_) | SealedItem::Setting { .. } => false,
        };
    }
    Ok(SecretKeyRotated {
        key_id: format!("{:016x}", resealed.key),
        reencrypted: resealed.done,
        remaining: resealed.remaining,
        unreadable_secrets: secrets.into_iter().collect(),
        unreadable_webhooks: webhooks.into_iter().collect(),
    })
}
