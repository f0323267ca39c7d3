//! Raises the open file limit, because every session needs a file descriptor.

use longshore_cli::descriptors::raise_soft_limit;
use rustix::process::{Resource, getrlimit};

/// Unauthenticated connections alone may use this many descriptors by default (`limits.pending`).
const MIN_RECOMMENDED_NOFILE: u64 = 16_384;

/// Raises the open file limit for a control node, and warns if it is still too low.
pub(super) fn raise_open_file_limit() {
    let previous = getrlimit(Resource::Nofile).current;
    let Some(limit) = raise_soft_limit() else {
        tracing::info!("the open file limit is unlimited");
        return;
    };
    match previous.filter(|previous| *previous != limit) {
        Some(previous) => {
            tracing::info!(previous, limit, "raised the open file limit; each session needs one file descriptor")
        }
        None => tracing::info!(limit, "open file limit unchanged; each session needs one file descriptor"),
    }
    if limit < MIN_RECOMMENDED_NOFILE {
        tracing::warn!(
            limit,
            recommended = MIN_RECOMMENDED_NOFILE,
            "the open file limit is low: workers will be rejected once it is reached; raise the hard limit (LimitNOFILE= in the systemd unit, or ulimit -Hn)"
        );
    }
}
