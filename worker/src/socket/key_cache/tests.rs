//! Tests of the key cache with scripted cluster replies.

use super::*;
use longshore_wire::kv::{Consistency, KvChange, KvEntry, MAX_VALUE_BYTES, Txn, TxnOp, TxnReply};
use std::fs;
use std::future::{Ready, pending, ready};

/// Passed instead of a cluster request, to read as a worker without a session does.
const OFFLINE: Option<Ready<Result<KvReply, Failure>>> = None;

/// Returns the cache scope of an app that has never been removed.
fn scope(app: &str) -> Scope {
    (app.to_owned(), 0)
}

fn entry(key: &str, value: &str, revision: u64) -> KvEntry {
    KvEntry { key: key.to_owned(), value: value.into(), revision, created_revision: 1, lease: None }
}

/// Opens the key cache in the data directory `dir`.
fn open(dir: &Path) -> Arc<KeyCache> {
    KeyCache::new(dir, TaskTracker::new())
}

/// Opens a copy of the database files, in the state in which a worker would find them after being killed.
fn restart(dir: &Path) -> (Arc<KeyCache>, tempfile::TempDir) {
    let copy = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new("cp");
    // The exit status is ignored, because `cp` may fail on a file that sled removes concurrently.
    command.arg("-a").arg(dir.join("known-keys")).arg(copy.path()).status().unwrap();
    (open(copy.path()), copy)
}

/// Reads the entry's key while the cluster replies with `entry`, which caches it.
async fn read_online(keys: &Arc<KeyCache>, app: &str, entry: KvEntry) {
    let key = entry.key.clone();
    let read = keys.read(&scope(app), &key, Some(ready(Ok(KvReply::Entry(Some(entry)))))).await.unwrap();
    assert_eq!(read.stale_secs, None);
}

/// Reads from the cache alone. Returns the value, `absent` for a key known not to exist, or the error code.
async fn read_offline(keys: &Arc<KeyCache>, app: &str, key: &str) -> String {
    match keys.read(&scope(app), key, OFFLINE).await {
        Ok(read) => read.entry.map_or("absent".to_owned(), |entry| String::from_utf8(entry.value).unwrap()),
        Err(failure) => failure.code.name().to_owned(),
    }
}

/// Passes a request of app `a` through the cache, with `reply` as the cluster's response.
async fn observe_reply(keys: &Arc<KeyCache>, request: KvRequest, reply: KvReply) {
    keys.send_and_update(&scope("a"), None, request, |_| ready(Ok(reply))).await.unwrap();
}

/// Returns the cluster's reply to a put that has overwritten a key at `revision`.
const fn written_reply(revision: u64) -> KvReply {
    KvReply::Written { revision, created: false }
}

#[tokio::test]
async fn database_is_opened_lazily_and_written_only_on_change() {
    let dir = tempfile::tempdir().unwrap();
    let keys = open(dir.path());
    observe_reply(&keys, KvRequest::put("k", "1"), written_reply(1)).await;
    assert_eq!(read_offline(&keys, "a", "k").await, "not_connected");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    read_online(&keys, "a", entry("k", "1", 1)).await;
    let stored = || fs::read(dir.path().join("known-keys/db")).unwrap();
    let before = stored();
    read_online(&keys, "a", entry("k", "1", 1)).await;
    observe_reply(&keys, KvRequest::put("other", "2"), written_reply(2)).await;
    assert_eq!([read_offline(&keys, "a", "k").await, read_offline(&keys, "b", "k").await], ["1", "not_connected"]);
    assert!(keys.read(&("a".to_owned(), 9), "k", OFFLINE).await.is_err(), "the key belongs to a removed app");
    assert!(stored() == before);
}

#[tokio::test]
async fn every_reply_type_updates_the_cache_even_before_the_first_read_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path());
    let names = ["put", "delete", "txn", "get", "list/gone", "list/later", "watch"];
    for key in names {
        read_online(&first, "a", entry(key, "old", 1)).await;
    }
    let (keys, dir) = restart(dir.path());
    let consistency = Consistency::Linearizable;
    let put = TxnOp::Put { key: "txn".into(), value: "new".into(), lease: None };
    observe_reply(&keys, KvRequest::put("put", "new"), written_reply(2)).await;
    observe_reply(&keys, KvRequest::delete("delete"), KvReply::Deleted { revision: 3, existed: true }).await;
    let txn = Txn { otherwise: vec![TxnOp::Delete { key: "txn".into() }, put], ..Txn::default() };
    let results = vec![KvReply::Deleted { revision: 4, existed: true }, written_reply(5)];
    observe_reply(
        &keys,
        KvRequest::Txn(txn),
        KvReply::Txn(TxnReply { revision: 5, unmet: Some("no".into()), results }),
    )
    .await;
    observe_reply(&keys, KvRequest::Get { key: "get".into(), consistency }, KvReply::Entry(None)).await;
    let list = KvRequest::List { prefix: "list/".into(), after: None, limit: 1, consistency };
    observe_reply(&keys, list, KvReply::Entries { entries: vec![entry("list/h", "", 6)], more: true, revision: 6 })
        .await;
    let changes = vec![KvChange::Delete { key: "watch".into(), revision: 7, lease: None }];
    let watch = KvRequest::Watch { prefix: String::new(), from: Some(7), consistency };
    observe_reply(&keys, watch, KvReply::Changes { changes, gap: false, revision: 7 }).await;
    let (keys, _dir) = restart(dir.path());
    for (key, value) in names.into_iter().zip(["new", "absent", "new", "absent", "absent", "old", "absent"]) {
        assert_eq!(read_offline(&keys, "a", key).await, value, "{key}");
    }
}

