//! Tests of the data directory lifecycle, without task processes.

use super::*;
use crate::testing;
use RemovalAction::{Purge, SetAside};
use longshore_wire::data::{DataFilter, DataPolicy, DataSpec};
use longshore_wire::data_transfer::DataLoad;
use longshore_wire::{Code, RequestId, ShortId};
use staging::Staging;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

fn new_store() -> (tempfile::TempDir, DataStore) {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    (dir, DataStore::new(data_dir.clone(), AppUsers::open(data_dir).unwrap()))
}

/// Builds a task spec. `app_removed` is the revision at which the app was last removed, or 0 if it never was.
fn spec(task: &str, revision: u64, app_removed: u64) -> TaskSpec {
    TaskSpec { revision, data: DataSpec { app_removed, ..DataSpec::default() }, ..testing::spec(task, &[]) }
}

/// Appends to a file in the task's data directory, and returns the file's new content.
fn append(store: &DataStore, spec: &TaskSpec, text: &str) -> String {
    store.prepare(&spec.into()).unwrap();
    let path = store.data_dir.task_data_dir(&spec.task, &spec.app).join("file");
    let content = fs::read_to_string(&path).unwrap_or_default() + text;
    fs::write(path, &content).unwrap();
    content
}

/// Returns the file content of each copy, in parentheses if the copy is set aside.
fn contents(store: &DataStore) -> Vec<String> {
    let copies = store.list().unwrap().into_iter();
    let texts = copies.map(|data| (data.copy, fs::read_to_string(data.path + "/file").unwrap_or_default()));
    texts.map(|(copy, text)| if copy.is_some() { format!("({text})") } else { text }).collect()
}

/// Applies a removal of the test app, made at `revision`, to its data directories.
fn apply_removal(store: &DataStore, revision: u64, action: RemovalAction) {
    store.apply_removals(&[Removal { app: "app".into(), revision, action, redeployed: false }]).unwrap();
}

/// Returns a filter that selects the data of the instance `db`.
fn db_filter() -> DataFilter {
    DataFilter { instance: "db".into(), ..DataFilter::default() }
}

#[test]
fn data_follows_its_instance_and_old_paths_stay_valid() {
    let (dir, store) = new_store();
    for (task, expected) in [("db-1", "x"), ("db-2", "xx"), ("db-1", "xxx"), ("db-3", "xxxx"), ("db-3-1", "x")] {
        assert_eq!(append(&store, &spec(task, 1, 0), "x"), expected);
    }
    for old in ["tasks/db-1", "tasks/db-2"].map(|task| dir.path().join(task)) {
        store.trash_disposable(&old).unwrap();
        assert_eq!(fs::read_to_string(old.join("data/app/file")).unwrap(), "xxxx");
    }
    assert_eq!(append(&store, &TaskSpec { app: "other".into(), ..spec("db-3", 2, 0) }, "y"), "y");
    assert_eq!(store.remove(&db_filter()).unwrap_err().code, Code::Conflict);
    assert_eq!(store.remove(&DataFilter { app: Some("app".into()), ..db_filter() }).unwrap().len(), 1);
    assert_eq!(contents(&store), ["y", "x"]);
}

#[test]
fn directories_of_earlier_releases_are_adopted_without_loss() {
    let (dir, store) = new_store();
    for (path, text) in [("db-1/data/app", "a"), ("db-2/data/app", "b"), ("web-1/data/unknown.app", "c")] {
        let path = dir.path().join("tasks").join(path);
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("file"), text).unwrap();
    }
    assert_eq!(append(&store, &spec("db-1", 1, 0), ""), "a");
    assert_eq!(append(&store, &spec("web-5", 1, 0), ""), "c");
    assert_eq!(contents(&store), ["(b)", "a", "c"]);
    let uid = |path: &str| dir.path().join(path).metadata().unwrap().uid();
    assert_eq!(uid("tasks/web-5/data/app/file"), uid("tasks/web-5/data/app"));
}

