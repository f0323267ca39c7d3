//! The key-value store: keys with revisions, a history of changes, leases, transactions.
//!
//! ```text
//! record   the state of a key after one write
//! store    the keys in byte order, and the quota; every change goes through it
//! history  the newest changes, for watches; bounded, not in snapshots
//! lease    leases and their attached keys; the leader measures the time
//! txn      atomic transactions: comparisons, then operations
//! ```
//!
//! This is a single replica of the store. Callers are responsible for checking that it is up to date.

mod history;
mod lease;
mod record;
mod store;
mod txn;

pub use history::KvGap;
pub use lease::{Lease, MAX_TTL_MS, MIN_TTL_MS};
pub use record::KvRecord;
pub use store::DEFAULT_KV_QUOTA_BYTES;
pub(crate) use store::Store;
pub use txn::check_txn;
