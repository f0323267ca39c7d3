//! Raises the open file limit, because every session needs a file descriptor.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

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

/// Raises the soft limit to the hard limit, which is safe in a process that does not use `select(2)`. Returns the new
/// limit, or `None` if it is unlimited.
pub(crate) fn raise_soft_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return current;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::warn!(%error, "cannot raise the open file limit");
            current
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_limit_is_raised_to_the_hard_limit() {
        let before = getrlimit(Resource::Nofile);
        let lower = before.current.map_or(1024, |current| current / 2);
        setrlimit(Resource::Nofile, Rlimit { current: Some(lower), ..before }).unwrap();
        assert_eq!(raise_soft_limit(), before.maximum);
        assert_eq!(getrlimit(Resource::Nofile).current, before.maximum);
    }
}
