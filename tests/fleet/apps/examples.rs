//! Runs the `app new` templates and the partitioned example on a cluster.

use crate::harness::apps::{wait_key, wait_logs};
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::wait_for;

#[test]
fn every_template_works_and_its_removal_frees_the_space() {
    let cluster = Cluster::start(1, Reachability::All);
    let cli = cluster.cli(0);
    let mut archives = Vec::new();
    // Building this workspace has already downloaded all dependencies of the Rust template.
    let cargo = cluster.dir.path().join(".cargo");
    std::fs::create_dir(&cargo).unwrap();
    std::fs::write(cargo.join("config.toml"), "net.offline = true\nprofile.release.opt-level = 0\n").unwrap();
    for template in ["shell", "python", "rust"] {
        let dir = cluster.dir.path().join(format!("My {template}"));
        let app = format!("my-{template}");
        let dir = dir.to_str().unwrap();
        cli.text(&["app", "new", dir, "--template", template]);
        assert_eq!(cli.run(&["app", "new", dir]).status.code(), Some(4), "`app new` must not overwrite a directory");
        let deployed = cli.json(&["app", "deploy", dir]);
        let copy = |node| cluster.socket(node).with_file_name("blobs").join(deployed["sha256"].as_str().unwrap());
        assert!(copy(0).exists());
        cli.text(&["flow", "start", &app, "--name", &app, "--arg", "greeting=ahoy", "--wait"]);
        wait_logs(&cli, &[&app], "worker-1 | ahoy from worker-1");
        assert!(cli.text(&["request", "worker-1", &app, "Ada"]).contains(" Ada, this is worker-1"));
        cli.text(&["flow", "stop", &app, "--wait"]);
        archives.push([0, 1, 2].map(copy));
    }
    cli.text(&["app", "remove", "my-python"]);
    let remaining_copy = || archives[1].iter().find(|copy| copy.exists());
    wait_for("the archive's removal", || remaining_copy().map_or(Ok(()), |copy| Err(copy.display().to_string())));
    assert!(archives[0].iter().all(|copy| copy.exists()), "an older archive that is still referenced must be retained");
}

#[test]
fn tally_counts_each_number_once_while_partitions_move_and_a_control_node_dies() {
    let mut cluster = Cluster::start(2, Reachability::All);
    cluster.run_app("tally", &["--on", "partitions:4", "--wait"]);
    let owner = cluster.cli(0).json(&["node", "show", "worker-2"])["owner_name"].clone();
    let owner = (0..3).find(|index| owner == format!("control-{}", index + 1)).unwrap();
    let cli = cluster.cli((owner + 1) % 3);
    let add = |number: &str| {
        for partition in 0..4 {
            cli.text(&["kv", "put", &format!("apps/tally/inbox/{partition}/{number}"), number, "--lease", "1h"]);
        }
    };
    let wait_sums = |sum| (0..4).for_each(|partition| wait_key(&cli, &format!("apps/tally/sum/{partition}"), sum));
    add("1");
    let drain = cli.spawn(&["node", "drain", "worker-1"]);
    add("20");
    assert!(drain.wait_with_output().unwrap().status.success());
    wait_sums("21");
    cluster.controls[owner].kill();
    add("300");
    wait_sums("321");
    cli.text(&["flow", "stop", "tally", "--wait"]);
}
