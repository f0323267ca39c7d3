//! Operating a cluster from Chromium: commands, rollouts, and failures while the page is open.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{Dev, OFFLINE_WORKERS, PROBLEMS, deploy, link, start_cluster};

/// Clicks an action button, and then confirms the action in its dialog.
fn click_and_confirm(page: &Page<'_>, label: &str) {
    page.click(".heading button", label);
    // The button is disabled until the dialog has loaded its plan.
    page.click("dialog[open] button:enabled", label);
    page.wait_texts("dialog", &[]);
}

/// Waits until nothing on the page has the colour of a healthy state.
fn wait_no_healthy_colour(page: &Page<'_>) {
    page.wait_script(
        "const tone = (each, name) => getComputedStyle(each).getPropertyValue(name);
         return [...document.querySelectorAll('.ok')].every((each) => tone(each, '--tone') === tone(each, '--idle'))",
    );
}

#[test]
fn the_page_operates_the_cluster_and_shows_failures_live() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = start_cluster("version one");
    let page = browser.open(&link(&cluster));
    page.wait_script("return document.querySelector('.all-clear .ok, #problems [data-kind^=disk_]') !== null");
    page.wait_texts(PROBLEMS, &[]);
    page.wait_script("return location.hash === '#/'");

    // Keyboard navigation: `/` focuses the selector box.
    page.type_into("main", "/");
    page.type_into(":focus", "name=(\n");
    page.wait_script("return document.querySelector('[aria-invalid=true]') !== null");
    page.type_into(":focus", &format!("{}worker-1\n", "\u{e003}".repeat(6)));
    page.wait_texts("h1, td a", &["Search", "worker-1"]);
    page.navigate("#/");
    page.type_into("#search", "name=worker-1\n");
    page.wait_texts("#fleet .legend", &["1 ready"]);
    page.click("#fleet .tile strong", "edge");
    page.wait_texts("td a", &["worker-1"]);
    page.click("td a", "worker-1");
    page.wait_texts("#logs .stdout span", &["version one"]);
    page.wait_texts("#data td:first-child", &["shop"]);
    page.type_into("#exec input", "sh -c 'echo $((6 * 7)); exit 3'\n");
    page.click("dialog[open] button", "Run");
    page.wait_texts("#exec .output, #exec .bad", &["42\n", "Exit code 3"]);
    page.wait_texts("dialog", &[]);
    page.type_into("#exec input", " \"open\n");
    page.wait_texts("#exec :is(.output, .note)", &["A quote is not closed."]);

    deploy(&cluster, "second", "version two");
    page.click("#tasks a", "shop");
    click_and_confirm(&page, "Upgrade");
    page.wait_texts("#rollout :is(h2, .state, strong)", &["Rollout of version 2", "running", "1"]);
    click_and_confirm(&page, "Roll back");
    page.wait_texts("#rollout :is(h2, .state, strong)", &["Rollout of version 1", "complete", "2"]);
    let tasks = cluster.cli(0).json(&["task", "list"]);
    assert!(tasks.as_array().unwrap().iter().all(|task| task["version"] == 1), "{tasks}");

    page.click("#tasks a", "worker-1");
    page.click(".heading button", "Drain");
    page.click("dialog[open] button", "Cancel");
    page.wait_texts("dialog", &[]);
    assert_eq!(cluster.cli(0).json(&["node", "show", "worker-1"])["wanted"], "ready");
    click_and_confirm(&page, "Drain");
    page.wait_texts("#state", &["stopped (drained)"]);
    page.wait_script("return /^(?!.*in use).*(shop|No app)/s.test(document.querySelector('#data').textContent)");

    page.navigate("#/");
    page.wait_texts("#fleet .legend .state", &["1 ready", "1 stopped"]);
    cluster.workers[1].kill();
    page.wait_texts("#fleet .legend .state", &["1 stopped", "1 not connected"]);
    page.wait_texts(OFFLINE_WORKERS, &["worker-2 is not connected"]);
    page.navigate("#/nodes/worker-2");
    for (button, action) in [("Restart", "restart"), ("Drain", "drain")] {
        page.click("main button", button);
        page.wait_texts(
            "dialog .error",
            &[&format!("worker-2 is offline: the {action} takes effect when it reconnects.")],
        );
        page.click("dialog[open] button", "Cancel");
        page.wait_texts("dialog", &[]);
    }
    page.navigate("#/");
    check_control_node_failures(&page, &mut cluster);
}

/// The page reports a lost quorum, then lost contact, and recovers when the control nodes restart.
fn check_control_node_failures(page: &Page<'_>, cluster: &mut Cluster) {
    cluster.controls[1].kill();
    cluster.controls[2].kill();
    page.wait_texts("#contact, .banner strong", &["No quorum", "The cluster has no quorum."]);
    page.wait_texts(".total:last-child .legend .state", &["1 connected", "2 unknown"]);
    wait_no_healthy_colour(page);
    cluster.controls[0].kill();
    page.wait_texts("#contact", &["No contact"]);
    wait_no_healthy_colour(page);
    for control in &mut cluster.controls {
        control.start(&[]);
    }
    page.wait_texts("#contact, .banner", &["Live"]);
}

#[test]
fn dev_prints_a_single_use_link_as_its_first_line() {
    let Some(browser) = Browser::start() else { return };
    let dev = Dev::start(&[]);
    let page = browser.open(&dev.link());
    page.wait_texts("#fleet .legend", &["2 ready"]);
    page.click("button", "Sign out");
    browser
        .open(&dev.link())
        .wait_texts("h1, [role=alert]", &["Sign in", "This sign-in link was already used, or has expired."]);
}
