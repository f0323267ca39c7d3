//! `env` in `app.toml` sets the arguments of a flow in Troy.

use super::deployment::is_built;
use super::scene::{HTTP, deploy, post, through, topic, wait_values};
use crate::harness::process::stderr;
use crate::harness::single::Single;
use crate::harness::workers::{worker, works};
use serde_json::json;
use std::net::SocketAddr;

#[test]
fn a_variable_sets_the_argument_of_its_name() {
    if !is_built() {
        return;
    }
    let single = Single::start();
    let cli = single.cli();
    let address = SocketAddr::new(single.subnet.host(70), 8080);
    let mut site = worker(&single, "site", &single.wss(), "");
    site.start(&[]);
    works(&single, "site");
    cli.text(&["node", "label", "site", &format!("host={}", address.ip())]);
    cli.text(&["topic", "create", "readings"]);
    let flow = [HTTP, &topic("readings"), &through("source", "select event from in into out;", "readings")];
    deploy(&cli, "site", &flow, "env.url = \"{{ labels.host }}:8080\"");
    assert!(stderr(&cli.run(&["flow", "start", "site", "--arg=url=elsewhere"])).contains("url"));
    cli.text(&["flow", "start", "site", "--wait"]);
    post(address, [json!(7)].into_iter());
    wait_values(&cli, "readings", |values| values.contains(&json!(7)));
}
