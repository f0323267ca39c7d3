//! Makes jemalloc return a node's freed memory to the kernel.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use tikv_jemalloc_ctl::{Access as _, AsName as _, Result, arenas, background_thread, max_background_threads};

/// How long a worker keeps freed pages. Its machine may be small, so the default of 10 s is too long. With a shorter
/// delay, services lose throughput to page faults.
const WORKER_DECAY_MS: isize = 1000;
/// The largest allocation that a worker's threads cache. An idle thread never empties its cache, so with the default of
/// 32 KiB it would keep the buffers of its last transfer.
const WORKER_CACHED_BYTES: usize = 4096;

static IS_WORKER: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IS_PREPARED: Cell<bool> = const { Cell::new(false) };
}

/// By itself jemalloc returns freed pages to the kernel only while it allocates, so an idle node would stay at its peak.
/// Only nodes get this thread: a task's launcher must be single-threaded.
pub(super) fn return_freed_memory(is_control_node: bool) {
    IS_WORKER.store(!is_control_node, Ordering::Relaxed);
    prepare_thread();
    let started = max_background_threads::write(1).and_then(|()| background_thread::write(true));
    if let Err(error) = started.and_then(|()| if is_control_node { Ok(()) } else { set_decay(WORKER_DECAY_MS) }) {
        tracing::debug!(%error, "cannot configure the allocator");
    }
}

/// Makes a worker's thread share its freed memory with the other threads, which would otherwise take new pages. This
/// must be called repeatedly, because the runtime's threads start before the node's roles are known.
pub(crate) fn prepare_thread() {
    if !IS_WORKER.load(Ordering::Relaxed) || IS_PREPARED.replace(true) {
        return;
    }
    let shared = b"thread.arena\0".name().write(0_u32);
    if let Err(error) = shared.and_then(|()| b"thread.tcache.max\0".name().write(WORKER_CACHED_BYTES)) {
        tracing::debug!(%error, "cannot configure the allocator for this thread");
    }
}

fn set_decay(milliseconds: isize) -> Result<()> {
    b"arenas.dirty_decay_ms\0".name().write(milliseconds)?;
    let mut key = b"arena.0.dirty_decay_ms\0".name().mib::<[usize; 3]>()?;
    for arena in 0..arenas::narenas::read()? {
        key[1] = arena as usize;
        // This fails for an arena that is not in use yet, which will get the default above.
        let _ = key.write(milliseconds);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_shares_its_memory_once_the_node_is_known_to_be_a_worker() {
        let cached_bytes = || -> usize { b"thread.tcache.max\0".name().read().unwrap() };
        prepare_thread();
        assert!(cached_bytes() > WORKER_CACHED_BYTES);

        IS_WORKER.store(true, Ordering::Relaxed);
        prepare_thread();
        assert_eq!(cached_bytes(), WORKER_CACHED_BYTES);
        assert_eq!(b"thread.arena\0".name().read(), Ok(0_u32));
    }

    #[test]
    fn decay_applies_to_existing_and_new_arenas() {
        set_decay(123).unwrap();
        for key in ["arenas.dirty_decay_ms\0", "arena.0.dirty_decay_ms\0"] {
            assert_eq!(key.name().read(), Ok(123_isize), "{key}");
        }
    }
}
