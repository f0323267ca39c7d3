//! An exclusive lock on a file, which ends as soon as it is dropped.

use std::fs::{File, TryLockError};

/// A held lock.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks the file without waiting.
    ///
    /// # Errors
    /// `WouldBlock` when it is locked already.
    pub fn acquire(file: File) -> Result<Self, TryLockError> {
        file.try_lock().map(|()| Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread has forked shares the lock until it calls exec.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_descriptor_does_not_keep_the_lock() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let lock = FileLock::acquire(named.as_file().try_clone().unwrap()).unwrap();
        assert!(FileLock::acquire(named.reopen().unwrap()).is_err());
        drop(lock);
        assert!(FileLock::acquire(named.reopen().unwrap()).is_ok());
    }
}
