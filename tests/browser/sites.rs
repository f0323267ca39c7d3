//! What Chromium shows of one site, through a filter or a site token, and of many sites.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{Dev, deploy_script, link, open_live, sign_in_as, start_shop};
use longshore_state::EVENT_KINDS;
use serde_json::json;

#[test]
fn a_filter_or_a_site_token_shows_its_site_and_claims_nothing_about_others() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = start_shop(Cluster::prepare_single(0), "open", &["--min-ready=1s"]);
    cluster.cli(0).text(&["node", "label", "worker-1", "site=ulm"]);
    cluster.cli(0).text(&["node", "label", "worker-2", "site=bonn"]);
    let page = open_live(&browser, &link(&cluster));
    check_service_without_local_provider(&page, &cluster);
    check_queue(&page, &cluster);
    check_dismissal(&page, &cluster);
    check_event_filters(&page, &cluster);
    cluster.workers[1].kill();
    check_selectors_that_match_nothing(&page, &cluster);
}

fn check_service_without_local_provider(page: &Page<'_>, cluster: &Cluster) {
    deploy_script(cluster, "db", "", "serves.sql = { port = 18081, allow = ['till'] }");
    deploy_script(cluster, "till", "", "uses.db = { service = 'db/sql', reach = 'cluster' }");
    cluster.cli(0).text(&["flow", "start", "db", "--where", "site=ulm"]);
    cluster.cli(0).text(&["flow", "start", "till", "--where", "site=bonn"]);
    page.navigate("#/services?where=site%3Dbonn");
    page.wait_texts("#services td:nth-child(2) .idle", &["none on these workers"]);
    page.click("#services a", "db/sql");
    page.wait_texts("#providers .note, #users td:nth-child(2) a", &["None on these workers.", "worker-2"]);
}

fn check_queue(page: &Page<'_>, cluster: &Cluster) {
    cluster.cli(0).text(&["exec", "--queue", "--all", "--", "true"]);
    cluster.cli(0).text(&["exec", "--queue", "worker-1", "--", "false"]);
    page.click("nav a", "Queue");
    page.wait_texts("#queue :is(td a, .legend)", &["true", "1 done"]);
    page.navigate("#/queue");
    page.wait_texts("#queue :is(td a, .legend)", &["false", "1 failed", "true", "2 done"]);
    page.navigate("#/nodes/worker-1");
    page.wait_texts(
        "[data-kind=queue_failed] :is(.state, .sites)",
        &["Queued false: 1 worker reported a failure", "Site ulm"],
    );
}

fn check_dismissal(page: &Page<'_>, cluster: &Cluster) {
    sign_in_as(page, cluster, "anna", &["--scope", "operate", "--where", "site=ulm"]);
    page.click("[data-kind=queue_failed] button", "Dismiss");
    page.click("dialog[open] button:enabled", "Dismiss");
    page.wait_texts("dialog, [data-kind=queue_failed]", &[]);
    page.wait_texts("#problems:focus h2", &["Needs attention"]);
    page.navigate("#/events?kind=status");
    page.wait_script(
        r"return /^dismissed queue_failed of \w+ on worker-1/.test(document.querySelector('#events td:nth-child(3)')?.textContent)",
    );
}

fn check_event_filters(page: &Page<'_>, cluster: &Cluster) {
    sign_in_as(page, cluster, "auditor", &["--scope", "read"]);
    page.emulate("light", 1600);
    page.navigate("#/events");
    let kinds = json!(EVENT_KINDS);
    page.wait_script(&format!(
        "const offered = [...document.querySelectorAll('#events option')].map((option) => option.value);
         return {kinds}.split(' ').every((kind) => offered.includes(kind.split('.')[0]))"
    ));
    page.click("#events option", "status");
    page.click("#events td a", "status.ack");
    page.wait_texts("#events option:checked", &["status.ack"]);
    page.click("#events option", "any");
    page.wait_script("return location.hash === '#/events'");
    page.type_into("#person", "anna\n");
    page.wait_script(
        "const people = [...document.querySelectorAll('#events td:last-child')].map((cell) => cell.textContent);
         return people.length > 0 && people.every((person) => person === 'anna')",
    );
}

/// The shop in Bonn is offline, and both selectors misspell it.
fn check_selectors_that_match_nothing(page: &Page<'_>, cluster: &Cluster) {
    let verdict = ".no-match .warn, .all-clear";
    page.navigate("#/?where=site%3Dbon");
    page.wait_texts(verdict, &["No machine matches site=bon, so none was checked."]);
    page.navigate("#/?where=site%3Dbonn");
    page.wait_texts(".no-match, [data-kind=worker_offline] .sites", &["Site bonn"]);

    sign_in_as(page, cluster, "bert", &["--scope", "admin", "--where", "site=Bon"]);
    page.wait_texts(verdict, &["No machine matches site=Bon, so none was checked."]);
    page.wait_texts("main .note", &["No worker matches.", "Nothing runs on these workers.", "No events."]);
}

/// Waits until the tiles are those of the sites from 1 to `count`, in this order.
fn wait_tiles(page: &Page<'_>, count: u32) {
    page.wait_script(&format!(
        "const names = [...document.querySelectorAll('.tile strong')].map((name) => name.textContent);
         return names.length === {count} && names.every((name, index) => name === 'site-' + (index + 1))"
    ));
}

#[test]
fn many_sites_are_shown_without_gaps() {
    let Some(browser) = Browser::start() else { return };
    // One more than the overview shows unasked.
    let dev = Dev::start(&["--workers=65", "--transport=tcp", "--label=site=site-{n}", "--label=number={n}"]);
    let page = open_live(&browser, &dev.link());
    page.click("#fleet a", "Show all");
    wait_tiles(&page, 65);
    page.navigate("#/?where=number%3C61");
    wait_tiles(&page, 60);
    page.wait_texts("#fleet .note", &[]);
}
