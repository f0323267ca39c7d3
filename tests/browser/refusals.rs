//! Dangers in Chromium: what a dialog says before an action, and how it accepts a refusal.

use crate::harness::browser::Browser;
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{audit_page, axe_script, link, start_shop};

#[test]
fn the_page_names_the_last_working_task_and_stops_it_only_after_a_second_confirmation() {
    let Some(axe) = axe_script() else { return };
    let Some(browser) = Browser::start() else { return };
    let cluster = start_shop(Cluster::prepare_single(0), "open", &["--min-ready=1s"]);
    let cli = cluster.cli(0);
    cli.text(&["node", "label", "--where", "role=worker", "site=ulm"]);
    cli.text(&["task", "stop", "shop@worker-2"]);
    let page = browser.open(&link(&cluster));
    page.wait_texts("#contact", &["Live"]);
    page.run(&axe);
    page.navigate("#/nodes/worker-1");
    let danger = "This stops the last working task of shop in ulm.";

    page.click("#tasks button", "Restart");
    page.wait_texts("dialog .error", &[danger]);
    page.click("dialog[open] button", "Cancel");
    page.wait_texts("dialog", &[]);

    page.click(".heading button", "Drain");
    page.wait_texts("dialog .error", &[danger]);
    page.click("dialog[open] button:enabled", "Drain");
    page.wait_texts("dialog .banner p", &[danger]);
    page.wait_texts("dialog :focus", &["Cancel"]);
    audit_page(&page, "refusal");
    assert_eq!(cli.json(&["node", "show", "worker-1"])["wanted"], "ready");
    page.click("dialog[open] button:enabled", "Drain anyway");
    page.wait_texts("dialog", &[]);
    assert_eq!(cli.json(&["node", "show", "worker-1"])["wanted"], "drained");
}
