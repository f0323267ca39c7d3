//! The search box, dialogs and the keyboard's focus in Chromium.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{link, open_live};

#[test]
fn controls_keep_text_and_focus_and_dialogs_are_no_dead_end() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start_single(1);
    let page = open_live(&browser, &link(&cluster));
    check_typing_after_clearing(&page);
    check_plan_is_retried(&page);
    check_focus_after_actions(&page);
    check_back_closes_a_dialog(&page);
}

fn check_typing_after_clearing(page: &Page<'_>) {
    // Leaving a later page also moves the focus.
    page.navigate("#/events?where=edge&after=1000");
    page.wait_script("return document.querySelector('#search')?.value === 'edge'");
    // A new window has no focus until it is clicked.
    page.click("h1", "Events");
    // One script does both, so that the typing precedes the change of the URL on any machine.
    page.run(
        "const box = document.querySelector('#search');
         box.focus();
         box.select();
         document.execCommand('delete');
         document.execCommand('insertText', false, 'name=');",
    );
    page.wait_script("return location.hash === '#/events' && !document.querySelector('.loading, .heading .muted')");
    page.type_into("#search:focus", "worker-1\n");
    page.wait_script("return location.hash === '#/events?where=name%3Dworker-1'");
}

fn check_plan_is_retried(page: &Page<'_>) {
    page.navigate("#/nodes/worker-1");
    page.wait_texts("#labels button", &["Set"]);
    page.run(
        "const original = fetch;
         window.timesOut = true;
         window.fetch = (url, options) =>
           timesOut && url.includes('plans/') ? Promise.reject(new DOMException('', 'TimeoutError')) : original(url, options);",
    );
    page.type_into("#labels input", "rack=7\n");
    page.wait_texts("dialog :is(.error, :disabled)", &["The control node does not respond. Trying again…", "Set"]);
    page.run("timesOut = false");
    page.click("dialog[open] button:enabled", "Set");
    page.wait_texts("dialog, #labels td button", &["Remove"]);
}

fn check_focus_after_actions(page: &Page<'_>) {
    page.click("#labels button", "Remove");
    page.click("dialog[open] button", "Cancel");
    page.wait_texts("dialog, :focus", &["Remove"]);

    // Both actions remove their own button.
    page.click("#labels button", "Remove");
    page.click("dialog[open] button:enabled", "Remove");
    page.wait_texts("dialog, #labels:focus h2", &["Labels"]);
    page.click(".heading button", "Standby");
    page.click("dialog[open] button:enabled", "Standby");
    page.wait_texts("dialog, .heading :focus-within button", &["Make ready", "Drain"]);
}

fn check_back_closes_a_dialog(page: &Page<'_>) {
    page.click(".heading button", "Drain");
    page.wait_texts("dialog h2", &["Drain worker-1?"]);
    page.run("history.back()");
    page.wait_texts("h1, dialog", &["Events"]);
}
