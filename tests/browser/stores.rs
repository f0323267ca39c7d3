//! Keys and topics in Chromium.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{audit_page, axe_script, link, open_live};
use crate::harness::http;
use crate::harness::process::Cli;

#[test]
fn the_page_shows_keys_and_records_as_they_are() {
    let Some(axe) = axe_script() else { return };
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start_single(0);
    let page = open_live(&browser, &link(&cluster));
    page.run(&axe);
    check_blanks(&page, &cluster.cli(0));
    check_conflicts(&page, &cluster.cli(0));
    check_newest_records(&page, &cluster);
}

fn check_blanks(page: &Page<'_>, cli: &Cli) {
    for key in [" a b", "a  b", "a b", "a b ", "a\u{a0}b"] {
        cli.text(&["kv", "put", key, "old"]);
    }
    page.navigate("#/keys");
    page.wait_texts("#keys td a", &["␣a b", "a␣␣b", "a b", "a b␣", r"a\u{a0}b"]);
    page.click("#keys a", "a b␣");
    page.wait_texts("h1, #value pre", &["a b␣", "old"]);
}

fn check_conflicts(page: &Page<'_>, cli: &Cli) {
    page.click(".heading button", "Edit");
    page.wait_texts("dialog button:enabled", &["Cancel", "Save"]);
    page.type_into("dialog textarea", "\u{e010} and mine");
    cli.text(&["kv", "put", "a b ", "theirs"]);
    page.click("dialog[open] button:enabled", "Save");
    page.wait_texts("dialog :is(pre, .error)", &["theirs", "Not done. The key has changed since it was loaded."]);
    audit_page(page, "conflict");

    cli.text(&["kv", "delete", "a b "]);
    page.click("dialog[open] button:enabled", "Save");
    page.wait_texts("dialog .banner", &["The key has been deleted meanwhile."]);
    page.click("dialog[open] button:enabled", "Save");
    page.wait_texts("dialog, #value pre", &["old and mine"]);
}

fn append(cluster: &Cluster, partition: &str, value: &str) {
    let path = format!("/v1/topics/orders/records?partition={partition}");
    http::call(cluster.socket(0), "POST", &path, value.as_bytes()).unwrap().success_json().unwrap();
}

fn check_newest_records(page: &Page<'_>, cluster: &Cluster) {
    cluster.cli(0).text(&["topic", "create", "orders", "--partitions", "12"]);
    // More partitions have records than the page lists records.
    for partition in ["0", "11", "10", "9", "8", "7", "6", "5", "4", "3", "2", "3"] {
        append(cluster, partition, partition);
    }
    page.navigate("#/topics/orders");
    page.wait_texts("#records .value", &["3", "2", "3", "4", "5", "6", "7", "8", "9", "10"]);

    let long = "x".repeat(301);
    append(cluster, "0", &long);
    page.click("main a", "Partition 0");
    page.wait_texts("#records header :is(h2, a)", &["Newest records of partition 0", "All partitions"]);
    page.click("#records button", "Show all");
    page.wait_texts("#records .value", &[&long, "0"]);
    audit_page(page, "records");
}
