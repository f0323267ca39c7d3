//! Tests of pause, resume, drain, end of input, and the effects of acknowledgements.

use crate::harness::{FlowProcess, JSON_LINES, PASSTHROUGH, connector, main_flow, route_through};
use rustix::process::Signal;
use serde_json::json;
use std::time::Duration;

/// A pipeline with one operator. Each event that the operator sheds is replaced by "overflow".
fn operator(definition: &str) -> String {
    format!(
        "define operator o from {definition} end; create operator o; select event from in into o;
         select event from o into out; select \"overflow\" from o/overflow into err;"
    )
}

#[test]
fn pause_stops_sources_and_stop_delivers_in_flight_events() {
    let mut flow = FlowProcess::flow(&[
        connector("beat", "metronome", r#"config = {"interval": 5000000}"#),
        connector("saved", "file", &format!(r#"{JSON_LINES}, config = {{"path": "saved", "mode": "append"}}"#)),
        route_through("beat", "direct", PASSTHROUGH, "io"),
        route_through("beat", "batched", &operator("generic::batch with count = 1000000"), "saved"),
    ]);
    flow.wait_events(3);
    flow.signal(Signal::USR1);
    let paused = flow.wait(|flow| {
        let before = flow.events().len();
        std::thread::sleep(Duration::from_millis(500));
        (flow.events().len() == before).then_some(before)
    });
    flow.signal(Signal::USR2);
    flow.wait_events(paused + 3);
    assert_eq!(flow.read_file("saved"), "");
    flow.signal(Signal::TERM);
    assert_eq!(flow.wait_for_exit(0), "");
    assert!(flow.events().iter().enumerate().all(|(number, event)| event["id"] == number));
    assert_eq!(flow.read_file("saved"), flow.read_file("out"));
}

#[test]
fn flow_exits_after_input_is_exhausted_and_last_window_closes() {
    let count = "define window w from tumbling with interval = 300000000 end;
                 select aggr::stats::count() from in[w] into out;";
    let file = |name, mode| {
        connector(name, "file", &format!(r#"{JSON_LINES}, config = {{"path": "{name}", "mode": "{mode}"}}"#))
    };
    let statements = [
        file("numbers", "read"),
        file("mirror", "write"),
        route_through("numbers", "a", PASSTHROUGH, "mirror"),
        route_through("numbers", "b", count, "io"),
    ];
    let numbers: String = (0..30_000).map(|number| format!("{number}\n")).collect();
    let files =
        [("main.troy", &*main_flow(&statements.concat())), ("numbers", &format!("no json\n{}", numbers.trim_end()))];
    let mut flow = FlowProcess::start(&["run", "main.troy"], &files);
    assert!(flow.wait_for_exit(0).starts_with("error: connector main::numbers: "));
    assert!(flow.read_file("mirror") == numbers);
    assert_eq!(flow.events().iter().map(|count| count.as_u64().unwrap()).sum::<u64>(), 30_000);
}

#[test]
fn qos_operators_shed_events_after_failed_deliveries() {
    for kind in ["qos::backpressure with steps = [600000]", "qos::percentile with step_down = 1.0"] {
        let mut flow = FlowProcess::flow(&[
            // The csv codec encodes only lists.
            connector("csv_sink", "stdio", r#"codec = "csv""#),
            route_through("io", "p", &operator(&format!("{kind}, timeout = 600000000000")), "csv_sink/stderr"),
            "connect /pipeline/p/err to /connector/io;".to_owned(),
        ]);
        for (line, logged) in [("[\"first\"]", "first"), ("[\"second\"]", "second"), ("3", "cannot encode")] {
            flow.send(line);
            flow.wait(|flow| flow.read_file("log").contains(logged).then_some(()));
        }
        flow.send("[4]\n[5]");
        assert_eq!(flow.wait_events(1)[0], "overflow", "{kind}");
    }
}

#[test]
fn metrics_count_pipeline_events_and_exit_stops_flow() {
    let seen = "select event.tags from in where event.fields.count == 2 into out;";
    let mut flow = FlowProcess::flow(&[
        "define connector m from metrics; create connector m; define connector exit from exit; create connector exit;"
            .to_owned(),
        route_through(
            "io",
            "odd",
            "\n#!config metrics_interval_s = 1\nselect event from in where event % 2 == 1 into out;",
            "io/stderr",
        ),
        route_through("m", "seen", seen, "io"),
        "connect /pipeline/seen to /connector/exit;".to_owned(),
    ]);
    flow.send("1\n2\n3");
    flow.wait_for_exit(0);
    assert_eq!(flow.events()[0], json!({"pipeline": "main::odd", "node": "out", "direction": "output", "port": "out"}));
}