#[test]
fn garbage_collection_deletes_only_logs_scratch_and_empty_directories() {
    let (dir, store) = new_store();
    for (task, policy) in [("a-1", DataPolicy::Keep), ("b-1", DataPolicy::Pinned), ("c-1", DataPolicy::Scratch)] {
        append(&store, &TaskSpec { data: DataSpec { policy, ..DataSpec::default() }, ..spec(task, 1, 0) }, task);
    }
    append(&store, &spec("requests", 0, 0), "requests");
    store.prepare(&Workload::from(&spec("empty-1", 1, 0))).unwrap();
    fs::write(dir.path().join("tasks/b-1/data-app.json"), "{").unwrap();
    for task_dir in list_dir(&store.data_dir.tasks_dir()).unwrap() {
        fs::create_dir(task_dir.join("log")).unwrap();
        store.trash_disposable(&task_dir).unwrap();
        assert!(!task_dir.join("log").exists());
    }
    assert_eq!(contents(&store), ["a-1", "b-1", "requests"]);
}

#[test]
fn removal_applies_only_to_older_data() {
    let (_dir, store) = new_store();
    append(&store, &spec("db-1", 5, 0), "a");
    assert_eq!(append(&store, &spec("db-1", 12, 10), "b"), "b", "the worker has not received the removal yet");
    apply_removal(&store, 10, SetAside);
    assert_eq!(contents(&store), ["(a)", "b"]);
    apply_removal(&store, 20, SetAside);
    apply_removal(&store, 20, serde_json::from_str(r#""expire""#).unwrap());
    assert_eq!(contents(&store), ["(a)", "(b)"], "the timer of an older control node deletes nothing");
    append(&store, &spec("db-1", 31, 30), "c");
    apply_removal(&store, 30, Purge);
    assert_eq!(contents(&store), ["c"]);
}

/// A purge from an earlier removal of the app does not delete data that an earlier release may have written since.
#[test]
fn old_purge_skips_data_that_an_earlier_release_may_have_written() {
    for (has_record, expected) in [(false, &["live"][..]), (true, &["(live)", ""])] {
        let (dir, store) = new_store();
        append(&store, &spec("requests", 0, 0), "live");
        if !has_record {
            fs::remove_file(dir.path().join("tasks/requests/data-app.json")).unwrap();
        }
        let purge = [Removal { app: "app".into(), revision: 10, action: Purge, redeployed: true }];
        store.apply_removals(&purge).unwrap();
        store.prepare(&Workload::from(&spec("requests", 0, 10))).unwrap();
        store.apply_removals(&purge).unwrap();
        assert_eq!(contents(&store), expected);
        apply_removal(&store, 20, Purge);
        assert!(contents(&store).is_empty());
    }
}

#[test]
fn refresh_updates_mtime_but_not_last_use() {
    let (dir, store) = new_store();
    for (task, aged) in [("db-1", "tasks/db-1"), ("requests", "tasks/requests/data/app")] {
        append(&store, &spec(task, 1, 0), "x");
        let aged_dir = fs::File::open(dir.path().join(aged)).unwrap();
        aged_dir.set_modified(UNIX_EPOCH).unwrap();
        let listing = store.list().unwrap();
        store.refresh_mtimes().unwrap();
        assert!(aged_dir.metadata().unwrap().mtime() > 0);
        assert_eq!(store.list().unwrap(), listing);
    }
}

#[test]
fn data_is_reused_after_cluster_restore_to_before_its_removal() {
    let (_dir, store) = new_store();
    append(&store, &spec("db-1", 5, 0), "a");
    apply_removal(&store, 10, SetAside);
    assert_eq!(append(&store, &spec("db-1", 5, 0), "b"), "ab");
}

#[test]
fn data_from_before_its_group_was_known_does_not_serve_the_next_group() {
    let (_dir, store) = new_store();
    let run = |group: &str, previous_group: &str, text| {
        let mut task = spec("db-1", 5, 0);
        task.data.group = group.parse().unwrap();
        task.data.previous_group = previous_group.parse().unwrap();
        append(&store, &task, text)
    };
    run("", "", "a");
    assert_eq!(run("site=b", "site=a", "b"), "b");
    assert_eq!(run("site=b", "site=a", "b"), "bb");
    assert_eq!(run("site=a", "site=b", "a"), "aa");

    store.restore(&DataFilter { copy: store.list().unwrap()[0].copy, ..db_filter() }, 5).unwrap();
    assert_eq!(run("site=c", "site=a", "c"), "bbc");
}

#[test]
fn data_serves_only_its_group_until_an_operator_restores_it() {
    let (_dir, store) = new_store();
    let run = |group: &str, app_removed, text| {
        let mut task = spec("db-1", 5, app_removed);
        task.data.group = group.parse().unwrap();
        append(&store, &task, text)
    };
    run("", 0, "a");
    assert_eq!(run("site=a", 0, "a"), "aa");
    assert_eq!(run("site=b", 0, "b"), "b");
    assert_eq!(run("site=a", 0, "a"), "aaa");
    assert_eq!(contents(&store), ["(b)", "aaa"]);

    store.restore(&DataFilter { copy: store.list().unwrap()[0].copy, ..db_filter() }, 5).unwrap();
    assert_eq!(run("site=c", 0, "c"), "bc");
    assert_eq!(run("rack=1, site=c", 0, "c"), "bcc");
    assert_eq!(run("site=a", 10, "new app"), "new app");
}

#[test]
fn restore_sets_current_data_aside_and_is_idempotent() {
    for removed in [0, 10] {
        let (_dir, store) = new_store();
        append(&store, &spec("db-1", 5, 0), "old");
        let user = store.users.find("app").unwrap();
        apply_removal(&store, removed, SetAside);
        let task = spec("db-1", 12, removed);
        append(&store, &task, "new");
        store.in_use.send_replace([data_key(&task)].into());
        assert_eq!(store.restore(&db_filter(), 15).unwrap_err().code, Code::Conflict);
        assert_eq!(store.remove(&db_filter()).unwrap_err().code, Code::Conflict);
        store.in_use.send_replace(BTreeSet::new());
        for _ in 0..2 {
            assert_eq!(store.restore(&db_filter(), 15).unwrap().len(), 1);
            apply_removal(&store, removed, SetAside);
            assert_eq!(contents(&store), ["(new)", "old"]);
        }
        assert_eq!(store.prepare(&Workload::from(&task)).unwrap(), user);
        store.remove(&DataFilter { copy: store.list().unwrap()[0].copy, ..db_filter() }).unwrap();
        assert_eq!(contents(&store), ["old"]);
    }
}

/// Stages scratch data for `db`, and returns it with its request.
fn stage(store: &DataStore, text: &str) -> (Staging, DataLoad) {
    let staging = Staging::create(store, "app", None).unwrap();
    fs::write(staging.path().join("file"), text).unwrap();
    let request = DataLoad {
        keep_owners: false,
        id: RequestId::from_u128(1),
        instance: "db".into(),
        app: "app".into(),
        short_id: ShortId(1),
        user: None,
        policy: DataPolicy::Scratch,
        revision: 10,
        size: 0,
        unpacked_size: 0,
        content: None,
    };
    (staging, request)
}

#[test]
fn loaded_data_outlasts_collection_and_earlier_removals() {
    let (dir, store) = new_store();
    let scratch = DataSpec { policy: DataPolicy::Scratch, app_removed: 5, ..DataSpec::default() };
    append(&store, &TaskSpec { data: scratch, ..spec("db-1", 6, 5) }, "old");
    let (staging, request) = stage(&store, "new");
    let loaded = store.install(&staging, &request).unwrap();
    assert_eq!(loaded.set_aside, store.list().unwrap()[0].copy);
    assert_eq!(store.check_load(&request, 0).unwrap(), Some(loaded), "a retry gets the first result");
    store.trash_disposable(&dir.path().join("tasks/db-1")).unwrap();
    apply_removal(&store, 5, Purge);
    assert_eq!(contents(&store), ["(old)", "new"]);
    assert_eq!(append(&store, &spec("db-2", 11, 5), "!"), "new!");
}

#[test]
fn task_that_starts_during_a_load_keeps_its_data() {
    let (dir, store) = new_store();
    let (staging, request) = stage(&store, "loaded");
    let task = spec("db-1", 11, 0);
    store.in_use.send_replace([data_key(&task)].into());
    assert_eq!(store.prepare(&(&task).into()).unwrap(), staging.user, "an app has only one user");
    append(&store, &task, "live");
    assert_eq!(store.install(&staging, &request).unwrap_err().code, Code::Conflict);
    drop(staging);
    assert_eq!(contents(&store), ["live"]);
    assert_eq!(fs::read_dir(dir.path().join("staging")).unwrap().count(), 0);
}
