//! What a new version does to writable binds and named volumes, and what it says about itself.

use crate::harness::compose::{Fleet, assert_applied};
use longshore_testkit::has_executables;

fn project(key: &str, definition: &str) -> String {
    let service = "image: 'box:1', init: true, command: sleep 900";
    format!(
        "services:\n  db: {{{service}, volumes: ['{key}:/db', './postgres:/pg']}}\n  web: {{{service}, volumes: ['./conf:/conf', './acme.json:/acme.json']}}\n\
        volumes:\n  {key}: {definition}\n"
    )
}

#[test]
fn data_follows_a_volumes_name_and_a_changed_file_arrives_as_with_git() {
    if !has_executables(&["git"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let first = project("rows", "{name: sales}");
    let files =
        [("compose.yaml", &*first), ("conf/a", "1"), ("acme.json", ""), (".env", "A=1"), (".gitignore", "postgres")];
    fleet.write("stack", &[&files[..], &[("postgres/PG_VERSION", "16")]].concat());
    let commit = fleet.engine.shell("cd stack; git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm a; git rev-parse --short=7 HEAD");
    let output = assert_applied(fleet.apply(&[], &["--note", "first & <best>"]), true, &["left out postgres"]);
    assert!(!output.contains(".env"), "{output}");
    assert_eq!(fleet.exec("db", "ls /pg"), "");
    for command in
        [&["app", "show", "stack"][..], &["flow", "show", "stack"], &["task", "list", "-o", "wide"], &["events"]]
    {
        let text = fleet.cli.text(command);
        assert!(text.contains(&format!("{commit}: first & <best>")), "{text}");
    }
    assert_applied(fleet.apply(&[], &["--note", "again"]), true, &["no changes", "the note is not stored"]);

    fleet.exec("db", "echo sale > /db/rows");
    fleet.exec("web", "echo keys > /acme.json; echo own > /conf/b");
    let (db, web) = (fleet.process("db"), fleet.process("web"));
    assert_applied(fleet.apply(&[("conf/a", "2\n")], &[]), true, &[]);
    assert!(fleet.process("db") == db && fleet.process("web") != web);
    assert_eq!(fleet.exec("web", "cat /conf/* /acme.json"), "2\nown\nkeys");
    assert!(fleet.cli.text(&["flow", "show", "stack"]).contains(&format!("{commit}-dirty")));

    let output = assert_applied(fleet.apply(&[("compose.yaml", &project("renamed", "{name: sales}"))], &[]), true, &[]);
    assert!(!output.contains("behind"), "{output}");
    assert_eq!(fleet.exec("db", "cat /db/rows"), "sale");
    let other = project("other", "");
    assert_applied(
        fleet.apply(&[("compose.yaml", &other)], &["--dry-run"]),
        true,
        &["no longer mounts volume renamed"],
    );
    assert_applied(fleet.apply(&[], &[]), false, &["leaves data behind", "--empty"]);
    assert_applied(fleet.apply(&[], &["--empty"]), true, &["keeps 'volumes/rows' in its data directory"]);
    fleet.stop();
}

#[test]
fn an_env_file_that_only_the_workers_have_can_be_packed() {
    if longshore_testkit::or_skip(longshore_archive::compose::Compose::find()).is_none() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("compose.yaml"), "services:\n  a: {image: a, env_file: /nonexistent/site.env}\n")
        .unwrap();
    let options = longshore_archive::PackOptions { name: Some("a".to_owned()), ..Default::default() };
    assert_eq!(longshore_archive::pack(dir.path(), &options, &mut Vec::new()).unwrap().warnings, [""; 0]);
}

#[test]
fn a_mounted_file_gets_its_permissions_and_a_missing_env_file_stops_the_apply() {
    let Some(fleet) = Fleet::start() else { return };
    let mounts = "['./keys:/keys:ro', './rw.key:/rw.key', '${LONGSHORE_CONFIG}/site.key:/site.key:ro']";
    let project = format!(
        "services:\n  db:\n    image: box:1\n    init: true\n    command: sleep 900\n    env_file: db.env\n    volumes: {mounts}\n"
    );
    let app = "runtime = 'compose'\n[flows.main]\nfiles.'site.key' = 'keys/public'\n";
    let files =
        [("compose.yaml", &*project), ("app.toml", app), ("keys/ro.key", "a"), ("keys/public", "b"), ("rw.key", "c")];
    assert_applied(fleet.apply(&files, &["--dry-run"]), false, &["needs the env_file 'db.env'"]);
    fleet.engine.shell("chmod 600 stack/keys/ro.key");
    assert_applied(fleet.apply(&[("db.env", "")], &[]), true, &[]);
    assert_eq!(fleet.exec("db", "stat -c %a:%u /keys/ro.key"), "600:0");

    let with = |names: &[&str]| {
        let lines = names.iter().map(|name| format!("permissions.'{name}' = {{ mode = '600', owner = '999:998' }}\n"));
        lines.fold(app.to_owned(), |app, line| app + &line)
    };
    assert_applied(fleet.apply(&[("app.toml", &with(&["typo.key"]))], &[]), false, &["names 'typo.key'"]);
    assert_applied(fleet.apply(&[("app.toml", &with(&["keys/ro.key", "rw.key", "site.key"]))], &[]), true, &[]);
    assert_eq!(fleet.exec("db", "stat -c %a:%u:%g /keys/ro.key /rw.key /site.key | uniq"), "600:999:998");
    assert_eq!(fleet.exec("db", "stat -c %u /keys/public"), "0");
    fleet.stop();
}

#[test]
fn an_image_gets_no_private_file_and_a_mounted_key_stays_private() {
    if !has_executables(&["git"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let service = "build: ../source, init: true, command: sleep 900, user: '999', volumes: ['./conf:/conf:ro']";
    fleet.write("source", &[("Dockerfile", "FROM box:1\nCOPY . /app\n"), (".gitignore", ".env"), (".env", "A=1")]);
    let project = format!("services: {{web: {{{service}}}}}");
    fleet.write("stack", &[("compose.yaml", &project), ("conf/tls.key", "key"), ("conf/page", "page")]);
    fleet.engine.shell("chmod 600 stack/conf/*");
    assert_applied(fleet.apply(&[], &[]), false, &["source/.env' into its image", ".dockerignore"]);
    fleet.write("source", &[(".dockerignore", ".env"), (".env.example", "A=1")]);
    assert_applied(fleet.apply(&[], &[]), true, &[]);
    assert_eq!(fleet.exec("web", "cat /conf/*; stat -c \" %a\" /conf/*"), "pagekey 444\n 600");
    fleet.stop();
}
