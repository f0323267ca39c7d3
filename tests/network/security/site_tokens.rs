//! Site tokens, which are restricted by a selector, and tokens with the `metrics` or `forward` scope.

use crate::harness::apps::{self, wait_logs};
use crate::harness::process::{BINARY, Process, stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

/// The value of an instance argument, which no restricted token may see.
const HIDDEN_ARGUMENT: &str = "hunter2";
/// A sample request for every operation that accepts site tokens. `$NODE` is replaced by a worker's name.
pub(super) const CASES: &str = r#"
get /v1/openapi.json
put /v1/files
post /v1/dashboard/links {}
get /v1/nodes ?machines=true
get /v1/summary/nodes ?by=label:site
get /v1/problems ?by=site
post /v1/problems/ack {"kind":"records_lost"}
get /v1/tasks
get /v1/usage/tasks
get /v1/summary/tasks ?by=node
get /v1/instances
get /v1/summary/instances ?by=app
get /v1/events ?follow=false
get /v1/events/history
get /v1/data
get /v1/search ?text=r
get /v1/services
get /v1/apps/{app}/services/{service}
post /v1/apps/{app}/services/{service}/streams
get /v1/nodes/{node}
get /v1/nodes/{node}/settings
get /v1/tasks/{task}
get /v1/tasks/{task}/logs
get /v1/instances/{instance}
get /v1/instances/{instance}/logs
get /v1/nodes/{node}/requests/{id}
patch /v1/nodes/{node} {"state":"ready"}
patch /v1/nodes ?where=name=$NODE {"state":"ready"}
post /v1/nodes/{node}/request {"class":"echo"}
post /v1/nodes/{node}/streams
post /v1/nodes/{node}/shell
post /v1/tasks/{task}/exec
post /v1/requests {"nodes":["$NODE"],"app":"echo"}
post /v1/map ?request=web&node=$NODE
post /v1/exec {"nodes":["$NODE"],"command":["true"]}
post /v1/queue {"exec":{"nodes":["$NODE"],"command":["true"]}}
get /v1/queue
get /v1/queue/{id}
post /v1/queue/{id}/cancel
post /v1/files {"nodes":["$NODE"],"to":"$FILES/","name":"a","size":0,"mode":420}
post /v1/data/remove {"nodes":["$NODE"],"instance":"none"}
post /v1/data/restore {"nodes":["$NODE"],"instance":"none"}
post /v1/data/save {"node":"$NODE","instance":"web"}
post /v1/data/load {"node":"$NODE","instance":"web"}
get /v1/nodes/{node}/exports/{id}
delete /v1/nodes/{node}/exports/{id}
post /v1/tasks/{task}/services/{service}/restart
post /v1/tasks/{task}/stop
post /v1/tasks/{task}/restart/force
post /v1/tasks/{task}/restart"#;

/// Two workers: `ours` is at site `north`, and `theirs` only claims to be. Each runs `web` and an instance `NAME-only`.
struct Fixture {
    _workers: [Process; 2],
    single: SingleNode,
    /// The listener to which the workers allow `forward` to connect.
    port: TcpListener,
}

impl Fixture {
    fn start() -> Self {
        let single = SingleNode::start();
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let cli = single.cli();
        let dir = single.dir.path();
        fs::create_dir(dir.join("files")).unwrap();
        let number = port.local_addr().unwrap().port();
        let files = dir.join("files");
        let allowed = format!("[worker]\nexec = \"any\"\nforward = [{number}]\nfiles = [{files:?}]\n");
        let mut workers = ["ours", "theirs"].map(|name| {
            worker(&single, name, &single.wss_uri(), &allowed).with_env("LONGSHORE_NODE__LABELS", "site=north")
        });
        for worker in &mut workers {
            worker.start(&[]);
        }
        for worker in &workers {
            wait_responsive(&single, &worker.name);
        }
        cli.text(&["node", "label", "ours", "site=north"]);
        for (app, selector) in [("web", "role=worker"), ("ours-only", "name=ours"), ("theirs-only", "name=theirs")] {
            apps::write(&dir.join(app), app, "#!/bin/sh\nwhile :; do echo tick; sleep 1; done\n");
            let mut manifest = File::options().append(true).open(dir.join(app).join("app.toml")).unwrap();
            writeln!(manifest, "args.password = \"{HIDDEN_ARGUMENT}\"").unwrap();
            if app != "web" {
                // Nothing connects, so the port is only a declaration.
                let unused = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
                writeln!(manifest, "serves.http = {{ port = {unused}, allow = [\"ours-only\", \"theirs-only\"] }}")
                    .unwrap();
                writeln!(manifest, "uses.ours = {{ service = \"ours-only/http\", reach = \"cluster\" }}").unwrap();
            }
            cli.text(&["app", "deploy", dir.join(app).to_str().unwrap()]);
            cli.text(&["flow", "start", app, "--on", "all", "--where", selector, "--wait"]);
            wait_logs(&cli, &[app], "tick");
        }
        cli.text(&["exec", "--all", "--", "true"]);
        for name in ["ours", "theirs"] {
            cli.text(&["exec", "--queue", name, "--", "echo", name]);
        }
        Self { _workers: workers, single, port }
    }

    /// Creates an API token named `name` with `token create`, and returns the token.
    fn create_token(&self, name: &str, extra_args: &[&str]) -> String {
        self.single.cli().text(&[&["token", "create", name], extra_args].concat()).trim().to_owned()
    }

    /// Returns the base URL of the API over TCP.
    fn api(&self) -> String {
        format!("http://{}:8138", self.single.subnet.host(1))
    }

    /// Returns the name of the `web` task on this worker.
    fn task(&self, node: &str) -> String {
        format!("web-{}", self.single.cli().json(&["node", "show", node])["short_id"])
    }

    /// Sends an API request with `token`, and returns the status and body.
    fn call(&self, token: &str, (method, path): (&str, &str), body: &str) -> (u16, String) {
        let mut curl = Command::new("curl");
        curl.args([
            "-sg",
            "--noproxy",
            "*",
            "-m",
            "60",
            "-w",
            "%{http_code}",
            "-X",
            &method.to_uppercase(),
            "-d",
            body,
        ]);
        let output = curl.args(["--oauth2-bearer", token]).arg(self.api() + path).output().unwrap();
        let mut body = String::from_utf8_lossy(&output.stdout).into_owned();
        (body.split_off(body.len() - 3).parse().unwrap(), body)
    }

    /// Builds a CLI command from the words of `line`, authenticated with `token`.
    fn command(&self, token: &str, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.args(line.split(' ')).env("LONGSHORE_API", self.api()).env("LONGSHORE_TOKEN", token);
        command.current_dir(self.single.dir.path());
        command
    }

    /// Queues a command for a worker, with `token` if that covers the worker. Returns the entry's id.
    fn queue_for(&self, token: &str, node: &str) -> String {
        let id = match node {
            "ours" => self.command(token, "exec --queue ours -- true").output().unwrap().stdout,
            _ => self.single.cli().run(&["exec", "--queue", node, "--", "true"]).stdout,
        };
        String::from_utf8(id).unwrap().trim().to_owned()
    }

    /// Checks what a site's admin and reader can do with an entry that an unrestricted admin has queued for all workers.
    fn check_fleet_wide_entry(&self, admin: &str, reader: &str) {
        let cli = self.single.cli();
        let id = cli.text(&["exec", "--queue", "--all", "--", "echo", "for-admins"]);
        cli.text(&["queue", "show", id.trim(), "--wait", "--timeout", "2m"]);
        let path = format!("/v1/queue/{}", id.trim());
        let (_, entry) = self.call(admin, ("get", &path), "");
        assert!(entry.contains(r#""stdout":"for-admins"#) && entry.contains(r#""workers":1"#), "{entry}");
        assert!(!entry.contains("theirs"), "{entry}");
        for path in [&path, "/v1/queue", "/v1/events/history?kind=queue"] {
            let (_, body) = self.call(reader, ("get", path), "");
            assert!(body.contains(id.trim()) && !body.contains("for-admins") && !body.contains("theirs"), "{body}");
        }
        assert_eq!(self.call(admin, ("post", &format!("{path}/cancel")), "").0, 403);
    }

    /// Checks that `token` sees only its own site among the pending ones, and no message that could name a worker.
    fn check_pending_groups(&self, token: &str) {
        let cli = self.single.cli();
        cli.text(&["node", "label", "theirs", "site=south"]);
        cli.text(&["flow", "start", "web", "--name", "pairs", "--on", "2", "--per", "site"]);
        wait_for("one pending task at each site", || {
            let instance = cli.json(&["flow", "show", "pairs"]);
            let is_placed = instance["pending"] == 2 && instance["pending_groups"][1]["value"] == "south";
            if is_placed { Ok(()) } else { Err(instance.to_string()) }
        });
        let (_, body) = self.call(token, ("get", "/v1/instances/pairs"), "");
        assert!(!body.contains("south") && !body.contains("theirs"), "{body}");
        let instance: Value = serde_json::from_str(&body).unwrap();
        let group = &instance["pending_groups"][0];
        assert!(instance["pending"] == 1 && group["value"] == "north", "{body}");
        assert_eq!(group["reason"], group["reason_code"].as_str().unwrap().replace('_', " "));
    }

    /// Sends one request of `CASES` for each of the two workers, and checks that `token` can see only the worker
    /// `ours`. In `words`, one that starts with `?` is the query, and one that starts with `{` is the body.
    fn check_case(&self, token: &str, (method, path): (&str, &str), words: &[&str]) {
        let word = |first| words.iter().copied().find(|word| word.starts_with(first)).unwrap_or_default();
        let targets_node = path.contains('{') || words.concat().contains("$NODE");
        for node in ["theirs", "ours"] {
            let task = self.task(node);
            let files = self.single.dir.path().join("files");
            let fill = |text: &str| text.replace("$NODE", node).replace("$FILES", files.to_str().unwrap());
            let target = path.replace("{node}", node).replace("{task}", &task);
            let target = target.replace("{app}", &format!("{node}-only")).replace("{service}", "http");
            let target = target.replace("{instance}", &format!("{node}-only"));
            let id = if path.starts_with("/v1/queue/") { self.queue_for(token, node) } else { "1".repeat(26) };
            let target = target.replace("{id}", &id);
            let (status, body) = self.call(token, (method, &(target + &fill(word('?')))), &fill(word('{')));
            let context = format!("{method} {path} for {node}: {status} {body:.2000}");
            if targets_node && node == "theirs" {
                assert_eq!(status, 404, "{context}");
                continue;
            }
            if method == "get" && path.contains("/exports/") {
                assert!(status == 404 && body.contains("no such export"), "{context}");
                continue;
            }
            // curl does not request the protocol upgrade that these routes need.
            let is_upgrade = ["/streams", "/shell", "/map", "{task}/exec"].iter().any(|suffix| path.ends_with(suffix));
            let needs_project = path.ends_with("{service}/restart");
            assert_eq!(status, if is_upgrade || needs_project { 400 } else { 200 }, "{context}");
            assert!(["theirs", HIDDEN_ARGUMENT].iter().all(|hidden| !body.contains(hidden)), "{context}");
            let is_list = method == "get" && !targets_node;
            assert!(
                !is_list
                    || ["ours", r#""north":1"#, r#""workers":{"ready":1}"#, r#""openapi""#]
                        .iter()
                        .any(|own| body.contains(own)),
                "{context}"
            );
        }
    }
}

#[test]
fn every_route_enforces_token_restrictions() {
    let fixture = Fixture::start();
    let site = fixture.create_token("north", &["--scope", "admin", "--where", "site=north"]);
    let reader = fixture.create_token("reader", &["--scope", "read", "--where", "site=north"]);
    let metrics = fixture.create_token("prometheus", &["--scope", "metrics"]);
    let forward = fixture.create_token("tunnel", &["--scope", "forward"]);
    let operator = fixture.create_token("operator", &["--scope", "operate"]);
    let cases: Vec<Vec<&str>> = CASES.trim().lines().map(|line| line.split(' ').collect()).collect();
    let document: Value = serde_json::from_str(&fixture.call(&site, ("get", "/v1/openapi.json"), "").1).unwrap();
    let mut served = 0;
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let Some(scope) = operation["security"][0]["token"][0].as_str() else { continue };
            let call = |token| fixture.call(token, (method, &path.replace(['{', '}'], "")), "");
            let (status, body) = call(&metrics);
            assert_eq!(status, if path == "/metrics" { 200 } else { 403 }, "{method} {path}");
            assert!(!body.contains(HIDDEN_ARGUMENT), "{method} {path}");
            if path.ends_with("/streams") {
                assert_eq!((call(&forward).0, call(&operator).0), (404, 403), "{method} {path}");
            } else {
                assert_eq!(call(&forward).0, 403, "{method} {path}");
            }
            assert!(scope == "read" || call(&reader).0 == 403, "{method} {path}");
            if cases.iter().any(|case| case[..2] == [method, path]) {
                served += 1;
            } else {
                assert_eq!(call(&site).0, 403, "{method} {path} serves site tokens: add it to CASES");
            }
        }
    }
    assert_eq!(served, cases.len());
    for case in &cases {
        fixture.check_case(&site, (case[0], case[1]), &case[2..]);
    }
    fixture.check_fleet_wide_entry(&site, &reader);

    for path in ["/v1/nodes/ours", "/v1/nodes?where=site"] {
        assert_eq!(fixture.call(&site, ("patch", path), r#"{"labels":{"gpu":true}}"#).0, 403, "{path}");
    }
    let (_, web) = fixture.call(&site, ("get", "/v1/instances/web/logs"), "");
    assert!(web.contains("ours") && !web.contains("theirs"), "{web}");
    let (_, exec) = fixture.call(&site, ("get", "/v1/events/history?kind=exec"), "");
    assert_eq!(
        exec.matches("requested execution of `true` on ours\"").count(),
        2,
        "expected one fleet-wide and one site exec: {exec}"
    );
    assert_eq!(fixture.call(&site, ("post", "/v1/nodes/ours/request"), r#"{"class":"theirs-only"}"#).0, 404);
    assert_eq!(fixture.single.cli().json(&["task", "show", &fixture.task("theirs")])["state"], "running");
    for wrong in ["read --where name=ours", "read --where !site", "metrics --where site", "join --where site"] {
        let line = format!("token create wrong --scope {wrong}");
        assert_eq!(fixture.single.cli().run(&line.split(' ').collect::<Vec<_>>()).status.code(), Some(2), "{wrong}");
    }
    fixture.check_pending_groups(&site);
}

impl Fixture {
    /// Starts a command with `token`. Its output goes to the file `name`, and its errors to `name.err`.
    fn start_command(&self, token: &str, name: &str, line: &str) -> KillOnDrop {
        let [out, errors] =
            ["", ".err"].map(|suffix| File::create(self.single.dir.path().join(format!("{name}{suffix}"))).unwrap());
        KillOnDrop(self.command(token, line).stdin(Stdio::piped()).stdout(out).stderr(errors).spawn().unwrap())
    }

    /// Waits until the file `name` contains `part`, and returns its content.
    fn wait_text(&self, name: &str, part: &str) -> String {
        wait_for(&format!("'{part}' in {name}"), || {
            let text = fs::read_to_string(self.single.dir.path().join(name)).unwrap();
            if text.contains(part) { Ok(text) } else { Err(text) }
        })
    }
}

/// Kills the process when the test ends.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn commands_work_with_a_site_token_until_the_worker_leaves_the_site() {
    let fixture = Fixture::start();
    let site = fixture.create_token("north", &["--scope", "admin", "--where", "site=north"]);
    let dir = fixture.single.dir.path();
    fs::write(dir.join("note"), "hello\n").unwrap();
    let send = format!("file send note --all --to {}/files/", dir.display());
    let fetch = format!("file fetch ours {}/files/note copy", dir.display());
    let lines = "node list -o wide, node info --all, flow list, flow show web, task list, task logs web, data list, events, \
                 data save web ours web.tar, exec --all -- true, node standby --where site, node ready ours";
    for line in lines.split(", ").chain([send.as_str(), &fetch]) {
        let output = fixture.command(&site, line).output().unwrap();
        assert!(output.status.success() && !format!("{output:?}").contains("theirs"), "{line}: {output:?}");
    }
    assert_eq!(fs::read_to_string(dir.join("copy")).unwrap(), "hello\n");
    let output = fixture.command(&site, "data load theirs-only ours web.tar").output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    let output = fixture.command(&site, "flow stop web").output().unwrap();
    assert!(output.status.code() == Some(7) && stderr(&output).contains("site=north"), "{output:?}");

    let start = |name: &str, line: &str| fixture.start_command(&site, name, line);
    let wait_text = |name: &str, part: &str| fixture.wait_text(name, part);
    let _followers = [start("members", "cluster events -o json"), start("history", "events -f --kind node")];
    let logs = start("logs", "task logs web -f");
    let forward = start("port", &format!("forward ours {} --stdio", fixture.port.local_addr().unwrap().port()));
    fixture.port.set_nonblocking(true).unwrap();
    let (mut connection, _) =
        wait_for("the forwarded connection", || fixture.port.accept().map_err(|error| error.to_string()));
    connection.write_all(b"open").unwrap();
    for (name, part) in [("port", "open"), ("logs", "tick"), ("members", "ours"), ("history", "ours")] {
        assert!(!wait_text(name, part).contains("theirs"), "{name}");
    }

    fixture.single.cli().text(&["node", "label", "ours", "site=south"]);
    for mut command in [logs, forward] {
        let status =
            wait_for("the command to exit", || command.0.try_wait().unwrap().ok_or_else(|| "still running".to_owned()));
        assert_eq!(status.code(), Some(7));
    }
    for name in ["logs.err", "port.err"] {
        wait_text(name, "no longer matches the token's selector");
    }
    assert!(!connection.read(&mut [0]).is_ok_and(|read| read > 0));
    wait_text("members", r#""nodes":[]"#);
    fixture.single.cli().text(&["node", "label", "theirs", "site=north"]);
    wait_text("members", "theirs");
    assert!(!wait_text("history", "on theirs").contains("south"));

    let follow_note = format!("exec theirs -- tail -f {}/files/note", dir.display());
    let _streams = [start("logs", "task logs web -f"), start("exec", &follow_note)];
    let _forward = start("port", &format!("forward theirs {} --stdio", fixture.port.local_addr().unwrap().port()));
    let _connection = wait_for("the forwarded connection", || fixture.port.accept().map_err(|error| error.to_string()));
    wait_text("logs", "tick");
    wait_text("exec", "hello");
    fixture.single.cli().text(&["token", "revoke", "north"]);
    for name in ["logs.err", "exec.err", "port.err", "members.err", "history.err"] {
        assert!(!wait_text(name, "revoked").contains("stopped"), "{name}");
    }
}
