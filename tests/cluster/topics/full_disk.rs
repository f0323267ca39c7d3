//! A topic that has filled the disk of a control node. Mounting the small disk needs root.

use crate::harness::http::call;
use crate::harness::process::{stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;

#[test]
fn a_topic_that_filled_the_disk_leaves_room_for_keys_and_can_be_deleted_to_give_its_space_back() {
    let mut disk = Err(String::new());
    let mut node = SingleNode::start_with(|dir, _| {
        disk = SmallDisk::mount(&dir.join("data"), "256m");
        "[limits]\ndisk_low_mib = 36\n".to_owned()
    });
    let Some(_disk) = or_skip(disk) else { return };
    let cli = node.cli();
    cli.text(&["topic", "create", "big"]);
    let quota = cli.run(&["topic", "quota", "1GiB"]);
    assert!(stderr(&quota).contains("MiB of disk space for this quota"), "{quota:?}");
    cli.text(&["topic", "commit", "big", "g", "start"]);
    let append = || call(node.socket(), "POST", "/v1/topics/big/records", &vec![b'x'; 500_000]).unwrap().status;
    let wait_refusal = |status: &dyn Fn() -> u16| {
        wait_for("a refusal", || if status() == 507 { Ok(()) } else { Err(String::new()) });
    };
    // The pauses of the wait keep the disk from filling up before the node notices.
    (0..120).for_each(|_| assert_eq!(append(), 200));
    wait_refusal(&append);
    cli.text(&["kv", "put", "old", "value"]);

    let data = node.dir.path().join("data");
    let space = rustix::fs::statvfs(&data).unwrap();
    std::fs::write(data.join("other"), vec![0; (space.f_bavail * space.f_frsize) as usize - (30 << 20)]).unwrap();
    wait_refusal(&|| call(node.socket(), "PUT", "/v1/kv/probe", b"").unwrap().status);

    cli.text(&["kv", "delete", "old"]);
    cli.text(&["topic", "update", "big", "--keep=consumed"]);
    cli.text(&["topic", "delete-group", "big", "g"]);
    cli.text(&["topic", "delete", "big"]);
    wait_for("writes to be accepted", || cli.try_json(&["kv", "put", "new", "value"]));
    node.control.kill();
}
