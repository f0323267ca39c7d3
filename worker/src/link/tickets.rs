//! The worker's tickets, one per secret. A cluster restored from a snapshot needs the ticket to recognize the secret.
//!
//! ```text
//! DATA_DIR/tickets     FINGERPRINT TICKET     one line per secret, newest first
//! ```
//!
//! Every session delivers a new ticket, so a corrupt line is simply skipped.

use crate::data_folder::replace;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_wire::Digest;
use longshore_wire::handshake::MAX_TICKET;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Enough for the configured secret and the generated ones.
const KEPT: usize = 4;

/// The tickets in a worker's data directory, keyed by secret fingerprint.
#[derive(Debug)]
pub struct Tickets {
    file: PathBuf,
    known: Mutex<Vec<(Digest, Vec<u8>)>>,
    /// Held while the file is written. It is a separate lock so that handshakes do not wait for the disk.
    writing: Mutex<()>,
}

impl Tickets {
    /// Loads the tickets. Blocking.
    pub fn open(data_dir: &Path) -> Self {
        let file = data_dir.join("tickets");
        let parse = |line: &str| {
            let (fingerprint, ticket) = line.trim().split_once(' ')?;
            Some((fingerprint.parse().ok()?, BASE64_STANDARD.decode(ticket).ok()?))
        };
        let known = String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).lines().filter_map(parse).collect();
        Self { file, known: Mutex::new(known), writing: Mutex::default() }
    }

    /// Returns the ticket for the secret with this fingerprint.
    pub fn get(&self, fingerprint: Digest) -> Option<Vec<u8>> {
        // An oversized ticket would push every hello message over its size limit.
        let fits = |(each, ticket): &&(Digest, Vec<u8>)| *each == fingerprint && ticket.len() <= MAX_TICKET;
        self.known().iter().find(fits).map(|(_, ticket)| ticket.clone())
    }

    /// Stores the ticket for the secret with this fingerprint. Blocking.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The ticket is retained in memory regardless.
    pub fn put(&self, fingerprint: Digest, ticket: &[u8]) -> io::Result<()> {
        let _write_guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let lines: Vec<String> = {
            let mut known = self.known();
            known.retain(|(each, _)| *each != fingerprint);
            known.insert(0, (fingerprint, ticket.to_vec()));
            known.truncate(KEPT);
            known.iter().map(|(each, ticket)| format!("{each} {}\n", BASE64_STANDARD.encode(ticket))).collect()
        };
        replace(&self.file, lines.concat().as_bytes())
    }

    fn known(&self) -> MutexGuard<'_, Vec<(Digest, Vec<u8>)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_tickets_survive_restart_and_a_corrupt_line() {
        let dir = tempfile::tempdir().unwrap();
        let tickets = Tickets::open(dir.path());
        for number in 0..5 {
            tickets.put(Digest([number; 32]), &[number]).unwrap();
        }
        let mut bytes = fs::read(&tickets.file).unwrap();
        bytes[0] = 0xff;
        fs::write(&tickets.file, bytes).unwrap();
        let tickets = Tickets::open(dir.path());
        assert_eq!((0..5).filter_map(|number| tickets.get(Digest([number; 32]))).collect::<Vec<_>>(), [[1], [2], [3]]);
    }
}
