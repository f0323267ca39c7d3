//! Which log Chromium opens for an instance, and how it searches and follows one.

use crate::harness::browser::{Browser, Page};
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{audit_page, axe_script, deploy_script, link, open_live, start_shop};

/// The output of tasks, without the starts and ends of their runs.
const OUTPUT: &str = "#logs .stdout span";

#[test]
fn the_page_opens_the_log_that_matters_and_keeps_up_with_it() {
    let Some(axe) = axe_script() else { return };
    let Some(browser) = Browser::start() else { return };
    let cluster = start_shop(Cluster::prepare_single(0), "version one", &["--min-ready=1s"]);
    let page = open_live(&browser, &link(&cluster));
    page.run(&axe);
    deploy_script(&cluster, "shop", r"printf '\033[1;31mERROR\033(B\033[m no paper\n'", "");
    // The canary is not the first task of the list.
    cluster.cli(0).text(&["flow", "upgrade", "shop", "--canary=name=worker-2"]);
    check_canary(&page);
    check_search_across_colours(&page, &cluster);
    check_stopped_instance(&page, &cluster);
    check_busy_log(&page, &cluster);
}

fn check_canary(page: &Page<'_>) {
    page.emulate("light", 400);
    page.navigate("#/instances/shop");
    page.wait_texts("#tasks tr:has(.tag) :is(td:first-child, .tag)", &["worker-2", "canary"]);
    page.wait_script("return document.querySelector('#tasks .tag').checkVisibility()");
    page.wait_texts("#logs h2", &["Logs of shop on worker-2 (canary)"]);
    page.wait_texts(OUTPUT, &["version one", "ERROR no paper"]);

    page.click("#versions tr:last-child a", "1 running");
    page.wait_texts("#tasks td:first-child, #logs h2", &["worker-1", "Logs of shop on worker-1"]);
    page.click("#rollout a", "Canaries and their logs");
    page.wait_texts("#tasks td:first-child, #logs h2", &["worker-2", "Logs of shop on worker-2 (canary)"]);
    audit_page(page, "canary");
}

fn check_search_across_colours(page: &Page<'_>, cluster: &Cluster) {
    page.type_into("#grep", "error no\n");
    page.wait_texts("#logs .line :is(span, mark)", &["ERROR no paper", "ERROR no"]);
    let found = cluster.cli(0).text(&["task", "logs", "shop", "--grep", "ERROR no"]);
    assert!(found.contains(" no paper"), "{found}");
}

fn check_stopped_instance(page: &Page<'_>, cluster: &Cluster) {
    cluster.cli(0).text(&["flow", "stop", "shop", "--wait"]);
    page.navigate("#/instances/shop");
    page.wait_texts("#logs header :is(h2, .state)", &["Logs of shop", "ended"]);
    page.wait_texts(OUTPUT, &["version one", "version one", "ERROR no paper"]);
    audit_page(page, "stopped");
    page.navigate("#/instances/shop?where=name%3Dworker-1");
    page.wait_texts("#logs .stdout :is(.worker, span)", &["worker-1", "version one"]);
}

/// Counts work instead of time, which would depend on the machine: a full log must not format its old lines again.
fn check_busy_log(page: &Page<'_>, cluster: &Cluster) {
    deploy_script(cluster, "ticker", "n=0; while sleep 0.2; do seq $((n + 1)) $((n += 50)); done", "");
    cluster.cli(0).text(&["flow", "start", "ticker", "--where", "name=worker-1"]);
    page.navigate("#/instances/ticker");
    page.wait_script("return document.querySelectorAll('#logs .stdout').length === 1000");
    page.run(
        "window.lastLine = () => Number(document.querySelector('#logs .line:last-child span')?.textContent);
         window.countedFrom = lastLine();
         window.parsedTimes = 0;
         window.Date = class extends Date {
           constructor(time) {
             super(...arguments);
             if (typeof time === 'string') parsedTimes++;
           }
         };",
    );
    page.wait_script("const arrived = lastLine() - countedFrom; return arrived >= 200 && parsedTimes <= 2 * arrived");
}
