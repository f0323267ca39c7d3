//! What a directory may become in a cluster.

use crate::harness::changes::Fleet;
use longshore_testkit::has_executables;
use std::fs;
use std::process::Command;

const APP: &str = "[flows.main]\nentry = ['/bin/true']\n";

#[test]
fn a_directory_becomes_no_version_of_another_projects_app() {
    if !has_executables(&["git"]) {
        return;
    }
    let fleet = Fleet::start(0, "");
    crate::harness::process::wait_feature_level(&fleet.cli);
    let shell = |line: &str| {
        let commit =
            "commit() { git -C $1 add . && git -C $1 -c user.name=a -c user.email=a@example.org commit -qm $1; }";
        let mut command = Command::new("sh");
        assert!(
            command.args(["-ec", &format!("{commit}; {line}")]).current_dir(fleet.path("")).status().unwrap().success()
        );
    };
    let deploy = |dir: &str, head: &str, code: i32| {
        let path = fleet.path(dir);
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("app.toml"), format!("{head}\n{APP}# {dir}")).unwrap();
        fleet.run(&format!("app deploy {}", path.display()), code)
    };
    deploy("sales/web", "", 0);
    shell("git init -q sales; commit sales; touch sales/web/a; commit sales");
    deploy("sales/web", "", 0);
    shell("git clone -q sales laptop; git -C laptop remote remove origin; git clone -q --depth 1 file://$PWD/sales ci");
    deploy("laptop/web", "", 0);
    deploy("ci/web", "", 0);

    assert!(deploy("stock/web", "", 2).contains("name = \"web\""));
    shell("git init -q stock; commit stock");
    deploy("stock/web", "", 2);
    deploy("sales/admin/web", "", 2);
    fleet.apply("[flows.stock]\napp = 'stock/web'\n", "--dry-run", 2);
    deploy("stock/web", "name = 'web'", 0);
}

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
