//! Replaces the secret key, and encrypts the stored values again.
//!
//! A rotation records no progress of its own. Each value names its key, so any node can resume it.

use super::SecretKeys;
use longshore_state::{Command, KeyRotationCommand, Sealed, SealedItem};
use longshore_storage::SecretKey;
use longshore_transport::SessionKey;
use longshore_wire::{Code, Failure, encode};
use std::time::Duration;
use tokio::time::Instant;

/// A batch is proposed once it has this size. With one more value, it still fits easily into a log entry.
const BATCH_BYTES: usize = 256 * 1024;
/// One call of [`SecretKeys::reseal`] starts no batch after this time, so that it ends within a client's timeout.
const RESEAL_TIME_LIMIT: Duration = Duration::from_secs(2);

/// The progress of one `SecretKeys::reseal` call, which re-encrypts stored values after a key rotation.
#[derive(Debug, Default)]
pub(crate) struct Resealed {
    /// The id of the current key.
    pub(crate) key: u64,
    /// The number of values that this call has encrypted with it.
    pub(crate) done: usize,
    /// The number of values that are left for another call.
    pub(crate) remaining: usize,
    /// The values that cannot be decrypted, and therefore stay under their old key.
    pub(crate) unreadable: Vec<SealedItem>,
}

impl SecretKeys {
    /// Generates a key, and makes it the current one once a majority of the voters has synced it.
    ///
    /// # Errors
    /// [`Code::NoQuorum`], [`Code::Unsupported`] if the feature level is too low, or [`Code::Conflict`] if the key
    /// changes concurrently.
    pub(crate) async fn rotate(&self) -> Result<(), Failure> {
        let group = &self.0.group;
        group.read_index().await?;
        let state = group.state();
        // Never reuse the key of a failed attempt: it is in the key file, which may be what has leaked.
        let key = SecretKey(rand::random());
        let start =
            Command::KeyRotation(KeyRotationCommand::Start { key: key.id(), replaces: state.flows().secrets().key() });
        state.check_command(&start)?;
        self.replicate(&key).await?;
        group.propose_one(start).await.map(drop)
    }

    /// Encrypts the values that are under earlier keys with the current key, for up to [`RESEAL_TIME_LIMIT`].
    ///
    /// The state accepts no new value under an earlier key, so the values that this call reads are all that are left.
    ///
    /// # Errors
    /// As [`Self::rotate`], or [`Code::NotFound`] if no reachable node has the current key.
    pub(crate) async fn reseal(&self) -> Result<Resealed, Failure> {
        let group = &self.0.group;
        group.read_index().await?;
        let state = group.state();
        state.check_command(&Command::KeyRotation(KeyRotationCommand::Reseal(Vec::new())))?;
        self.fetch_missing().await;
        let Some(key) = state.flows().secrets().key().and_then(|id| self.get(id)) else {
            let reason = "no reachable control node has a current secret key; load it with `longshore secret key load \
                          FILE`, or generate one with `longshore secret key rotate`";
            return Err(Failure::new(Code::NotFound, reason));
        };
        // The voters may have changed since the rotation started.
        self.replicate(&key).await?;

        let deadline = Instant::now() + RESEAL_TIME_LIMIT;
        let cipher = SessionKey::new(key.0);
        let mut result = Resealed { key: key.id(), ..Resealed::default() };
        let mut values: Vec<_> = state.sealed_with_old_keys().collect();
        while !values.is_empty() {
            let mut batch = Vec::new();
            let mut batch_bytes = 0;
            while batch_bytes < BATCH_BYTES
                && let Some((item, old)) = values.pop()
            {
                let Some(plain) = self.unseal(old) else {
                    result.unreadable.push(item);
                    continue;
                };
                let value = (item, Sealed { key: result.key, bytes: cipher.seal(&plain) });
                batch_bytes += encode(&value).len();
                batch.push(value);
            }
            result.done += batch.len();
            if !batch.is_empty() {
                group.propose_one(Command::KeyRotation(KeyRotationCommand::Reseal(batch))).await?;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        result.remaining = values.len();
        Ok(result)
    }
}
