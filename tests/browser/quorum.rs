//! Chromium on a control node that has lost its quorum.

use crate::harness::browser::Browser;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::dashboard::link;
use crate::harness::process::wait_for;

fn wait_quorum_lost(cluster: &Cluster) {
    wait_for("the loss of the quorum", || {
        let status = cluster.cli(0).get("/v1/problems")?;
        if status["quorum"] == false { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn without_a_quorum_one_can_sign_in_and_read_and_a_change_waits_for_its_return() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::start(0, Reachability::All);
    cluster.cli(0).text(&["kv", "put", "price", "1"]);
    // This node must have applied the write before it is alone.
    cluster.cli(0).text(&["kv", "get", "price"]);
    cluster.controls[1].kill();
    cluster.controls[2].kill();
    wait_quorum_lost(&cluster);

    let page = browser.open(&link(&cluster));
    page.wait_texts("#contact, .banner strong", &["No quorum", "The cluster has no quorum."]);
    page.wait_script("return document.querySelector('#problems [data-kind=no_quorum] .bad') !== null");
    page.navigate("#/keys?key=price");
    page.wait_texts("main.stale #value pre", &["1"]);
    page.click(".heading button", "Edit");
    page.type_into("dialog textarea", "\u{e010}0");
    page.wait_script("return document.querySelector('dialog .error')?.textContent.endsWith('Trying again…')");
    page.wait_texts("dialog button:disabled", &["Save"]);

    cluster.controls[1].start(&[]);
    cluster.controls[2].start(&[]);
    cluster.wait_voters();
    page.wait_texts("#contact, .banner", &["Live"]);
    page.click("dialog[open] button:enabled", "Save");
    page.wait_texts("dialog, #value pre", &["10"]);
}
