//! Only the state machine, which replays old logs, may ask whether the cluster's feature level is below the floor.

use super::{files, root};
use longshore_wire::level::FLOOR;

/// The names of the floor and of the levels above it.
const SERVED_LEVELS: [&str; 3] = ["FLOOR", "SAFE_DEFAULTS", "CURRENT"];

#[test]
fn no_code_that_serves_compares_the_clusters_level_with_an_older_one() {
    let mut found = Vec::new();
    for file in ["cli", "control", "crates/problems", "src"].iter().flat_map(|dir| files(&root().join(dir), "rs")) {
        let text = std::fs::read_to_string(&file).expect("a source file is readable");
        let comparisons = ["state.level() ", "state().level() ", "status.feature_level "];
        for rest in comparisons.iter().flat_map(|start| text.split(start).skip(1)) {
            let operand = rest.strip_prefix(['<', '>']).and_then(|rest| rest.split_whitespace().find(|it| *it != "="));
            if let Some(operand) = operand.filter(|it| !SERVED_LEVELS.iter().any(|level| it.contains(level))) {
                found.push(format!("{}: {operand}", file.display()));
            }
        }
    }
    assert!(found.is_empty(), "a cluster that serves has at least level {FLOOR}: {found:#?}");
}
