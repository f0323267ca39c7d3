//! What a directory may become in a cluster.

use crate::harness::changes::Fleet;
use std::fs;

#[test]
fn what_the_commands_write_is_not_packed() {
    let fleet = Fleet::start(0, "");
    let app = fleet.write_app("till", "#!/bin/sh\n", "");
    let notes = app.join("notes");
    let refuse = |kind: &str| assert!(fleet.run(&format!("app deploy {}", app.display()), 2).contains(kind));
    for (command, kind) in [
        (&["token", "create", "ada", "--scope", "admin"][..], "holds a token"),
        (&["token", "create", "shops", "--scope", "join"], "holds a join token"),
        (&["credential", "create", "worker"], "holds a node's secret"),
    ] {
        fs::write(&notes, fleet.cli.text(command)).unwrap();
        refuse(kind);
    }
    fs::remove_file(&notes).unwrap();
    fleet.run(&format!("snapshot save {}", notes.display()), 0);
    refuse("holds a snapshot");
}
