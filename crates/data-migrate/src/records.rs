//! Converts individual records. Snapshots and log entries share these functions, so both produce the same state.

use crate::selector;
use longshore_state::{Distribution, Instance};
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Labels, level, shorten};
use serde_json::{Value, json};

/// Maximum length of the release string in a node registration at the first feature level. Truncation to this and the
/// following limits is temporary, because a node registers again when it connects.
const MAX_RELEASE_LEN: usize = 64;
/// Maximum total size of the strings in one list of a node registration.
const MAX_LIST_BYTES: usize = 1024;
/// Maximum number of items in one list of a node registration.
const MAX_LIST_ITEMS: usize = 16;
const MAX_WORKER_ADDRESSES: usize = 4;

/// Adds `new_fields` to `record`. Obsolete fields stay, because decoders ignore them.
pub(crate) fn with_fields(record: impl Into<Value>, new_fields: Value) -> Value {
    let mut record = record.into();
    if let (Some(record), Value::Object(new_fields)) = (record.as_object_mut(), new_fields) {
        record.extend(new_fields);
    }
    record
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Converts the record of cluster-wide settings, and puts the cluster at the first feature level.
pub(crate) fn convert_cluster(old: Value) -> Value {
    let new_fields = json!({
        "name": sanitize_name(str_or_empty(&old["name"])), "kv_write_limit": old["kv_brake"],
        "level": level::FIRST, "level_release": "", "replaced": [], "removed_apps": [],
    });
    with_fields(old, new_fields)
}

/// Whether build 650837d accepted this node name.
pub(crate) fn is_valid_old_name(name: &str) -> bool {
    (1..=128).contains(&name.len()) && !name.chars().any(|c| c.is_control() || c.is_whitespace() || ",;=!".contains(c))
}

/// Replaces the characters that are no longer allowed in names.
pub(crate) fn sanitize_name(old: &str) -> String {
    let is_allowed = |offset, c: char| c.is_ascii_alphanumeric() || c == '.' || (c == '-' && offset > 0);
    old.char_indices().map(|(offset, c)| if is_allowed(offset, c) { c } else { '_' }).collect()
}

/// Returns the leading strings of `list` that fit within `max_items` and `MAX_LIST_BYTES`.
fn truncate_list(list: &Value, max_items: usize) -> Vec<&Value> {
    let mut bytes = 0;
    let fits = |item: &&Value| {
        bytes += str_or_empty(item).len();
        bytes <= MAX_LIST_BYTES
    };
    list.as_array().into_iter().flatten().take(max_items).take_while(fits).collect()
}

/// Converts a label list, dropping the labels that are now invalid or exceed the limits.
fn convert_labels(old: &str) -> Labels {
    let mut converted = Labels::default();
    for item in old.split(',').filter_map(|item| item.parse().ok()) {
        if let Ok(extended) = converted.with_changes(&item, &[]) {
            converted = extended;
        }
    }
    converted
}

/// Adds the new fields to a node's registration, and makes the old ones fit the current limits.
fn convert_registration(old: Value, max_addresses: usize, level: u32) -> Value {
    let new_fields = json!({
        "name": sanitize_name(str_or_empty(&old["name"])),
        "release": shorten(str_or_empty(&old["release"]).to_owned(), MAX_RELEASE_LEN),
        "labels": convert_labels(str_or_empty(&old["labels"])),
        "runtimes": truncate_list(&old["runtimes"], MAX_LIST_ITEMS),
        "addresses": truncate_list(&old["addresses"], max_addresses),
        "level": level, "credential": "", "secret": 0, "ephemeral": false,
    });
    with_fields(old, new_fields)
}

/// Converts a control node's registration to the current format.
pub(crate) fn convert_control(old: Value) -> Value {
    convert_registration(old, MAX_LIST_ITEMS, level::FIRST)
}

/// Converts a worker's registration to the current format.
pub(crate) fn convert_worker(old: Value) -> Value {
    convert_registration(old, MAX_WORKER_ADDRESSES, 0)
}

/// Converts a snapshot's node record, which holds the registration and the node's status.
pub(crate) fn convert_node(old: Value) -> Value {
    let is_control = old["roles"].as_array().is_some_and(|roles| roles.contains(&json!("control")));
    let epoch = old["told"].as_u64().unwrap_or(0);
    let new_fields = json!({"wanted": "ready", "reported_epoch": epoch, "set_labels": "", "own_secrets": []});
    with_fields(if is_control { convert_control(old) } else { convert_worker(old) }, new_fields)
}

/// Converts an instance record to the current format. Build 650837d had no task leases: a task stayed with its lost
/// worker, which corresponds to `--when-lost wait`.
pub(crate) fn convert_instance(old: Value) -> Value {
    let selector = selector::translate(str_or_empty(&old["selector"]));
    with_fields(old, json!({"selector": selector, "when_lost": "wait", "completed": 0, "completed_partitions": []}))
}

/// Converts a task record to the current format, taking the new fields from the task's instance.
pub(crate) fn convert_task(old: Value, instance: &Instance) -> serde_json::Result<Value> {
    let new_fields = json!({
        "status": serde_json::from_value::<Option<TaskStatus>>(old["status"].clone())?.map(convert_status),
        "app": instance.app, "version": instance.version, "oldest": old["revision"], "update": 0,
        "exclusive": instance.on != Distribution::All, "leased": false, "partitions": {}, "leaving": {},
    });
    Ok(with_fields(old, new_fields))
}

/// Converts a task status of build 650837d, in which only the meaning of `state` differs.
pub(crate) fn convert_status(old: TaskStatus) -> TaskStatus {
    TaskStatus { state: convert_task_state(old.state, old.exit_code, old.message.as_ref()), ..old }
}

/// Converts a task state to its current meaning. Build 650837d reported a successful exit as `stopped`, and only an
/// interrupted task had a message.
pub(crate) fn convert_task_state<T>(old: TaskState, exit_code: Option<i32>, message: Option<&T>) -> TaskState {
    match (old, exit_code, message) {
        (TaskState::Stopped, Some(0), None) => TaskState::Complete,
        _ => old,
    }
}
