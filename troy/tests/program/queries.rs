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
        let errors = directives("# log: ").count();
        let log = query.close_input().wait_for_exit((errors > 0).into());
        let expected: Vec<Value> = directives("# out: ").map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(query.events(), expected, "{path}: {log}");
        assert!(directives("# log: ").all(|part| log.contains(part)), "{path}: {log}");
        let is_about_event = |line: &&str| line.starts_with("error: ") && !line.ends_with("of the events failed");
        assert_eq!(log.lines().filter(is_about_event).count(), errors, "{path}: {log}");
    }
}

#[test]
fn one_pipeline_of_a_flow_runs_with_its_arguments() {
    let flow = "define flow main args factor = 2 flow
        define pipeline scale args times pipeline select event * args.times from in into out; end;
        create pipeline p from scale with times = args.factor end;
      end;";
    let start =
        |options: &[&str]| FlowProcess::start(&[&["query", "main.troy"], options].concat(), &[("main.troy", flow)]);
    let mut query = start(&["--pipeline", "p", "--arg", "factor=3"]);
    query.send("7");
    query.close_input().wait_for_exit(0);
    assert_eq!(query.events(), [21]);
    assert!(start(&["--pipeline", "q"]).wait_for_exit(1).contains("no pipeline 'q'; it has 'p'"));
}
