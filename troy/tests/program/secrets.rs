//! The runtime's own errors contain no secret of the task.

use crate::harness::{FlowProcess, PASSTHROUGH, connector, route_through};
use serde_json::json;
use std::fs;
use std::os::unix::net::UnixListener;
use std::process::Command;

const SECRET: &str = "Key-5f1c0e77b2a94d36";

#[test]
fn error_about_a_setting_omits_the_secret_in_it() {
    for sink in [
        r#"http_client args key with config = {"url": "http://127.0.0.1:9/", "auth": args.key}"#,
        r#"tcp_client args key with codec = "json", config = {"url": "127.0.0.1:9", "tls": {"cert": args.key, "key": args.key}}"#,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let flow = format!(
            r#"define flow main args key flow
               define connector source from metronome with config = {{"interval": 1000000000}} end;
               define connector sink from {sink} end;
               create connector source; create connector sink with key = args.key end;
               {} end;"#,
            route_through("source", "pass", PASSTHROUGH, "sink")
        );
        fs::write(dir.path().join("main.troy"), flow).unwrap();
        let manifest = json!({"flows": {"main": {"env": {"key": "{{ secrets.key }}"}}}});
        fs::write(dir.path().join("app.json"), manifest.to_string()).unwrap();
        let mut task = Command::new(env!("CARGO_BIN_EXE_longshore-flow"));
        task.arg("task").current_dir(&dir).env_clear().env("LONGSHORE_SOCKET", dir.path().join("socket"));
        let output = task.envs([("LONGSHORE_FLOW", "main"), ("LONGSHORE_ARGS", "{}"), ("key", SECRET)]).output();
        let log = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(log.contains("[secret]") && !log.contains(SECRET), "{log}");
    }
}

#[test]
fn error_about_an_event_omits_the_secret_in_a_rendered_file() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("socket");
    let _worker = UnixListener::bind(&socket).unwrap();
    let source = connector("login", "file", r#"codec = "json", config = {"path": "config/login", "mode": "read"}"#);
    let lookup = route_through("login", "lookup", "select event[event.key] from in into out;", "io");
    let sink = connector("io", "stdio", r#"codec = "json""#);
    let files = [
        ("main.troy", format!("define flow main flow {source} {sink} {lookup} end;")),
        ("app.json", json!({"flows": {"main": {"files": {"login": "login.j2"}}}}).to_string()),
        ("login.j2", json!({"key": "{{ secrets.key }}"}).to_string()),
        ("config/login", json!({"key": SECRET}).to_string()),
    ];
    let files = files.each_ref().map(|(path, text)| (*path, text.as_str()));
    let variables = [("LONGSHORE_SOCKET", socket.to_str().unwrap()), ("LONGSHORE_CONFIG", "config")];
    let log = FlowProcess::spawn(&["task"], &files, &variables)
        .wait(|task| Some(task.read_file("log")).filter(|log| log.contains("[secret]")));
    assert!(!log.contains(SECRET), "{log}");
}
