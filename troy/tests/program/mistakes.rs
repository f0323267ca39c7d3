//! Tests of validation before a flow starts, and of the output of `describe`.

use crate::running::{PASS, Running, connector, main_flow, through};
use serde_json::json;

#[test]
fn errors_show_file_line_and_highlighted_source() {
    let pipeline = |statements| through("io", "p", statements, "io");
    for (statements, place, words) in [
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
        (pipeline(PASS) + "connect /pipeline/p to /pipeline/p;", "main.troy:3:", "cycle"),
        (through("io", "p", PASS, "io/side"), "main.troy:3:", "no input `side`; it has: in, stdout, stderr"),
    ] {
        let files = [("main.troy", &*main_flow(&statements)), ("lib/broken.tremor", "const a = 1;\nconst b = ;\n")];
        let log = Running::start(&["describe", "main.troy"], &files).end(1);
        assert!(log.contains(place) && log.contains(words) && log.contains('^'), "{statements}\n{log}");
    }
}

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
    let run = |args: &[&str]| Running::start(&[&["run", "main.troy"], args].concat(), APP);
    for (args, line) in [
        (&["--arg", "room=hall", "--arg", "floor=2"][..], "in hall 3\n"),
        (&["--arg", "room=4.20"], "in 4.20 12\n"),
        (&[], "in deployed 12\n"),
    ] {
        let mut flow = run(args);
        flow.send("in");
        flow.close_input().end(0);
        assert_eq!(flow.file("out"), line);
    }
    assert!(run(&["--flow", "main"]).end(1).contains("needs the argument 'room'"));
    assert!(run(&["--arg", "rom=a"]).end(1).contains("no argument 'rom'; it has 'floor', 'room'"));
    assert!(run(&["--flow", "other"]).end(1).contains("no flow 'other'; the file has 'main'"));
}

#[test]
fn describe_lists_all_libraries_and_task_searches_only_archive() {
    let mut describe = Running::start(&["describe", "main.troy"], APP);
    assert!(describe.end(0).contains("main.troy:9:9: `deploy` is ignored"));
    let found = &describe.events()[0];
    assert_eq!(found["flows"], json!({"main": {"room": null, "floor": 11}}));
    let libraries: Vec<_> = found["libraries"].as_object().unwrap().keys().collect();
    assert_eq!(libraries, ["site/levels.tremor", "tremor/connectors.tremor"]);

    assert!(Running::start(&["task"], APP).end(1).contains("site::levels"));
    let without_standard = [APP, &[("site/levels.tremor", "const LOWEST = 0;")]].concat();
    assert!(Running::start(&["task"], &without_standard).end(1).contains("tremor::connectors"));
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
        Running::start(&["describe", "main.troy"], &saved.each_ref().map(|(name, text)| (*name, &**text)));
    describe.end(0);
    let found = &describe.events()[0];
    assert_eq!(found["flows"]["main"]["text"], "one\ntwo");
    for (name, text) in clean {
        assert_eq!(found["libraries"][name.trim_start_matches("elsewhere/")], text);
    }
}
