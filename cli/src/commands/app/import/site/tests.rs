//! Tests of what a worker's answer becomes.

use super::*;
use std::fs;
use std::io::BufRead as _;

fn import(edits: Value, files: Value, options: (&[&str], &[&str])) -> anyhow::Result<SiteFiles> {
    import_with(&[], edits, files, options, true)
}

/// `is_first` says that no site has moved in yet.
fn import_with(
    variables: &[(&str, &str)],
    edits: Value,
    files: Value,
    options: (&[&str], &[&str]),
    is_first: bool,
) -> anyhow::Result<SiteFiles> {
    let variable = |(name, value): &(&str, &str)| {
        (name.to_string(), json!({"value": value, "differs": true, "is_set_by_flow": false}))
    };
    let variables = Value::from_iter(variables.iter().map(variable));
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("app.toml"), "name = 'shop'\nruntime = 'compose'\n[flows.main]\nadopt = 'shop'").unwrap();
    let found = json!({"project": "shop", "has_adopted": false, "variables": variables, "edits": edits, "files": files, "left": [], "has_own_credential": true});
    let [secret, plain] = [options.0, options.1].map(|names| Vec::from_iter(names.iter().map(ToString::to_string)));
    let choices = Choices::new(&secret, &plain).unwrap();
    let (found, app) = (serde_json::from_value(found).unwrap(), AppDir::read(dir.path()).unwrap());
    let mut secrets = FlowSecrets::default();
    secrets.add_common(&[&found], (&app.flows["main"].settings, &choices), |_| !is_first);
    SiteFiles::new(&found, Context { app: &app, flow: "main", choices: &choices, secrets: &secrets })
}

fn edit(path: &str, value: Value) -> Value {
    json!({"path": Vec::from_iter(path.split('/')), "value": value, "replaces": false})
}

fn file(path: &str, content: &[u8]) -> Value {
    let content = BASE64_STANDARD.encode(content);
    json!({"service": "web", "target": "/a", "path": path, "name": path, "content": content, "executable": false, "private": null})
}

fn compose_file(site: &SiteFiles) -> &str {
    str::from_utf8(&site.files[SITE_FILE].content).unwrap()
}

#[test]
fn texts_are_written_so_that_compose_reads_them_literally() {
    let edits = json!([
        edit("services/web/environment/NAME", json!("a$b \"c\"\n{{ d }}\u{85}")),
        edit("services/web/environment/no", Value::Null),
        {"path": ["services", "web", "ports"], "value": ["81:80"], "replaces": true},
        {"path": ["services", "a: b"], "value": null, "replaces": true},
    ]);
    let expected = r#"services:
  "a: b": !reset null
  web:
    environment:
      NAME: "a$$b \"c\"\n{{ d }}\u0085"
      "no": null
    ports: !override
      - "81:80"
"#;
    assert_eq!(compose_file(&import(edits, json!([]), (&[], &[])).unwrap()), expected);
}

#[test]
fn a_password_reaches_no_file_wherever_it_occurs() {
    let edits = json!([
        edit("services/db/environment/PASSWORD", json!("hunter2")),
        edit("services/web/environment/PASSWORD", json!("another")),
        edit("services/web/environment/LOGIN", json!("shop/hunter2")),
        edit("services/web/command", json!(["serve", "--token", "third"])),
    ]);
    let site = import(edits.clone(), json!([file("till.ini", b"db hunter2")]), (&[], &[])).unwrap();
    let names = Vec::from_iter(site.secrets.keys().map(String::as_str));
    assert_eq!(names, ["site_file_till_ini", "site_login", "site_password", "site_web_command", "site_web_password"]);
    assert!(["hunter2", "another", "third"].iter().all(|password| !compose_file(&site).contains(password)));
    assert!(site.files["till.ini"].content.starts_with(b"# Longshore mounts shop/site_file_till_ini"));

    let site = import(edits, json!([file("till.ini", b"left")]), (&["./till.ini"], &["PASSWORD", "command"])).unwrap();
    assert_eq!(Vec::from_iter(site.secrets.keys()), ["site_file_till_ini"]);
    assert!(import(json!([]), json!([file("till.p12", b"\xff")]), (&[], &[])).is_err());
    assert!(import(json!([]), json!([file("till.ini", b"; B\xfcro\npassword=a")]), (&[], &[])).is_err());
}

#[test]
fn a_worker_can_name_nothing_outside_its_sites_directory() {
    for path in ["../kiel/.env", "/etc/passwd", "a/../../b", ".git/hooks/pre-commit", "a/.GIT/config", "a\\..\\b", ""] {
        assert!(import(json!([]), json!([file(path, b"a")]), (&[], &[])).is_err(), "{path}");
    }
    for path in ["compose.yaml", SITE_FILE, "app.toml"] {
        let site = import(json!([]), json!([file(path, b"a")]), (&[], &[])).unwrap();
        assert!(site.files.is_empty() && site.left == [path]);
    }
    for path in ["include", "services/web", "services/web/extends/file", "services/web/env_file", "services/web/build"]
    {
        assert!(import(json!([edit(path, json!("/etc/passwd"))]), json!([]), (&[], &[])).is_err(), "{path}");
    }
    let nested = json!([edit("services/web/labels", json!("a")), edit("services/web/labels/a", json!("a"))]);
    assert!(import(nested, json!([]), (&[], &[])).is_err());
}

#[test]
fn a_password_becomes_one_secret_for_its_variable_wherever_else_it_occurs() {
    let variables = [("DB_PASSWORD", "shop"), ("A_URL", "pg://shop:shop@db/shop"), ("VAT", "7"), ("NOTE", "5$ \"a\"")];
    let edits = json!([
        edit("services/db/environment/PGPASSWORD", json!("shop")),
        edit("services/web/environment/DSN", json!("pg://ro:shop@db")),
    ]);
    let import = |is_first| import_with(&variables, edits.clone(), json!([]), (&[], &[]), is_first).unwrap();
    let definitions =
        |site: &SiteFiles| Vec::from_iter(site.files[SITE_ENV].content.lines().skip(1).map(Result::unwrap));
    let others = [r#"NOTE="5$$ \"a\"""#, "VAT=7", r#"A_URL="pg://shop:${DB_PASSWORD}@db/shop""#];

    let first = import(true);
    assert_eq!(Vec::from_iter(first.secrets.keys()), ["db_password"]);
    assert_eq!(definitions(&first)[..2], ["# From the secret shop/db_password", r#"DB_PASSWORD="${DB_PASSWORD}""#]);
    assert_eq!(definitions(&first)[2..], others);
    assert!(
        compose_file(&first).contains(r#"PGPASSWORD: "${DB_PASSWORD}""#)
            && compose_file(&first).contains("ro:${DB_PASSWORD}@db")
    );

    let later = import(false);
    assert_eq!(Vec::from_iter(later.secrets.keys()), ["site_db_password"]);
    assert!(definitions(&later)[0].starts_with("DB_PASSWORD=\"${SITE_SECRET_DB_PASSWORD:?"));
    assert_eq!(
        (&definitions(&later)[1..], compose_file(&later)),
        (&others.map(String::from)[..], compose_file(&first))
    );
}

#[test]
fn a_worker_can_set_no_variable_of_compose() {
    for name in ["COMPOSE_FILE", "A\nB", ""] {
        assert!(import_with(&[(name, "/etc/passwd")], json!([]), json!([]), (&[], &[]), true).is_err(), "{name}");
    }
}
