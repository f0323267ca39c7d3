//! Only admins read the command lines in the event history.

use crate::harness::apps::{self, wait_logs};
use crate::harness::process::{Cli, wait_feature_level};
use crate::harness::receiver::{Receiver, event_fields};
use crate::harness::workers::start_with_two_workers;
use std::fs;

const PASSWORD: &str = "made-up-4711";

#[test]
fn a_password_in_a_command_reaches_no_other_token_no_task_and_no_webhook() {
    let (single, _workers) = start_with_two_workers(("LONGSHORE_WORKER__SHELL", "true"));
    let cli = single.cli();
    let receiver = Receiver::start(None);
    wait_feature_level(&cli);
    receiver.add(&cli, "chat", "*", "200");
    let dir = single.dir.path().join("reader");
    let script = "#!/bin/sh\nexec curl -sN --unix-socket \"$LONGSHORE_SOCKET\" 'http://app/v1/topics/events/records?follow=true'\n";
    apps::write(&dir, "reader", script);
    fs::write(dir.join("app.toml"), fs::read_to_string(dir.join("app.toml")).unwrap() + "topics = ['events']\n")
        .unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    cli.text(&["flow", "start", "reader", "--where", "name=w1", "--min-ready=1s", "--wait"]);

    // Commands are recorded whether or not the worker runs them.
    let line = format!("mysql -p{PASSWORD}");
    cli.run(&["exec", "w1", "--", "true", PASSWORD]);
    cli.run(&["exec", "w1", "--", &line]);
    cli.run(&["shell", "w1", "--", &line]);
    cli.text(&["task", "exec", "reader@w1", "--", "true", PASSWORD]);
    cli.text(&["exec", "--queue", "w1", "--", "true", PASSWORD]);
    assert_eq!(cli.run(&["exec", "--queue", "w1", "--", &line]).status.code(), Some(2));
    cli.text(&["events"]);
    cli.text(&["kv", "put", "last", "1"]);

    let remote = Cli::new(&format!("http://{}:8138", single.subnet.host(1)));
    let token_file = single.dir.path().join("token");
    for scope in ["read", "operate", "admin"] {
        fs::write(&token_file, cli.text(&["token", "create", scope, "--scope", scope])).unwrap();
        for line in ["events -o json", "events --where name=w1", "topic read events", "queue list -o json"] {
            let options = ["--token-file", token_file.to_str().unwrap()];
            let text = remote.text(&Vec::from_iter(line.split(' ').chain(options)));
            assert_eq!(text.contains(PASSWORD), scope == "admin", "{scope}, {line}: {text}");
            assert!(line.starts_with("queue") || text.contains("a command in task reader"), "{scope}, {line}: {text}");
        }
    }
    assert!(!single.control.log().contains(PASSWORD));
    wait_logs(&cli, &["reader"], "kv.put");
    let read_by_task = cli.text(&["task", "logs", "reader"]);
    let posted = receiver.wait("chat", "200", |all| event_fields(all, "kind").contains(&"kv.put".into()));
    for text in [read_by_task, format!("{posted:?}")] {
        assert!(text.contains("requested execution of a command on w1") && !text.contains(PASSWORD), "{text}");
    }
}
