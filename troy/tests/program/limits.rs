//! Tests that extractors and functions fail only the event that exceeds a limit.

use crate::harness::FlowProcess;
use serde_json::{Value, json};
use std::collections::HashSet;

/// Runs the query `text` over `events`, and returns its output events and its log.
fn query(text: &str, events: &[Value], options: &[&str]) -> (Vec<Value>, String) {
    let mut query = FlowProcess::start(&[&["query", "q.trickle"], options].concat(), &[("q.trickle", text)]);
    query.send(&Vec::from_iter(events.iter().map(Value::to_string)).join("\n"));
    let (code, log) = query.close_input().exit();
    assert_eq!(code, Some(log.contains("error: ").into()), "{log}");
    (query.events(), log)
}

#[test]
fn nested_json_fails_its_event_wherever_it_is_extracted() {
    let select = |expression: &str| format!("select {expression} from in into out;");
    let script = |body: &str| {
        format!(
            "define script s script {body} end; create script s; select event from in into s; select event from s into out;"
        )
    };
    let plain = "match event of case r = %{m ~= json||} => r.m case _ => 0 end";
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    for text in [
        select(plain),
        select(
            "match event of case %{m == \"a\"} => 2 case %{m == \"b\"} => 3 case %{m ~= json||} => 1 case _ => 0 end",
        ),
        select("match [event.m] of case %[~ json||] => 1 case _ => 0 end"),
        select("match [0, event] of case %(_, %{m ~= json||}) => 1 case _ => 0 end"),
        select("match event of case %{m ~= grok|%{INT:n}|} => 1 case _ => 0 end"),
        format!("use std::json; {}", select("json::decode(event.m)")),
        script(plain),
        script("fn f(x) with match x of case r = ~ json|| => r case _ => 0 end end; f(event.m)"),
        format!(
            "define window w from tumbling with size = 1 end; select aggr::win::last({plain}) from in[w] into out;"
        ),
    ] {
        let (events, log) = query(&text, &[json!({"m": deep}), json!({"m": "1", "unused": deep})], &[]);
        assert!(events.last() == Some(&json!(1)), "{text}");
        let expected_error = if text.contains("grok|") { "the input exceeds" } else { "more than" };
        assert!((log + &events[0].to_string()).contains(expected_error), "{text}");
    }
    assert_eq!(query(&select(plain), &[json!({"m": "[x".repeat(999)})], &[]).0, [0]);
}

#[test]
fn random_values_are_length_limited_and_differ_unless_clock_is_simulated() {
    let text = "use std::random; select [random::string(event), random::string(event)] from in into out;";
    let events = [vec![json!(1_u64 << 40)], vec![json!(16); 200]].concat();
    let generated = query(text, &events, &[]).0;
    assert_eq!(generated.iter().filter_map(Value::as_array).flatten().collect::<HashSet<_>>().len(), 400);
    assert_eq!(query(text, &events, &["--clock", "1"]), query(text, &events, &["--clock", "1"]));
}

#[test]
fn slow_grok_match_fails_only_its_event() {
    for (rule, good, long, slow) in [
        // The first rule backtracks for minutes. The second scans for seconds without backtracking.
        (
            "%{DATA:a} %{DATA:b} %{DATA:c} %{DATA:d} %{INT:n}$",
            "a b c d 1",
            "a".repeat(60_000) + " b c d 1",
            "a ".repeat(999) + "1 a",
        ),
        ("%{DATA:a}[a-z]++[0-9]", "a1", "-".repeat(60_000) + "a1", "a".repeat(60_000)),
        ("%{X:a=.*?} %{X:b} %{X:c} %{X:d} %{INT:n}$", "a b c d 1", "a b c d 1".to_owned(), "a ".repeat(999) + "1 a"),
    ] {
        let text = format!("select match event of case ~ grok|{rule}| => 1 case _ => 0 end from in into out;");
        let (mut events, log) = query(&text, &[&*long, &slow, good, "-", &long].map(Value::from), &[]);
        let errors = Value::from_iter(events.extract_if(.., |event| !event.is_number())).to_string();
        assert_eq!(events, [1, 1, 0, 1], "{rule}: {log}");
        assert!((log + &errors).contains("takes more than 50ms"), "{rule}");
    }
}
