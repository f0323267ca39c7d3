//! The runtime's own errors contain no secret of the task.

use crate::harness::{PASSTHROUGH, route_through};
use serde_json::json;
use std::fs;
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
