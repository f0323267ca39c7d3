//! Renders every view in Chromium, with data that looks like HTML markup.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{
    MARKUP, OFFLINE_WORKERS, audit_page, axe_script, link, link_with_scope, link_with_token, start_cluster,
};
use crate::harness::http;
use serde_json::json;

/// Each view's URL fragment, and the selector of the element in which the markup must appear as text.
const VIEWS: [(&str, Option<&str>); 14] = [
    ("#/?by=note", Some("#fleet")),
    ("#/nodes", Some(".chips")),
    ("#/nodes/worker-1", Some("#logs")),
    ("#/instances", None),
    ("#/instances/shop", Some("#logs")),
    ("#/tasks", None),
    ("#/queue", Some("#queue")),
    ("#/events?kind=node", Some("#events")),
    ("#/search?text=o", Some("#found-labels")),
    ("#/topics", None),
    ("#/topics/orders", Some("#records")),
    ("#/keys?key=plain", Some("#value")),
    ("#/keys", Some("#keys td:first-child")),
    ("#/control", None),
];

/// Starts a cluster whose labels, keys, task output and events contain `MARKUP`.
fn start_cluster_with_markup() -> Cluster {
    let cluster = start_cluster(MARKUP);
    let cli = cluster.cli(0);
    cli.text(&["node", "label", "worker-1", &format!("note={MARKUP}")]);
    cli.text(&["exec", "--queue", "--all", "--", &format!("/{MARKUP}/run")]);
    cli.text(&["kv", "put", MARKUP, "value"]);
    cli.text(&["kv", "put", "plain", MARKUP]);
    cli.text(&["topic", "create", "orders"]);
    cli.text(&["topic", "append", "orders", "--key", MARKUP, MARKUP]);
    http::call(cluster.socket(0), "PUT", "/v1/topics/orders/groups/billing", b"{}").unwrap().success_json().unwrap();
    cluster
}

/// Opens an entry of `VIEWS`, and waits until it has loaded and its element, if any, shows `MARKUP` as text.
fn open_view(page: &Page<'_>, (fragment, selector): (&str, Option<&str>)) {
    page.navigate(fragment);
    page.wait_script("return document.querySelector('.panel') && !document.querySelector('.loading, .error') && true");
    if let Some(selector) = selector {
        let selector = json!(selector);
        let markup = json!(MARKUP);
        page.wait_script(&format!(
            "return [...document.querySelectorAll({selector})].some((each) => each.textContent.includes({markup}))"
        ));
    }
}

#[test]
fn markup_is_escaped_and_the_page_reflects_the_tokens_scope() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = start_cluster_with_markup();
    let page = browser.open(&link_with_scope(&cluster, "read"));
    page.wait_texts("#who", &["read · read-only"]);
    for view in VIEWS {
        open_view(&page, view);
        page.wait_texts("main :is(b, script, button:not(#logs *, #usage *), #exec)", &[]);
    }
    page.navigate("#/topics");
    page.wait_texts("#topics .state", &["1 behind"]);
    page.navigate("#/events?after=abc");
    page.wait_texts("#events .error code", &["after"]);
    let tidy_script = "return import('./app.js').then(({modules: {'format.js': {tidyLegacyText}}}) =>
        ['a ended: ended with code 7', 'b: its last run: ended with code 7'].map(tidyLegacyText))";
    assert_eq!(page.run(tidy_script), json!(["a ended with code 7", "b: its last run ended with code 7"]));
    page.navigate("#/?by=note");
    page.click("#fleet .tile strong", MARKUP);
    page.wait_texts("td a", &["worker-1"]);
    page.wait_script("try { document.body.innerHTML = '<b>'; return false } catch { return true }");

    cluster.cli(0).text(&["token", "revoke", "read"]);
    let revoked_message = "This dashboard session is no longer valid, because its token was revoked or has expired.";
    page.wait_texts("h1, [role=alert]", &["Sign in", revoked_message]);

    let earlier_tab = edit_a_key(&browser, &cluster);

    let page = browser.open(&link_with_token(&cluster, &["shop", "--scope", "admin", "--where", "note"]));
    page.wait_texts("#contact, .figure", &["Live", "1 of 1 ready", "1 of 1 running"]);
    page.wait_texts("nav a", &["Overview", "Nodes", "Instances", "Tasks", "Services", "Queue", "Events"]);
    earlier_tab.wait_texts(".banner strong", &["This tab is now signed in as shop (admin)."]);
    page.navigate("#/keys");
    page.wait_texts("main :is(h1, button)", &["Not available"]);
    for view in &VIEWS[..9] {
        open_view(&page, *view);
        assert_eq!(page.run("return document.querySelector('main').textContent.includes('worker-2')"), false);
    }
    for control in &mut cluster.controls[1..] {
        control.kill();
    }
    page.wait_texts("#contact", &["No quorum"]);
}

