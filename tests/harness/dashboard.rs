//! A cluster with an app, links to its dashboard, and the audit of a page's accessibility.

use crate::harness::apps;
use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{BINARY, Cli, TaskReaper, wait_for};
use longshore_testkit::or_skip;
use serde_json::json;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// Text that looks like HTML, which the dashboard must display literally.
pub(crate) const MARKUP: &str = "<b>grüß</b><script>alert(1)</script>&lt";
/// Selects the headlines of the overview's problems, except those about the test machine's own disk.
pub(crate) const PROBLEMS: &str = "#problems li:not([data-kind^=disk_]) .state";
/// Selects the headlines of the overview's problems that are about offline workers.
pub(crate) const OFFLINE_WORKERS: &str = "#problems [data-kind=worker_offline] .state";

/// A `longshore dev` process that is killed when dropped.
pub(crate) struct Dev {
    process: Child,
    _task_reaper: TaskReaper,
    dir: TempDir,
}

impl Dev {
    pub(crate) fn start(options: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = File::create(dir.path().join("log")).unwrap();
        let mut command = Command::new(BINARY);
        command.args(["dev", "--data"]).arg(dir.path().join("data")).args(options).stdin(Stdio::null());
        let process = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Self { process, _task_reaper: TaskReaper(dir.path().to_owned()), dir }
    }

    /// Returns the sign-in link, which must be the first line of the output.
    pub(crate) fn link(&self) -> String {
        let first = wait_for("the first line", || {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
            Ok(log.split_once('\n').ok_or("")?.0.to_owned())
        });
        first.strip_prefix("Dashboard: ").expect(&first).to_owned()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Starts three control nodes, and runs the app `shop` as [`start_shop`] does.
pub(crate) fn start_cluster(greeting: &str) -> Cluster {
    start_shop(Cluster::prepare(0, Reachability::All), greeting, &[])
}

/// Starts the control nodes of `cluster`, and two workers that allow any `exec` command. Both workers run version 1 of
/// the app `shop`, which prints `greeting`. `options` are passed to `flow start`.
pub(crate) fn start_shop(mut cluster: Cluster, greeting: &str, options: &[&str]) -> Cluster {
    cluster.start_controls();
    for name in ["worker-1", "worker-2"] {
        let sections = "name = \"test\"\ndiscovery = [\"longshore://cluster.test\"]\n[worker]\nexec = \"any\"";
        let mut worker = cluster.worker(name, "worker.secret", sections);
        worker.start(&[]);
        cluster.workers.push(worker);
    }
    cluster.wait_workers_ready();
    deploy(&cluster, "first", greeting);
    cluster.cli(0).text(&[&["flow", "start", "shop", "--wait"], options].concat());
    cluster
}

/// Deploys a version of the app `shop` that prints `greeting`, from a new directory `dir_name`.
pub(crate) fn deploy(cluster: &Cluster, dir_name: &str, greeting: &str) {
    let app_dir = cluster.dir.path().join(dir_name);
    apps::write(&app_dir, "shop", &format!("#!/bin/sh\necho '{greeting}'\nexec sleep 600\n"));
    cluster.cli(0).text(&["app", "deploy", app_dir.to_str().unwrap()]);
}

/// Deploys an app that runs `script` before it sleeps. `settings` are added to its flow.
pub(crate) fn deploy_script(cluster: &Cluster, app: &str, script: &str, settings: &str) {
    let parent = tempfile::tempdir_in(cluster.dir.path()).unwrap();
    let dir = parent.path().join(app);
    apps::write(&dir, app, &format!("#!/bin/sh\n{script}\nexec sleep 600\n"));
    let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), format!("{manifest}{settings}\n")).unwrap();
    cluster.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
}

/// Opens a sign-in link in a new window, and waits until the page is live.
pub(crate) fn open_live<'a>(browser: &'a Browser, link: &str) -> Page<'a> {
    let page = browser.open(link);
    page.wait_texts("#contact", &["Live"]);
    page
}

/// Signs a page in with a new token, which has the given name and further arguments of `token create`.
pub(crate) fn sign_in_as(page: &Page<'_>, cluster: &Cluster, name: &str, arguments: &[&str]) {
    let link = link_with_token(cluster, &[&[name], arguments].concat());
    page.navigate(&link[link.find('#').unwrap()..]);
    page.wait_script(&format!("return document.querySelector('#who')?.textContent.startsWith('{name} ')"));
}

/// Creates a dashboard sign-in link over the control node's Unix socket, and returns its URL.
pub(crate) fn link(cluster: &Cluster) -> String {
    cluster.cli(0).text(&["dashboard"]).trim().to_owned()
}

/// Creates a sign-in link with a new token that is named after its scope.
pub(crate) fn link_with_scope(cluster: &Cluster, scope: &str) -> String {
    link_with_token(cluster, &[scope, "--scope", scope])
}

/// Creates a sign-in link over TCP, with a new token. `arguments` are passed to `token create`.
pub(crate) fn link_with_token(cluster: &Cluster, arguments: &[&str]) -> String {
    let file = cluster.dir.path().join("token");
    fs::write(&file, cluster.cli(0).text(&[&["token", "create"], arguments].concat())).unwrap();
    let remote = Cli::new(&format!("http://{}:8138", cluster.subnet.host(1)));
    remote.text(&["--token-file", file.to_str().unwrap(), "dashboard"]).trim().to_owned()
}

/// Returns the source of axe-core, or `None` if it is not installed, in which case the test is skipped.
pub(crate) fn axe_script() -> Option<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/javascript-tools/node_modules/axe-core/axe.min.js");
    or_skip(fs::read_to_string(path).map_err(|_| "axe-core, which .ci/javascript installs"))
}

/// Asserts that the page has no axe accessibility violations or horizontal overflow. Saves screenshots if enabled.
pub(crate) fn audit_page(page: &Page<'_>, name: &str) {
    let screenshot_dir = std::env::var_os("LONGSHORE_SCREENSHOTS");
    let variants = [("dark", 400), ("light", 1600), ("light", 400), ("dark", 1600)];
    for (theme, width) in &variants[..if screenshot_dir.is_some() { 4 } else { 2 }] {
        page.emulate(theme, *width);
        let violations = page.run(
            "return axe.run({resultTypes: ['violations']}).then(({violations}) =>
               violations.flatMap(({id, nodes}) => nodes.map(({html}) => `${id}: ${html}`)))",
        );
        assert_eq!(violations, json!([]), "{name}, {theme}, {width}");
        let overflow_script =
            "return [...document.querySelectorAll('html, .panel')].some((e) => e.scrollWidth > e.clientWidth)";
        assert_eq!(page.run(overflow_script), false, "{name} is wider than {width}");
        if let Some(dir) = &screenshot_dir {
            fs::write(Path::new(dir).join(format!("{name}-{theme}-{width}.png")), page.screenshot()).unwrap();
        }
    }
}
