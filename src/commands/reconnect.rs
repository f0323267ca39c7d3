//! When a command that follows a stream connects again.

use super::Remote;
use crate::error::Failed;
use std::time::{Duration, Instant};

/// The API sends a keep-alive every 10 s, so a connection that is silent for this long is dead.
pub(super) const SILENCE: Duration = Duration::from_secs(30);
/// Time between attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// Retries for `--timeout` after a stream has broken. The first connection is not retried.
#[derive(Default)]
pub(super) enum Reconnect {
    #[default]
    Never,
    Connected,
    LostAt(Instant),
}

impl Reconnect {
    /// Waits for the next attempt, or returns the error.
    pub(super) async fn after(&mut self, remote: &Remote, error: anyhow::Error) -> anyhow::Result<()> {
        if matches!(self, Self::Connected) {
            *self = Self::LostAt(Instant::now());
        }
        let in_time = matches!(self, Self::LostAt(lost) if lost.elapsed() <= remote.api.timeout());
        if !in_time || !Failed::of(&error).is_some_and(|failed| failed.is_temporary()) {
            return Err(error);
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}