/// Edits a key in the dashboard, and checks that the edit is saved only if the key has not changed since it was loaded.
fn edit_a_key<'a>(browser: &'a Browser, cluster: &Cluster) -> Page<'a> {
    let page = browser.open(&link_with_scope(cluster, "operate"));
    page.wait_texts("#who", &["operate · operate"]);
    page.navigate("#/keys?key=plain");
    page.click(".heading button", "Edit");
    page.wait_texts("dialog button:enabled", &["Cancel", "Save"]);
    cluster.cli(0).text(&["kv", "put", "plain", "newer"]);
    page.click("dialog[open] button", "Save");
    page.wait_texts("dialog .error, #value pre", &["newer", "Not done. The key has changed since it was loaded."]);
    page.click("dialog[open] button", "Cancel");
    page.click(".heading button", "Edit");
    page.type_into("dialog textarea", "\u{e010} still");
    page.click("dialog[open] button:enabled", "Save");
    page.wait_texts("#value pre", &["newer still"]);

    cluster.cli(0).text(&["kv", "put", "dos", "a\r\nb"]);
    page.navigate("#/keys?key=dos");
    page.wait_texts(".heading button, #value .note code", &["Delete", "longshore kv put"]);
    page.click(".heading button", "Delete");
    page.click("dialog[open] button:enabled", "Delete");
    page.wait_texts("h1, #keys a", &["Keys", MARKUP, "plain"]);
    page
}

/// On a phone, the overview starts with the problems, and the other views are in a menu.
fn check_phone_layout(page: &Page<'_>) {
    let visible_tabs = "return [...document.querySelectorAll('nav a')].filter((tab) => tab.checkVisibility()).length";
    let top = |selector| page.run(&format!("return document.querySelector('{selector}').offsetTop")).as_u64().unwrap();
    page.emulate("light", 400);
    assert_eq!(page.run(visible_tabs), 0);
    assert!(top("#problems") < top(".totals").min(200));
    page.click(".top button", "Menu");
    page.wait_script(&format!("{visible_tabs} === 12"));
    audit_page(page, "menu");
    page.emulate("light", 400);
    page.click("nav a", "Nodes");
    page.wait_texts("h1", &["Nodes"]);
    page.wait_script(&format!("{visible_tabs} === 0"));
    page.emulate("light", 1600);
    assert_eq!(page.run(visible_tabs), 12);
}

/// With `LONGSHORE_SCREENSHOTS=DIR`, this test also saves screenshots in both themes at both widths.
#[test]
fn every_view_passes_axe_and_fits_the_screen() {
    let Some(axe) = axe_script() else { return };
    let Some(browser) = Browser::start() else { return };
    let mut cluster = start_cluster_with_markup();
    cluster.workers[1].kill();
    let page = browser.open(&link(&cluster));
    page.wait_texts(OFFLINE_WORKERS, &["worker-2 is not connected"]);
    page.run(&axe);
    check_phone_layout(&page);
    for (number, view) in VIEWS.into_iter().enumerate() {
        open_view(&page, view);
        audit_page(&page, &format!("view-{number:02}"));
    }
    let entry = cluster.cli(0).text(&["exec", "--queue", "--all", "--", "echo", MARKUP]);
    open_view(&page, (&format!("#/queue/{}", entry.trim()), Some("#targets pre")));
    page.wait_texts("#entry .state", &["1 done", "1 waiting"]);
    audit_page(&page, "queue-entry");
    page.click(".heading button", "Cancel entry");
    page.click("dialog[open] button", "Cancel entry");
    page.wait_texts("dialog, .heading .state", &["cancelled"]);
    page.navigate("#/nodes/worker-1");
    page.click(".heading button", "Drain");
    audit_page(&page, "dialog");
    page.click("dialog[open] button", "Cancel");
    cluster.controls[0].kill();
    page.wait_texts("#contact", &["No contact"]);
    audit_page(&page, "no-contact");
    page.click("button", "Sign out");
    page.wait_texts("h1", &["Sign in"]);
    audit_page(&page, "signed-out");
}
