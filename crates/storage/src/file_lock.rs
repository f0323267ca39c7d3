//! An exclusive file lock that is released on drop.

use std::fs::{File, TryLockError};

/// Holds an exclusive lock on a file until dropped.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks the file without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the file is already locked.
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
    fn duplicated_descriptor_does_not_retain_the_lock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lock = FileLock::acquire(file.as_file().try_clone().unwrap()).unwrap();
        assert!(FileLock::acquire(file.reopen().unwrap()).is_err());
        drop(lock);
        assert!(FileLock::acquire(file.reopen().unwrap()).is_ok());
    }
}
