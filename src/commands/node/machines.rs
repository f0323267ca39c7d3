//! Shows a machine with both roles as one. The API lists its control node and its worker separately.

use crate::commands::items;
use serde_json::{Value, json};
use std::collections::HashMap;

/// One row for each machine. Its roles stay apart if only one is connected or their versions differ: one row would hide that.
pub(super) fn rows(nodes: &Value) -> Vec<Value> {
    let by_id: HashMap<&Value, &Value> = items(nodes).iter().map(|node| (&node["id"], node)).collect();
    let is_down = |node: &Value| matches!(node["state"].as_str(), Some("not_connected" | "unknown"));
    let row = |node: &Value| {
        let other = by_id.get(&node["other_role"]["id"]);
        match other.filter(|other| is_down(other) == is_down(node) && other["version"] == node["version"]) {
            None => Some(node.clone()),
            Some(_) if node["other_role"]["role"] == "worker" => None,
            Some(control) => {
                let mut row = node.clone();
                row["roles"] = json!(["control", "worker"]);
                row["short_id"] = json!([control["short_id"], node["short_id"]]);
                Some(row)
            }
        }
    };
    items(nodes).iter().filter_map(row).collect()
}

/// A node for `node show`, with the fields of its other role as `control_id`, `control_state` and so on.
pub(super) fn flattened(node: &Value) -> Value {
    let mut shown = node.clone();
    let other = shown["other_role"].take();
    if let Some(role) = other["role"].as_str() {
        shown["roles"] = json!(["control", "worker"]);
        for field in ["id", "short_id", "state"] {
            shown[format!("{role}_{field}")] = other[field].clone();
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_roles_share_a_row_unless_only_one_is_down() {
        let control =
            |state| json!({"id": "C", "short_id": 1, "state": state, "other_role": {"id": "W", "role": "worker"}});
        let worker =
            json!({"id": "W", "short_id": 2, "state": "standby", "other_role": {"id": "C", "role": "control"}});
        let merged = rows(&json!([control("ready"), worker]));
        assert_eq!((merged.len(), &merged[0]["short_id"], &merged[0]["state"]), (1, &json!([1, 2]), &json!("standby")));
        assert_eq!(rows(&json!([control("not_connected"), worker])).len(), 2);
        assert_eq!(rows(&json!([control("ready")])), [control("ready")]);
    }
}
