//! Tests of validation before a flow starts, and of the output of `describe`.

use crate::harness::{FlowProcess, PASSTHROUGH, connector, main_flow, route_through};
use serde_json::json;

#[test]
fn errors_show_file_line_and_highlighted_source() {
    let pipeline = |statements| route_through("io", "p", statements, "io");
    for (statements, location, expected_text) in [
        ("create connector;".to_owned(), "main.troy:2:17", "`;`"),
        ("use lib::broken;".to_owned(), "lib/broken.tremor:2:", "const b = ;"),
        ("use absent_one;".to_owned(), "main.troy:2:", "absent_one"),
        ("define connector k from kafka;".to_owned(), "main.troy:2:25", "Unknown connector type kafka"),
        (connector("m", "metronome", r#"config = {"every": 1}"#), "main.troy:2:", "unknown field `every`"),
        (connector("s", "stdio", r#"codec = "jason""#), "main.troy:2:", "jason"),
        (pipeline("define operator o from no::such; create operator o;"), "main.troy:2:", "no::such"),
        (pipeline("select event from in into nowhere;"), "main.troy:2:", "`nowhere`"),
        (pipeline("select aggr::stats::count() from in into out;"), "main.troy:2:", "needs a window"),
        (pipeline("create stream s; select 1 from in into s; select 2 from s into s;"), "main.troy:2:", "cycle"),
        (
            connector("t", "cluster_topic", r#"codec = "json", config = {"topic": "events"}"#)
                + &route_through("io", "p", PASSTHROUGH, "t"),
            "main.troy:",
            "read-only",
        ),
        (pipeline(PASSTHROUGH) + "connect /pipeline/p to /pipeline/p;", "main.troy:3:", "cycle"),
        (
            route_through("io", "p", PASSTHROUGH, "io/side"),
            "main.troy:3:",
            "no input `side`; it has: in, stdout, stderr",
        ),
    ] {
        let files = [("main.troy", &*main_flow(&statements)), ("lib/broken.tremor", "const a = 1;\nconst b = ;\n")];
        let log = FlowProcess::start(&["describe", "main.troy"], &files).wait_for_exit(1);
        assert!(log.contains(location) && log.contains(expected_text) && log.contains('^'), "{statements}\n{log}");
    }
}

/// The paths and contents of a sample app's files. `elsewhere` is the library path that the harness sets.
const APP: &[(&str, &str)] = &[
    (
        "main.troy",
        r##"use own;
        define flow main args room, floor = own::GROUND + 1 flow
          use tremor::connectors;
          define pipeline p args text pipeline select "#{event} #{args.text}" from in into out; end;
          create pipeline p with text = "#{args.room} #{args.floor + 1}" end;
          create connector io from connectors::console;
          connect /connector/io to /pipeline/p; connect /pipeline/p to /connector/io;
        end;
        deploy flow main with room = "deployed" end;"##,
    ),
    ("own.tremor", "use site::levels; const GROUND = levels::LOWEST;"),
    ("elsewhere/site/levels.tremor", "const LOWEST = 10;"),
];

#[test]
fn arguments_reach_pipeline_and_errors_name_invalid_ones() {
    let run = |args: &[&str]| FlowProcess::start(&[&["run", "main.troy"], args].concat(), APP);
    for (args, line) in [
        (&["--arg", "room=hall", "--arg", "floor=2"][..], "in hall 3\n"),
        (&["--arg", "room=4.20"], "in 4.20 12\n"),
        (&[], "in deployed 12\n"),
    ] {
        let mut flow = run(args);
        flow.send("in");
        flow.close_input().wait_for_exit(0);
        assert_eq!(flow.read_file("out"), line);
    }
    assert!(run(&["--flow", "main"]).wait_for_exit(1).contains("needs the argument 'room'"));
    assert!(run(&["--arg", "rom=a"]).wait_for_exit(1).contains("no argument 'rom'; it has 'floor', 'room'"));
    assert!(run(&["--flow", "other"]).wait_for_exit(1).contains("no flow 'other'; the file has 'main'"));
}

#[test]
fn describe_lists_all_libraries_and_task_searches_only_archive() {
    let mut describe = FlowProcess::start(&["describe", "main.troy"], APP);
    assert!(describe.wait_for_exit(0).contains("main.troy:9:9: `deploy` is ignored"));
    let description = &describe.events()[0];
    assert_eq!(description["flows"], json!({"main": {"room": null, "floor": 11}}));
    let libraries: Vec<_> = description["libraries"].as_object().unwrap().keys().collect();
    assert_eq!(libraries, ["site/levels.tremor", "tremor/connectors.tremor"]);

    assert!(FlowProcess::start(&["task"], APP).wait_for_exit(1).contains("site::levels"));
    let without_standard = [APP, &[("site/levels.tremor", "const LOWEST = 0;")]].concat();
    assert!(FlowProcess::start(&["task"], &without_standard).wait_for_exit(1).contains("tremor::connectors"));
}

#[test]
fn sources_with_bom_and_crlf_are_normalized() {
    let main = "use own;\ndefine flow main args text = own::TEXT flow\nuse own;\nend;\n";
    let clean = [
        ("main.troy", main),
        ("own.tremor", "use site::texts;\nconst TEXT = texts::LONG;\n"),
        ("elsewhere/site/texts.tremor", "const LONG = \"\"\"\none\ntwo\"\"\";\n"),
    ];
    let saved =
        clean.map(|(name, text)| (name, format!("\u{feff}{}", text.replace("\"\n", "\" \n").replace('\n', "\r\n"))));
    let mut describe =
        FlowProcess::start(&["describe", "main.troy"], &saved.each_ref().map(|(name, text)| (*name, &**text)));
    describe.wait_for_exit(0);
    let description = &describe.events()[0];
    assert_eq!(description["flows"]["main"]["text"], "one\ntwo");
    for (name, text) in clean {
        assert_eq!(description["libraries"][name.trim_start_matches("elsewhere/")], text);
    }
}
