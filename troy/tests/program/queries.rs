//! Runs the cases in `tests/queries`. Comments in each file specify its input, expected output, and log fragments.

use crate::harness::FlowProcess;
use serde_json::Value;

#[test]
fn queries_produce_expected_output() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/queries")).unwrap() {
        let path = entry.unwrap().path().display().to_string();
        let text = std::fs::read_to_string(&path).unwrap();
        let directives = |prefix: &'static str| text.lines().filter_map(move |line| line.strip_prefix(prefix));
        let mut query =
            FlowProcess::start(&["query", &path, "--clock", directives("# clock: ").next().unwrap_or("1")], &[]);
        directives("# in: ").for_each(|line| query.send(line));
        let log = query.close_input().wait_for_exit(0);
        let expected: Vec<Value> = directives("# out: ").map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(query.events(), expected, "{path}: {log}");
        assert!(directives("# log: ").all(|part| log.contains(part)), "{path}: {log}");
        assert_eq!(
            log.lines().filter(|line| line.starts_with("error: ")).count(),
            directives("# log: ").count(),
            "{path}: {log}"
        );
    }
}
