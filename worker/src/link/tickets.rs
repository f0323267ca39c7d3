//! The tickets of this worker: for each of its secrets, what a restored cluster needs to recognize it.
//!
//! ```text
//! DATA_DIR/tickets     FINGERPRINT TICKET     a line for each secret, newest first
//! ```
//!
//! Every session brings a new ticket, so a damaged line is simply skipped.

use crate::data_folder::replace;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_wire::Digest;
use longshore_wire::handshake::MAX_TICKET;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Enough for the configured secret and those that the worker has made.
const KEPT: usize = 4;

/// The tickets in a worker's data directory, by the fingerprints of their secrets.
#[derive(Debug)]
pub struct Tickets {
    file: PathBuf,
    known: Mutex<Vec<(Digest, Vec<u8>)>>,
    /// Held while the file is written. Handshakes do not wait for it.
    writing: Mutex<()>,
}

impl Tickets {
    /// Reads the tickets. Blocks.
    pub fn open(data_dir: &Path) -> Self {
        let file = data_dir.join("tickets");
        let parse = |line: &str| {
            let (fingerprint, ticket) = line.trim().split_once(' ')?;
            Some((fingerprint.parse().ok()?, BASE64_STANDARD.decode(ticket).ok()?))
        };
        let known = String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).lines().filter_map(parse).collect();
        Self { file, known: Mutex::new(known), writing: Mutex::default() }
    }

    /// The ticket of a secret.
    pub fn get(&self, fingerprint: Digest) -> Option<Vec<u8>> {
        // A longer one would make every hello too long.
        let fits = |(each, ticket): &&(Digest, Vec<u8>)| *each == fingerprint && ticket.len() <= MAX_TICKET;
        self.known().iter().find(fits).map(|(_, ticket)| ticket.clone())
    }

    /// Stores the ticket of a secret. Blocks.
    ///
    /// # Errors
    /// When the file cannot be written. The ticket is still kept in memory.
    pub fn put(&self, fingerprint: Digest, ticket: &[u8]) -> io::Result<()> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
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
    fn the_newest_tickets_survive_a_restart_and_a_damaged_line() {
        let dir = tempfile::tempdir().unwrap();
        let tickets = Tickets::open(dir.path());
        (0..5).for_each(|number| tickets.put(Digest([number; 32]), &[number]).unwrap());
        let mut bytes = fs::read(&tickets.file).unwrap();
        bytes[0] = 0xff;
        fs::write(&tickets.file, bytes).unwrap();
        let tickets = Tickets::open(dir.path());
        assert_eq!((0..5).filter_map(|number| tickets.get(Digest([number; 32]))).collect::<Vec<_>>(), [[1], [2], [3]]);
    }
}
