//! Converts individual records. Snapshots and log entries share these functions, so both produce the same state.

use crate::selector;
use longshore_state::{Instance, On};
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Labels, level, shorten};
use serde_json::{Value, json};

/// Limits on a registration at the first feature level. Truncation is temporary, because a node registers again when it
/// connects.
const MAX_RELEASE: usize = 64;
const MAX_LIST_BYTES: usize = 1024;
const MAX_ITEMS: usize = 16;
const MAX_WORKER_ADDRESSES: usize = 4;

/// Adds `new_fields` to `record`. Obsolete fields stay, because decoders ignore them.
pub(crate) fn with(record: impl Into<Value>, more: Value) -> Value {
    let mut record = record.into();
    if let (Some(record), Value::Object(more)) = (record.as_object_mut(), more) {
        record.extend(more);
    }
    record
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn cluster(old: Value) -> Value {
    let more = json!({
        "name": name(text(&old["name"])), "kv_write_limit": old["kv_brake"],
        "level": level::FIRST, "level_release": "", "replaced": [], "removed_apps": [],
    });
    with(old, more)
}

/// Whether build 650837d accepted this node name.
pub(crate) fn is_name(name: &str) -> bool {
    (1..=128).contains(&name.len()) && !name.chars().any(|c| c.is_control() || c.is_whitespace() || ",;=!".contains(c))
}

/// Replaces the characters that are no longer allowed in names.
pub(crate) fn name(old: &str) -> String {
    let is_allowed = |offset, c: char| c.is_ascii_alphanumeric() || c == '.' || (c == '-' && offset > 0);
    old.char_indices().map(|(offset, c)| if is_allowed(offset, c) { c } else { '_' }).collect()
}

fn first_items(list: &Value, most: usize) -> Vec<&Value> {
    let mut bytes = 0;
    let fits = |item: &&Value| {
        bytes += text(item).len();
        bytes <= MAX_LIST_BYTES
    };
    list.as_array().into_iter().flatten().take(most).take_while(fits).collect()
}

/// Converts a label list, dropping the labels that are now invalid or exceed the limits.
fn labels(old: &str) -> Labels {
    let mut converted = Labels::default();
    for item in old.split(',').filter_map(|item| item.parse().ok()) {
        if let Ok(extended) = converted.with(&item, &[]) {
            converted = extended;
        }
    }
    converted
}

fn registration(old: Value, addresses: usize, level: u32) -> Value {
    let more = json!({
        "name": name(text(&old["name"])),
        "release": shorten(text(&old["release"]).to_owned(), MAX_RELEASE),
        "labels": labels(text(&old["labels"])),
        "runtimes": first_items(&old["runtimes"], MAX_ITEMS),
        "addresses": first_items(&old["addresses"], addresses),
        "level": level, "credential": "", "secret": 0, "ephemeral": false,
    });
    with(old, more)
}

pub(crate) fn control(old: Value) -> Value {
    registration(old, MAX_ITEMS, level::FIRST)
}

pub(crate) fn worker(old: Value) -> Value {
    registration(old, MAX_WORKER_ADDRESSES, 0)
}

pub(crate) fn node(old: Value) -> Value {
    let is_control = old["roles"].as_array().is_some_and(|roles| roles.contains(&json!("control")));
    let epoch = old["told"].as_u64().unwrap_or(0);
    let more = json!({"wanted": "ready", "reported_epoch": epoch, "set_labels": "", "own_secrets": []});
    with(if is_control { control(old) } else { worker(old) }, more)
}

/// Build 650837d had no task leases. A task stayed with its lost worker, which corresponds to `--when-lost wait`.
pub(crate) fn instance(old: Value) -> Value {
    let selector = selector::translate(text(&old["selector"]));
    with(old, json!({"selector": selector, "when_lost": "wait", "completed": 0, "completed_partitions": []}))
}

pub(crate) fn task(old: Value, instance: &Instance) -> serde_json::Result<Value> {
    let more = json!({
        "status": serde_json::from_value::<Option<TaskStatus>>(old["status"].clone())?.map(status),
        "app": instance.app, "version": instance.version, "oldest": old["revision"], "update": 0,
        "exclusive": instance.on != On::All, "leased": false, "partitions": {}, "leaving": {},
    });
    Ok(with(old, more))
}

pub(crate) fn status(old: TaskStatus) -> TaskStatus {
    TaskStatus { state: task_state(old.state, old.exit_code, old.message.as_ref()), ..old }
}

/// Build 650837d reported a successful exit as `stopped`. Only an interrupted task had a message.
pub(crate) fn task_state<T>(old: TaskState, exit_code: Option<i32>, message: Option<&T>) -> TaskState {
    match (old, exit_code, message) {
        (TaskState::Stopped, Some(0), None) => TaskState::Complete,
        _ => old,
    }
}
