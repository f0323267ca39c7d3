//! The dashboard: its sessions and queries over HTTP, and its page in Chromium.

mod operate;
mod queries;
mod sessions;
mod views;

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::Cli;
use std::fs;

/// Starts three control nodes and two workers that allow any `exec` command. Both workers run version 1 of the app
/// `shop`, which prints `greeting`.
fn start_cluster(greeting: &str) -> Cluster {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.start_controls();
    for name in ["worker-1", "worker-2"] {
        let sections = "name = \"test\"\ndiscovery = [\"longshore://cluster.test\"]\n[worker]\nexec = \"any\"";
        let mut worker = cluster.worker(name, "worker.secret", sections);
        worker.start(&[]);
        cluster.workers.push(worker);
    }
    cluster.wait_workers_ready();
    deploy(&cluster, "first", greeting);
    cluster.cli(0).text(&["flow", "start", "shop", "--wait"]);
    cluster
}

/// Deploys a version of the app `shop` that prints `greeting`, from a new directory `dir_name`.
fn deploy(cluster: &Cluster, dir_name: &str, greeting: &str) {
    let app_dir = cluster.dir.path().join(dir_name);
    apps::write(&app_dir, "shop", &format!("#!/bin/sh\necho '{greeting}'\nexec sleep 600\n"));
    cluster.cli(0).text(&["app", "deploy", app_dir.to_str().unwrap()]);
}

/// Creates a dashboard sign-in link over the control node's Unix socket, and returns its URL.
fn link(cluster: &Cluster) -> String {
    cluster.cli(0).text(&["dashboard"]).trim().to_owned()
}

/// Creates a sign-in link with a new token that is named after its scope.
fn link_with_scope(cluster: &Cluster, scope: &str) -> String {
    link_with_token(cluster, &[scope, "--scope", scope])
}

/// Creates a sign-in link over TCP, with a new token. `arguments` are passed to `token create`.
fn link_with_token(cluster: &Cluster, arguments: &[&str]) -> String {
    let file = cluster.dir.path().join("token");
    fs::write(&file, cluster.cli(0).text(&[&["token", "create"], arguments].concat())).unwrap();
    let remote = Cli::new(&format!("http://{}:8138", cluster.subnet.host(1)));
    remote.text(&["--token-file", file.to_str().unwrap(), "dashboard"]).trim().to_owned()
}
