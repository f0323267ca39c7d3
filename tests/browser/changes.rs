//! Canaries, windows, rollbacks and failed changes in Chromium.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{
    MARKUP, OFFLINE_WORKERS, PROBLEMS, audit_page, axe_script, link, link_with_scope, link_with_token, start_shop,
};
use crate::harness::{apps, secrets};
use serde_json::json;
use std::fs;

/// The CSS selector for the title, state and buttons in the header of the dashboard's rollout section.
const ROLLOUT_HEADER: &str = "#rollout header :is(h2, .state, button)";
/// The CSS selector for the labels and values of the planned change that a confirmation dialog shows.
const PLAN: &str = "dialog :is(dt, dd)";

/// Deploys a version of `shop` that runs `script` before it sleeps. `settings` are added to its flow.
fn deploy(cluster: &Cluster, dir_name: &str, script: &str, settings: &str) {
    let dir = cluster.dir.path().join(dir_name);
    apps::write(&dir, "shop", &format!("#!/bin/sh\n{script}\nexec sleep 600\n"));
    let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), format!("{manifest}env.WORKER = '{{{{ node.name }}}}'\n{settings}\n")).unwrap();
    cluster.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
}

/// Confirms the open dialog once it shows the plan.
fn confirm(page: &Page<'_>, label: &str) {
    page.click("dialog[open] button:enabled", label);
    page.wait_texts("dialog", &[]);
}

/// Waits until an element that matches `selector` contains `part`.
fn wait_containing(page: &Page<'_>, selector: &str, part: &str) {
    let (selector, part) = (json!(selector), json!(part));
    page.wait_script(&format!(
        "return [...document.querySelectorAll({selector})].some((each) => each.textContent.includes({part}))"
    ));
}

/// Signs in, and loads axe-core into the page.
fn open_for_audit<'a>(browser: &'a Browser, cluster: &Cluster, axe: &str) -> Page<'a> {
    let page = browser.open(&link(cluster));
    page.wait_texts("#contact", &["Live"]);
    page.run(axe);
    page
}

#[test]
fn the_page_promotes_a_canary_overrides_a_window_and_previews_rollbacks() {
    let Some(axe) = axe_script() else { return };
    let Some(browser) = Browser::start() else { return };
    let cluster = start_shop(Cluster::prepare_single(0), "version one", &["--min-ready=1s"]);
    let cli = cluster.cli(0);
    secrets::put(&cli, &["shop/db"], "leaked");
    deploy(&cluster, "second", "echo \"$DB\"", "args.greeting = ''\nsecrets = ['db']\nenv.DB = '{{ secrets.db }}'");
    // The window is open for one second in four years.
    cli.text(&["flow", "update", "shop", "--window", "0 0 29 2 *", "--window-length", "1s"]);
    let greeting = format!("greeting={MARKUP}");
    cli.text(&["flow", "update", "shop", "--app-version=2", "--arg", &greeting, "--canary=name=worker-1"]);

    cli.text(&["node", "label", "worker-1", "site=koeln"]);
    let site_token = ["koeln", "--scope", "admin", "--where", "site=koeln"];
    for limited_link in [link_with_scope(&cluster, "read"), link_with_token(&cluster, &site_token)] {
        let page = browser.open(&limited_link);
        page.click(PROBLEMS, "shop: the rollout of version 2 is waiting for promotion");
        page.wait_texts(ROLLOUT_HEADER, &["Rollout of version 2", "waiting for promotion"]);
        page.wait_texts(".heading button", &[]);
    }

    let page = open_for_audit(&browser, &cluster, &axe);
    page.navigate("#/instances/shop");
    page.click("#rollout button", "Promote");
    page.wait_texts("dialog dd .detail", &["worker-2"]);
    audit_page(&page, "promote");
    confirm(&page, "Promote");
    page.wait_texts(ROLLOUT_HEADER, &["Rollout of version 2", "waiting for window", "Switch now"]);
    wait_containing(&page, "#tasks .change", "version 2 waits for the window at 20");
    page.wait_texts("#tasks .number .detail", &["wants 2"]);
    audit_page(&page, "window");
    page.click("#rollout button", "Switch now");
    page.wait_texts("dialog dd .detail", &["worker-2"]);
    confirm(&page, "Switch now");
    page.wait_texts(ROLLOUT_HEADER, &["Rollout of version 2", "complete"]);

    page.click(".heading button", "Roll back");
    let arguments = format!("greeting: \"{MARKUP}\" → (default)");
    page.wait_texts(PLAN, &["Version", "2 → 1", "Arguments", &arguments, "Restarts", "2 tasksworker-1, worker-2"]);
    page.wait_texts("dialog :is(.banner, b, script)", &[]);
    audit_page(&page, "rollback");
    roll_back_a_secret(&page, &cluster);
}

