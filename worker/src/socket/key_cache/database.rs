//! The sled database of the key cache, with the fsyncs that sled omits. All functions are blocking.

use super::table::{CacheKey, Record};
use longshore_wire::{decode, encode};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Reads use the in-memory table, so sled's own page cache can be small.
const PAGE_CACHE_BYTES: u64 = 256 << 10;

/// The open sled database in which the key cache is persisted.
pub(super) struct Database {
    path: PathBuf,
    db: sled::Db,
    /// The number of the most recent blob that has been synced.
    synced_blob: Option<u64>,
}

impl Database {
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let db = sled::Config::new().path(&path).cache_capacity(PAGE_CACHE_BYTES).flush_every_ms(None).open()?;
        sync_path(&path.join("conf"))?;
        path.ancestors().take(2).try_for_each(sync_path)?;
        Ok(Self { path, db, synced_blob: None })
    }

    pub(super) fn read(&self) -> io::Result<Vec<(CacheKey, Record)>> {
        let mut records = Vec::new();
        for pair in self.db.iter() {
            let (key, value) = pair?;
            records.push((decode(&key).map_err(io::Error::other)?, decode(&value).map_err(io::Error::other)?));
        }
        Ok(records)
    }

    /// Writes records durably, and returns the size of the database files in bytes.
    pub(super) fn write(&mut self, records: &[(CacheKey, Option<Record>)]) -> io::Result<u64> {
        for (id, record) in records {
            match record {
                Some(record) => self.db.insert(encode(id), encode(record))?,
                None => self.db.remove(encode(id))?,
            };
        }
        self.db.flush()?;
        self.sync()
    }

    /// Syncs sled's log and the blob files that hold large pages, which its `flush` does not do. Returns their total
    /// size.
    fn sync(&mut self) -> io::Result<u64> {
        let blobs_dir = self.path.join("blobs");
        let log = File::open(self.path.join("db"))?;
        let previously_synced = self.synced_blob;
        let mut bytes = log.metadata()?.len();
        for blob in fs::read_dir(&blobs_dir)? {
            let blob = blob?;
            let number = blob.file_name().to_str().and_then(|name| name.parse::<u64>().ok());
            bytes += blob.metadata().map_or(0, |file| file.len());
            if number > previously_synced {
                sync_path(&blob.path())?;
                self.synced_blob = self.synced_blob.max(number);
            }
        }
        if self.synced_blob != previously_synced {
            sync_path(&blobs_dir)?;
        }
        log.sync_data()?;
        Ok(bytes)
    }
}

/// Syncs a file or directory. A file that sled has removed in the meantime is ignored.
pub(super) fn sync_path(path: &Path) -> io::Result<()> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        file => file?.sync_all(),
    }
}
