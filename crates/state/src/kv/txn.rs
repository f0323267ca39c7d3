//! Transactions: comparisons that select one of two branches, which is then applied atomically.
//!
//! The branch runs on a clone of the store, which is cheap. If any operation is rejected, the clone is discarded.

use super::store::Store;
use longshore_wire::kv::{Condition, KvReply, MAX_TXN_BYTES, MAX_TXN_OPS, Txn, TxnOp, TxnReply};
use longshore_wire::rights::KeyScope;
use longshore_wire::topic::MAX_BATCH_RECORDS;
use longshore_wire::{Code, Failure};

impl Store {
    /// Applies a transaction that has passed [`check_txn`]. `reply_budget` is how many bytes of keys and values its
    /// reply may hold. `topics` applies the operations on topics.
    pub(crate) fn txn(
        &mut self,
        txn: &Txn,
        scope: KeyScope,
        reply_budget: usize,
        mut topics: impl FnMut(&TxnOp) -> Result<KvReply, Failure>,
    ) -> Result<TxnReply, Failure> {
        let unmet = txn.compare.iter().find_map(|compare| self.unmet_condition(&compare.key, &compare.condition));
        let branch = if unmet.is_none() { &txn.then } else { &txn.otherwise };
        let mut staged = self.clone();
        let mut results = Vec::with_capacity(branch.len());
        let mut bytes = 0;
        for op in branch {
            let result = match op {
                TxnOp::Put { key, value, lease } => staged.put(key, value, *lease, scope)?,
                TxnOp::Delete { key } => staged.delete(key)?,
                TxnOp::Get { key } => KvReply::Entry(staged.get(key)),
                TxnOp::Append(_) | TxnOp::Commit(_) => topics(op)?,
            };
            if let KvReply::Entry(Some(entry)) = &result {
                bytes += entry.key.len() + entry.value.len();
                check_reply_size(bytes, reply_budget)?;
            }
            results.push(result);
        }
        *self = staged;
        Ok(TxnReply { revision: self.revision(), unmet, results })
    }

    /// Describes why a condition does not hold for a key; `None` if it holds.
    pub(super) fn unmet_condition(&self, key: &str, condition: &Condition) -> Option<String> {
        let found = self.record(key).map(|record| (record.revision(), record.value_bytes()));
        match (condition, found) {
            (Condition::Absent, None) | (Condition::Exists, Some(_)) => None,
            (Condition::Absent, Some((revision, _))) => {
                Some(format!("the key '{key}' exists (revision {revision}); it must not exist"))
            }
            (Condition::Exists, None) => Some(format!("there is no key '{key}'; it must exist")),
            (Condition::Revision(expected), None) => {
                Some(format!("there is no key '{key}'; it must have revision {expected}"))
            }
            (Condition::Revision(expected), Some((revision, _))) => {
                (*expected != revision).then(|| format!("the key '{key}' has revision {revision}, not {expected}"))
            }
            (Condition::Value(_), None) => Some(format!("there is no key '{key}'; it must have the expected value")),
            (Condition::Value(expected), Some((revision, value))) => {
                let mismatch = || format!("the key '{key}' does not have the expected value (revision {revision})");
                (expected != value).then(mismatch)
            }
        }
    }
}

/// Checks the limits of a transaction that do not depend on the store's contents.
///
/// # Errors
/// [`Code::TooLarge`] or [`Code::Invalid`], with the limit that was violated.
pub fn check_txn(txn: &Txn) -> Result<(), Failure> {
    let longest = txn.longest_list();
    if longest > MAX_TXN_OPS {
        let message =
            format!("the transaction has {longest} comparisons or operations in one list; the limit is {MAX_TXN_OPS}");
        return Err(Failure::new(Code::TooLarge, message));
    }
    let compared = txn.compare.iter().map(|compare| match &compare.condition {
        Condition::Value(value) => compare.key.len() + value.len(),
        _ => compare.key.len(),
    });
    let written = txn.then.iter().chain(&txn.otherwise).map(|op| match op {
        TxnOp::Put { key, value, .. } => key.len() + value.len(),
        TxnOp::Delete { key } | TxnOp::Get { key } => key.len(),
        TxnOp::Append(append) => {
            append.records.iter().map(|record| record.key.as_ref().map_or(0, String::len) + record.value.len()).sum()
        }
        TxnOp::Commit(_) => 0,
    });
    let bytes: usize = compared.chain(written).sum();
    if bytes > MAX_TXN_BYTES {
        let message = format!("the transaction has {bytes} bytes of keys and values; the limit is {MAX_TXN_BYTES}");
        return Err(Failure::new(Code::TooLarge, message));
    }
    let records: usize =
        txn.operations().map(|op| if let TxnOp::Append(append) = op { append.records.len() } else { 0 }).sum();
    if records > MAX_BATCH_RECORDS {
        return Err(Failure::new(
            Code::TooLarge,
            format!("the transaction has {records} records; the limit is {MAX_BATCH_RECORDS}"),
        ));
    }
    let compared = txn.compare.iter().map(|compare| compare.key.as_str());
    compared.chain(txn.operations().filter_map(TxnOp::key)).try_for_each(super::store::check_key)
}

/// Checks that the bytes that a transaction has read fit both its own limit and the log entry's reply budget.
fn check_reply_size(bytes: usize, reply_budget: usize) -> Result<(), Failure> {
    if bytes > MAX_TXN_BYTES {
        let message = format!("the transaction would read more than {MAX_TXN_BYTES} bytes; split it");
        return Err(Failure::new(Code::TooLarge, message));
    }
    if bytes > reply_budget {
        // The outcome is unknown, because another copy of the same request may still be in flight.
        let message = "cannot run the transaction: concurrent ones are reading too much data; retry the same request";
        return Err(Failure::unknown(Code::Busy, message));
    }
    Ok(())
}
