//! The state of a key after one write, in a single allocation that the store, the history and readers share.
//!
//! ```text
//! revision │ created │ lease │ length of the key │ key │ value     (numbers: 8, 8, 8 and 4 bytes, little-endian)
//! ```
//!
//! One allocation per key instead of three saves memory, and copying a node of the store's map updates only one
//! reference count per key. This layout never leaves the process.

use longshore_wire::kv::KvEntry;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;

/// The size of the fixed fields before the key.
const HEADER_BYTES: usize = 28;

/// The state of a key after one put or delete. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct KvRecord(Arc<[u8]>);

impl KvRecord {
    /// Creates the record of a put. `created` is the revision that created the key, and must not be 0.
    pub(super) fn written(revision: u64, created: u64, lease: Option<NonZeroU64>, key: &str, value: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + key.len() + value.len());
        for number in [revision, created, lease.map_or(0, NonZeroU64::get)] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&u32::try_from(key.len()).expect("the key length was validated").to_le_bytes());
        bytes.extend_from_slice(key.as_bytes());
        bytes.extend_from_slice(value);
        Self(bytes.into())
    }

    /// Creates the record of a deletion. `lease` is the lease that the key was attached to.
    pub(super) fn deleted(revision: u64, lease: Option<NonZeroU64>, key: &str) -> Self {
        Self::written(revision, 0, lease, key, &[])
    }

    /// The revision of the write.
    pub fn revision(&self) -> u64 {
        self.read_u64(0)
    }

    /// The revision of the write that created the key; 0 for a deletion.
    pub fn created_revision(&self) -> u64 {
        self.read_u64(8)
    }

    /// The lease that the key is attached to, or was until its deletion.
    pub fn lease(&self) -> Option<u64> {
        Some(self.read_u64(16)).filter(|lease| *lease != 0)
    }

    pub fn key(&self) -> &str {
        std::str::from_utf8(self.key_bytes()).unwrap_or_default()
    }

    /// The value; `None` for a deletion.
    pub fn value(&self) -> Option<&[u8]> {
        (self.created_revision() != 0).then(|| self.value_bytes())
    }

    /// The entry that a read at this revision would have returned; `None` for a deletion.
    pub fn entry(&self) -> Option<KvEntry> {
        Some(KvEntry {
            key: self.key().to_owned(),
            value: self.value()?.to_vec(),
            revision: self.revision(),
            created_revision: self.created_revision(),
            lease: self.lease(),
        })
    }

    /// The size of the key and value in bytes.
    pub(super) fn size(&self) -> usize {
        self.0.len() - HEADER_BYTES
    }

    pub(super) fn key_bytes(&self) -> &[u8] {
        self.0.get(HEADER_BYTES..self.value_offset()).unwrap_or_default()
    }

    pub(super) fn value_bytes(&self) -> &[u8] {
        self.0.get(self.value_offset()..).unwrap_or_default()
    }

    /// The byte offset at which the value starts in the encoded record.
    fn value_offset(&self) -> usize {
        let length = self.0.get(24..).and_then(|rest| rest.first_chunk()).copied().map_or(0, u32::from_le_bytes);
        HEADER_BYTES + length as usize
    }

    /// Reads the little-endian `u64` at this byte offset of the encoded record; 0 if it is out of range.
    fn read_u64(&self, offset: usize) -> u64 {
        self.0.get(offset..).and_then(|rest| rest.first_chunk()).copied().map_or(0, u64::from_le_bytes)
    }
}

impl fmt::Debug for KvRecord {
    /// Omits the value, which may be a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.value().map(<[u8]>::len);
        f.debug_struct("KvRecord")
            .field("revision", &self.revision())
            .field("key", &self.key())
            .field("bytes", &bytes)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_all_fields() {
        let lease = NonZeroU64::new(u64::MAX);
        for (key, value) in [("k", &b"v"[..]), ("schlüssel", &[]), ("", b"x"), (&"k".repeat(1024), &[7; 100_000])] {
            let record = KvRecord::written(u64::MAX - 1, 3, lease, key, value);
            let entry = record.entry().unwrap();
            assert_eq!((entry.key.as_str(), entry.value.as_slice()), (key, value));
            assert_eq!((entry.revision, entry.created_revision, entry.lease), (u64::MAX - 1, 3, Some(u64::MAX)));
            assert_eq!((record.key(), record.size()), (key, key.len() + value.len()));
        }
        let deleted = KvRecord::deleted(9, None, "k");
        assert_eq!(
            (deleted.revision(), deleted.key(), deleted.value(), deleted.entry(), deleted.lease()),
            (9, "k", None, None, None)
        );
        assert_eq!(deleted.created_revision(), 0);
    }
}
