//! The open file limit of a process that holds many connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS has no hard limit by default, but may refuse a higher soft limit than this.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit, which is safe in a process that does not use `select(2)`. Returns the new
/// limit, or `None` if it is unlimited.
pub fn raise_soft_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return current;
    }
    let raised = maximum.or(current.max(Some(MACOS_OPEN_MAX)));
    match setrlimit(Resource::Nofile, Rlimit { current: raised, maximum }) {
        Ok(()) => raised,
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
