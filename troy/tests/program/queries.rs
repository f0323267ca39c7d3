//! Runs the cases in `tests/queries`. Comments in each file specify its input, expected output, and log fragments.

use crate::running::Running;
use serde_json::Value;

#[test]
fn queries_produce_expected_output() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/queries")).unwrap() {
        let path = entry.unwrap().path().display().to_string();
        let text = std::fs::read_to_string(&path).unwrap();
        let marked = |mark: &'static str| text.lines().filter_map(move |line| line.strip_prefix(mark));
        let mut query = Running::start(&["query", &path, "--clock", marked("# clock: ").next().unwrap_or("1")], &[]);
        marked("# in: ").for_each(|line| query.send(line));
        let log = query.close_input().end(0);
        let expected: Vec<Value> = marked("# out: ").map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(query.events(), expected, "{path}: {log}");
        assert!(marked("# log: ").all(|part| log.contains(part)), "{path}: {log}");
        assert_eq!(
            log.lines().filter(|line| line.starts_with("error: ")).count(),
            marked("# log: ").count(),
            "{path}: {log}"
        );
    }
}
