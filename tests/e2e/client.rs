//! The client: the command line without the roles. `just nightly client` runs other tests with it too.

use crate::harness::process::{BINARY, ROLE_COMMANDS, client_binary, stderr};
use crate::harness::single::SingleNode;
use longshore_testkit::or_skip;
use std::process::Command;

#[test]
fn commands_that_need_the_roles_say_where_to_get_them() {
    let Some(client) = or_skip(client_binary()) else { return };
    let dir = tempfile::tempdir().unwrap();
    let lines = [
        "dev",
        "init prod",
        "join longshore://127.0.0.1:9 --token x",
        "run -c node.toml",
        "config check -c node.toml",
        "discover longshore://127.0.0.1:9",
        "doctor -c node.toml",
        "snapshot restore a.snap -c node.toml",
        "recover -c node.toml",
    ];
    assert!(ROLE_COMMANDS.iter().all(|command| lines.iter().any(|line| line.starts_with(command))));
    for line in lines {
        let output = Command::new(&client).args(line.split(' ')).current_dir(&dir).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
        assert!(stderr(&output).contains("`longshore` package"), "{line}: {output:?}");
    }
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn client_packs_the_same_archive_as_the_full_binary() {
    let Some(client) = or_skip(client_binary()) else { return };
    let app = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/greeter");
    let [own, full] = [client, BINARY.into()].map(|binary| {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.tar");
        let output = Command::new(binary).args(["app", "pack", app, "-o"]).arg(&file).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        std::fs::read(file).unwrap()
    });
    assert!(own == full);
}

#[test]
fn nodes_refuse_an_upgrade_to_the_client() {
    let Some(client) = or_skip(client_binary()) else { return };
    let single = SingleNode::start();
    let dir = tempfile::tempdir().unwrap();
    // The debug binary itself would take long to send.
    let file = crate::harness::binaries::script(dir.path(), "client", &format!("exec {} \"$@\"", client.display()));
    // A node that has just started first hashes and copies its own debug binaries.
    let output = single.cli().run(&["node", "upgrade", &file, "control-1", "--timeout", "90s"]);
    assert!(!output.status.success() && format!("{output:?}").contains("client_only"), "{output:?}");
}
