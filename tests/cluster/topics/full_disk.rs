//! A topic that has filled the disk of a control node. Mounting the small disk needs root.

use crate::harness::http::call;
use crate::harness::process::{stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;

#[test]
fn a_topic_that_filled_the_disk_can_be_deleted_and_gives_its_space_back() {
    let mut disk = Err(String::new());
    let mut node = SingleNode::start_with(|dir, _| {
        disk = SmallDisk::mount(&dir.join("data"), "112m");
        "[limits]\ndisk_low_mib = 36\n".to_owned()
    });
    let Some(_disk) = or_skip(disk) else { return };
    let cli = node.cli();
    cli.text(&["topic", "create", "big"]);
    let quota = cli.run(&["topic", "quota"]);
    assert!(stderr(&quota).contains("control node 'control-1' has disk space for a quota of"), "{quota:?}");
    cli.text(&["topic", "commit", "big", "g", "start"]);
    cli.text(&["kv", "put", "old", "value"]);
    let append = || call(node.socket(), "POST", "/v1/topics/big/records", &vec![b'x'; 500_000]).unwrap().status;
    // After 48 MB the log's segments take 79 MiB. The limit keeps the disk from filling up before the node notices.
    for _ in 0..104 {
        if append() == 507 {
            break;
        }
    }
    wait_for("writes to be rejected", || match call(node.socket(), "PUT", "/v1/kv/probe", b"")?.status {
        507 => Ok(()),
        status => Err(status.to_string()),
    });

    cli.text(&["kv", "delete", "old"]);
    cli.text(&["topic", "update", "big", "--keep=consumed"]);
    cli.text(&["topic", "delete-group", "big", "g"]);
    cli.text(&["topic", "delete", "big"]);
    wait_for("writes to be accepted", || cli.try_json(&["kv", "put", "new", "value"]));
    node.control.kill();
}