/// Replaces a secret while the dialog shows the rollback of a version. The click must not withdraw the new value
/// before the dialog has warned of that.
fn roll_back_a_secret(page: &Page<'_>, cluster: &Cluster) {
    let cli = cluster.cli(0);
    secrets::put(&cli, &["shop/db"], "fresh");
    page.wait_texts("#secret-rollout header :is(h2, .state)", &["Rollout of secret shop/db", "complete"]);
    page.click("dialog[open] button", "Roll back");
    wait_containing(page, "dialog .error", "Not done. Something has changed");
    page.wait_texts("dialog .banner strong", &["This brings back an older value of the secret shop/db."]);
    page.wait_texts(
        "dialog dd",
        &["2 (unchanged)", "unchanged", "shop/db: older value for 2 tasks", "2 tasksworker-1, worker-2"],
    );
    assert_eq!(cli.json(&["flow", "show", "shop"])["upgrade"]["secret_operation"], "put");
    audit_page(page, "rollback-secret");

    page.click("dialog[open] button:enabled", "Roll back");
    confirm(page, "Roll back anyway");
    page.wait_texts("#tasks .change", &["older value of shop/db"; 2]);
    page.wait_texts("#outdated-secrets .state", &["2 tasks have an older value of secret shop/db"]);
    audit_page(page, "older-secret");
    page.navigate("#/");
    page.wait_texts(PROBLEMS, &["shop: 2 tasks with an older value of secret shop/db"]);
}

#[test]
fn the_page_shows_failed_changes_and_opens_the_failed_tasks_log() {
    let Some(axe) = axe_script() else { return };
    let Some(browser) = Browser::start() else { return };
    let mut cluster = start_shop(Cluster::prepare_single(0), "version one", &["--min-ready=3s"]);
    let cli = cluster.cli(0);
    let page = open_for_audit(&browser, &cluster, &axe);

    // Version 2 needs a label that worker-2 lacks.
    cli.text(&["node", "label", "worker-1", "printer=lp0"]);
    deploy(&cluster, "second", "", "env.PRINTER = '{{ labels.printer }}'");
    cli.text(&["flow", "upgrade", "shop", "--batch=2", "--detach"]);
    page.navigate("#/instances/shop");
    page.wait_texts(ROLLOUT_HEADER, &["Rollout of version 2", "failed"]);
    page.wait_texts("#tasks .change .bad, #logs h2", &["cannot prepare version 2", "Logs of shop on worker-2"]);
    wait_containing(&page, "#failed-changes .detail", "printer");
    audit_page(&page, "prepare-failed");
    page.click(".heading button", "Roll back");
    confirm(&page, "Roll back");
    page.wait_texts(ROLLOUT_HEADER, &["Rollout of version 1", "complete"]);

    // worker-2 misses a version that crashes there, and goes back when it returns.
    deploy(&cluster, "third", &format!("[ $WORKER = worker-1 ] || {{ echo '{MARKUP}'; exit 7; }}"), "");
    page.navigate("#/");
    cluster.workers[1].kill();
    page.wait_texts(OFFLINE_WORKERS, &["worker-2 is not connected"]);
    cli.text(&["flow", "upgrade", "shop", "--auto-rollback"]);
    cluster.workers[1].start(&[]);
    page.wait_texts(PROBLEMS, &["shop: 1 task went back to version 1"]);
    audit_page(&page, "overview-went-back");
    page.click(PROBLEMS, "shop: 1 task went back to version 1");
    page.wait_texts("#tasks .change .state, #logs h2", &["went back from version 3", "Logs of shop on worker-2"]);
    wait_containing(&page, "#logs .line", MARKUP);
    page.wait_texts("main :is(b, script)", &[]);
    audit_page(&page, "went-back");
    page.click("#failed-changes button", "Retry");
    page.wait_texts("dialog dd .detail", &["worker-2"]);
    // A toast may disappear between two polls on a busy machine, so the page records it.
    page.run(
        "window.toasts = '';
         const record = () => (toasts += document.querySelector('.toast').textContent);
         new MutationObserver(record).observe(document.body, {subtree: true, childList: true, characterData: true})",
    );
    confirm(&page, "Retry");
    page.wait_script("return toasts.includes('Retrying version 3 of shop.')");

    check_download(&page);
}

/// Adds a download to the API's responses: a real one would need a slow link.
fn check_download(page: &Page<'_>) {
    page.run(
        "const original = fetch;
         const change = {phase: 'downloading', bytes: 3 << 20, size: 16 << 20, bytes_per_second: 64 << 10};
         window.fetch = async (url, options) => {
           const response = await original(url, options);
           const fields = {tasks: {change, frozen: true, version: 2, wanted_version: 3}}[/v1.(\\w+)\\?/.exec(url)?.[1]];
           if (!fields) return response;
           const [first, ...rest] = await response.json();
           return Response.json([{...first, ...fields}, ...rest]);
         };",
    );
    page.wait_texts("#tasks tr:first-child .change .state", &["downloading version 3: 3.0 MiB of 16 MiB at 64 KiB/s"]);
    page.wait_texts("#tasks .tag", &["frozen"]);
    audit_page(page, "download");
}