#[test]
fn reordered_reply_never_restores_a_stale_value() {
    let mut table = CacheTable::default();
    let id = (scope("a"), "k".to_owned());
    let cached_revision = |table: &mut CacheTable| table.get(&id).map(|(entry, _)| entry.map(|entry| entry.revision));
    let local = KvRequest::Get { key: "k".into(), consistency: Consistency::Local };
    // The first read is overtaken by a write.
    let read = table.track(&id);
    let write = table.next_stamp();
    table.apply_reply((&id.0, None), (&KvRequest::put("k", "new"), &written_reply(5)), write, 0);
    table.apply_read(&id, Some(&entry("k", "old", 4)), read, 0);
    let later = table.next_stamp();
    table.apply_reply((&id.0, None), (&local, &KvReply::Entry(Some(entry("k", "old", 4)))), later, 0);
    assert_eq!(cached_revision(&mut table), Some(Some(5)));
    // A write is overtaken by a read that finds that the key has since been deleted.
    let write = table.next_stamp();
    let read = table.track(&id);
    table.apply_read(&id, None, read, 0);
    table.apply_reply((&id.0, None), (&KvRequest::put("k", "deleted"), &written_reply(6)), write, 0);
    assert_eq!(cached_revision(&mut table), None);
    let read = table.track(&id);
    table.apply_read(&id, Some(&entry("k", "restored", 2)), read, 0);
    assert_eq!(cached_revision(&mut table), Some(Some(2)));
}

#[tokio::test]
async fn unresponsive_cluster_delays_only_one_read_and_late_reply_is_cached() {
    let dir = tempfile::tempdir().unwrap();
    let keys = open(dir.path());
    let app = scope("a");
    read_online(&keys, "a", entry("k", "old", 1)).await;
    let (reply_sender, reply_receiver) = tokio::sync::oneshot::channel();
    assert!(keys.read(&app, "k", Some(async { reply_receiver.await.unwrap() })).await.unwrap().stale_secs.is_some());
    let second_read = futures_util::FutureExt::now_or_never(keys.read(&app, "k", Some(pending())));
    assert!(second_read.unwrap().unwrap().stale_secs.is_some());
    reply_sender.send(Ok(KvReply::Entry(Some(entry("k", "new", 2))))).unwrap();
    keys.tracker.close();
    keys.tracker.wait().await;
    assert_eq!(read_offline(&restart(dir.path()).0, "a", "k").await, "new");
    let rejected = keys.read(&app, "k", Some(ready(Err(Failure::new(Code::Forbidden, "not yours"))))).await;
    assert_eq!(rejected.unwrap_err().code, Code::Forbidden);
}

#[tokio::test]
async fn corrupt_database_is_rebuilt() {
    for corrupt_file in ["conf", "db", "snap"] {
        let dir = tempfile::tempdir().unwrap();
        read_online(&open(dir.path()), "a", entry("k", "1", 1)).await;
        // Opening the database a second time makes sled write a snapshot.
        let (second, dir) = restart(dir.path());
        assert_eq!(read_offline(&second, "a", "k").await, "1");
        let (keys, dir) = restart(dir.path());
        let files = fs::read_dir(dir.path().join("known-keys")).unwrap().flatten();
        let files = Vec::from_iter(files.filter(|file| file.file_name().to_string_lossy().starts_with(corrupt_file)));
        assert!(!files.is_empty(), "{corrupt_file}");
        for file in &files {
            fs::write(file.path(), [0x5a; 100]).unwrap();
        }
        assert!(["1", "not_connected"].contains(&&*read_offline(&keys, "a", "k").await));
        read_online(&keys, "a", entry("k", "2", 2)).await;
        assert_eq!(read_offline(&restart(dir.path()).0, "a", "k").await, "2", "{corrupt_file}");
    }
}

#[tokio::test]
async fn large_app_evicts_only_its_own_keys_and_disk_usage_is_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let keys = open(dir.path());
    let large = "x".repeat(MAX_VALUE_BYTES);
    read_online(&keys, "b", entry("k", "small", 1)).await;
    for number in 0..20 {
        read_online(&keys, "a", entry(&number.to_string(), &large, 1)).await;
    }
    let (keys, _dir) = restart(dir.path());
    assert_eq!([read_offline(&keys, "a", "0").await, read_offline(&keys, "b", "k").await], ["not_connected", "small"]);
    assert!(read_offline(&keys, "a", "19").await == large && keys.table().total_bytes() <= table::MAX_CACHE_BYTES);

    let dir = tempfile::tempdir().unwrap();
    let keys = open(dir.path());
    for revision in 1..60 {
        read_online(&keys, "a", entry("k", &large, revision)).await;
    }
    let blobs = fs::read_dir(dir.path().join("known-keys/blobs")).unwrap().flatten();
    assert!(blobs.map(|blob| blob.metadata().unwrap().len()).sum::<u64>() < 32 << 20);
}

#[tokio::test]
async fn failed_sled_write_leaves_no_stale_value() {
    let dir = tempfile::tempdir().unwrap();
    let keys = open(dir.path());
    let large = "x".repeat(MAX_VALUE_BYTES);
    read_online(&keys, "a", entry("k", "old", 1)).await;
    fs::remove_dir(dir.path().join("known-keys/blobs")).unwrap();
    observe_reply(&keys, KvRequest::put("k", large.clone()), written_reply(2)).await;
    assert!(read_offline(&restart(dir.path()).0, "a", "k").await == large);
}
