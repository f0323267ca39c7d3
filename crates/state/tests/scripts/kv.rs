//! Script commands for the key-value store.
//!
//! A transaction is a list of words. The comparisons are `KEY?` (exists), `KEY?absent`, `KEY?REVISION` and
//! `KEY?=VALUE`. The operations are `KEY:=VALUE[@LEASE]` (put), `-KEY` (delete) and `KEY` (get). `else` starts the
//! other branch.

use super::{Line, Runner};
use longshore_wire::kv::{Compare, Condition, KvEntry, KvReply, Txn, TxnOp, TxnReply};

impl Runner {
    /// Prints a key's entry in the key-value store, or `absent`.
    pub(super) fn get(&mut self, key: &str) {
        let text = self.state.kv_get(key).as_ref().map_or_else(|| "absent".to_owned(), show_entry);
        self.print(&text);
    }

    /// `list PREFIX [after=KEY] [limit=N]`
    pub(super) fn list(&mut self, line: &Line) {
        let limit = u32::try_from(line.number("limit", 1000)).unwrap();
        let (entries, more) = self.state.kv_list(line.word(1), line.options.get("after").map(String::as_str), limit);
        for entry in &entries {
            self.print(&show_entry(entry));
        }
        self.print(if more { "more follow" } else { "end" });
    }

    /// `watch AFTER [prefix=P]`: prints the changes after a revision.
    pub(super) fn watch(&mut self, line: &Line) {
        let changes = self.state.kv_changes(line.word(1).parse().unwrap());
        let Ok(changes) = changes.map(|changes| changes.cloned().collect::<Vec<_>>()) else {
            let text = format!("gap: all up to {} is compacted", self.state.kv_compacted());
            return self.print(&text);
        };
        for change in changes.iter().filter(|change| change.key().starts_with(line.option("prefix"))) {
            let deleted = || format!("{} deleted, revision {}", change.key(), change.revision());
            self.print(&change.entry().as_ref().map_or_else(deleted, show_entry));
        }
        self.print("end");
    }

    pub(super) fn show_leases(&mut self) {
        let ids: Vec<u64> = self.state.leases().map(|(lease, _)| lease.id).collect();
        for id in ids {
            let (lease, keys) = self.state.lease(id).unwrap();
            let keys: Vec<&str> = keys.collect();
            let text = format!("{id}: {} ms, renewed {} times [{}]", lease.ttl_ms, lease.renewals, keys.join(" "));
            self.print(&text);
        }
        self.print("end");
    }
}

/// Parses a transaction in the syntax that the module documentation describes.
pub(super) fn txn(words: &[String]) -> Txn {
    let mut txn = Txn::default();
    let mut in_else_branch = false;
    for word in words {
        if let Some((key, text)) = word.split_once('?') {
            txn.compare.push(Compare { key: key.to_owned(), condition: condition(text) });
        } else if word == "else" {
            in_else_branch = true;
        } else if in_else_branch {
            txn.otherwise.push(op(word));
        } else {
            txn.then.push(op(word));
        }
    }
    txn
}

/// Parses the part of a comparison after the `?`.
fn condition(text: &str) -> Condition {
    match text {
        "" => Condition::Exists,
        "absent" => Condition::Absent,
        value if value.starts_with('=') => Condition::Value(value[1..].into()),
        revision => Condition::Revision(revision.parse().unwrap()),
    }
}

/// Parses an operation: `KEY:=VALUE[@LEASE]`, `-KEY` or `KEY`.
fn op(word: &str) -> TxnOp {
    if let Some(key) = word.strip_prefix('-') {
        return TxnOp::Delete { key: key.to_owned() };
    }
    let Some((key, value)) = word.split_once(":=") else { return TxnOp::Get { key: word.to_owned() } };
    let (value, lease) = value.split_once('@').map_or((value, None), |(value, lease)| (value, lease.parse().ok()));
    TxnOp::Put { key: key.to_owned(), value: value.into(), lease }
}

/// Formats a key-value reply as script output.
pub(super) fn show_reply(reply: &KvReply) -> String {
    match reply {
        KvReply::Written { revision, created } => {
            format!("revision {revision}{}", if *created { ", created" } else { "" })
        }
        KvReply::Deleted { revision, existed } => {
            format!("revision {revision}{}", if *existed { ", deleted" } else { ", was absent" })
        }
        KvReply::Entry(entry) => entry.as_ref().map_or_else(|| "absent".to_owned(), show_entry),
        other => panic!("{other:?}"),
    }
}

/// Formats a transaction's reply as script output.
pub(super) fn show_txn(reply: &TxnReply) -> String {
    let unmet = reply.unmet.as_ref().map(|reason| format!(" but {reason}")).unwrap_or_default();
    let results: String = reply.results.iter().map(|result| format!("\n  {}", show_reply(result))).collect();
    format!("done at revision {}{unmet}{results}", reply.revision)
}

/// Formats a key-value entry as script output.
fn show_entry(entry: &KvEntry) -> String {
    let value = String::from_utf8_lossy(&entry.value);
    let lease = entry.lease.map(|lease| format!(" lease {lease}")).unwrap_or_default();
    format!("{} = '{value}' revision {} created {}{lease}", entry.key, entry.revision, entry.created_revision)
}
