//! Tells a caller how to allow what this worker has refused.

use crate::fence::WorkerName;

/// Takes the place of the advice to run `node configure` on a worker that refuses that command.
pub(super) const NOT_CONFIGURABLE: &str =
    "a worker of `longshore dev` cannot be configured; try this on a cluster from `longshore init`";

/// Returns the command that sets `key` to a list, ready to be pasted into a shell.
pub(super) fn configure_command(worker: &WorkerName, key: &str, items: &[String]) -> String {
    let has_comma = items.iter().any(|item| item.contains(','));
    let list = if has_comma { serde_json::to_string(items).unwrap_or_default() } else { items.join(",") };
    let is_plain = list.chars().all(|character| character.is_ascii_alphanumeric() || "-_./,".contains(character));
    let value = if is_plain { list } else { format!("'{}'", list.replace('\'', r"'\''")) };
    format!("`longshore node configure {worker} --set {key}={value}`")
}
