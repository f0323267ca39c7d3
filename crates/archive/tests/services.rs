//! Tests for `serves` and `uses` in `app.toml`, and for the addresses and ports in templates.
#![allow(clippy::unwrap_used)]

use longshore_archive::template::{Inputs, Rendered, Templates};
use longshore_archive::{PackOptions, pack};
use longshore_wire::app::Manifest;
use longshore_wire::level;
use longshore_wire::service::{Reach, Upstream};
use std::path::Path;

/// Packs the app `shop`, whose only flow has these lines from line 4 on.
fn pack_flow(lines: &str) -> Result<Manifest, String> {
    let dir = tempfile::tempdir().unwrap();
    let text = format!("name = 'shop'\n[flows.main]\nentry = ['/bin/true']\n{lines}\n");
    std::fs::write(dir.path().join("app.toml"), text).unwrap();
    let report = pack(dir.path(), &PackOptions::default(), &mut Vec::new());
    report.map(|report| report.manifest).map_err(|error| error.to_string())
}

fn render(lines: &str, inputs: &Inputs) -> Result<Rendered, String> {
    let manifest = pack_flow(lines).unwrap();
    let settings = &manifest.flows["main"].settings;
    let templates = Templates {
        adopt: None,
        dir: Path::new("/nonexistent"),
        flow: "main",
        executable: None,
        probe: None,
        env: &settings.env,
        files: &settings.files,
        serves: &settings.serves,
        syntax_level: settings.syntax_level,
    };
    templates.render(inputs).map_err(|error| error.to_string())
}

#[test]
fn only_the_app_itself_is_allowed_by_default() {
    let lines =
        "serves.a = { port = 1 }\nserves.b = { port = 2, allow = ['till'] }\nserves.c = { port = 3, allow = [] }";
    let manifest = pack_flow(lines).unwrap();
    let serves = &manifest.flows["main"].settings.serves;
    let allowed: Vec<Vec<&String>> = serves.values().map(|served| served.allow.iter().collect()).collect();
    assert_eq!(allowed, [vec!["shop"], vec!["till"], vec![]]);
    assert_eq!(manifest.level(), level::SAFE_CHANGES);
}

#[test]
fn a_service_of_another_app_need_not_exist_at_packing() {
    let manifest = pack_flow("uses.db = { service = 'bank/sql', reach = 'site', instance = 'live' }").unwrap();
    let expected = Upstream { service: "bank/sql".into(), reach: Reach::Site, instance: Some("live".into()) };
    assert_eq!(manifest.flows["main"].settings.uses["db"], expected);
    assert_eq!(manifest.level(), level::SAFE_CHANGES);
}

#[test]
fn templates_get_the_address_of_each_upstream() {
    let lines = "uses.db = { service = 'bank/sql', reach = 'site' }\n\
        env.DB = '{{ services.db.address }} {{ services.db.host }} {{ services.db.port + 1 }}'";
    let inputs =
        Inputs { services: [("db".to_owned(), "127.0.0.1:20000".parse().unwrap())].into(), ..Inputs::default() };
    assert_eq!(render(lines, &inputs).unwrap().env["DB"], "127.0.0.1:20000 127.0.0.1 20001");
}

#[test]
fn served_ports_are_rendered_and_validated_on_the_worker() {
    let lines = "serves.a = { port = 80 }\nserves.b = { port = '{{ labels.port }}' }";
    let with_label = |label: &str| render(lines, &Inputs { labels: label.parse().unwrap(), ..Inputs::default() });
    assert_eq!(with_label("port=81").unwrap().ports, [("a".to_owned(), 80), ("b".to_owned(), 81)].into());
    let error = with_label("port=http").err().unwrap();
    assert!(error.contains("serves.b: \"http\" is not a port"), "{error}");
    let error = with_label("port=80").err().unwrap();
    assert!(error.contains("the service 'a' has port 80 too"), "{error}");
}

#[test]
fn invalid_services_are_rejected_at_packing() {
    for (lines, expected) in [
        ("uses.db = { service = 'bank/sql' }", ":4: flows.main.uses.db: reach is missing"),
        ("uses.db = { service = 'bank/sql', reach = 'sit' }", "did you mean 'site'?"),
        ("uses.db = { service = 'sql', reach = 'site' }", "APP/NAME"),
        ("uses.db = { reach = 'site' }", "service is missing"),
        ("uses.db = 'bank/sql'", "flows.main.uses.db: expected a table"),
        ("serves.sql = { port = 1 }\nuses.db = { service = 'shop/sq', reach = 'site' }", "did you mean 'sql'?"),
        ("serves.sql = { port = 1, allow = ['till'] }\nuses.db = { service = 'shop/sql', reach = 'site' }", "own app"),
        (
            "uses.a-b = { service = 'x/y', reach = 'site' }\nuses.a_b = { service = 'x/y', reach = 'site' }",
            ":4: flows.main.uses: the services 'a-b' and 'a_b' would set the same variable",
        ),
        ("serves.sql = { allow = ['till'] }", "port is missing"),
        ("serves.sql = { port = 0 }", "not a port"),
        ("serves.sql = { port = 65536 }", "not a port"),
        ("serves.sql = { port = 1, allow = ['*'] }", "in `allow`, the app '*'"),
        ("serves.sql = { port = 1, allow = [''] }", "in `allow`"),
        ("serves.sql = { port = 1, alow = [] }", "did you mean 'allow'?"),
        ("serves.a = { port = 1 }\nserves.b = { port = 1 }", "the same port"),
        ("secrets = ['p']\nserves.a = { port = '{{ secrets.p }}' }", "secrets are not allowed here"),
        ("env.DB = '{{ services.db.port }}'", "declare it in `uses`"),
        (
            "uses.db = { service = 'x/y', reach = 'site' }\nenv.DB = '{{ services.db.adress }}'",
            "did you mean 'address'?",
        ),
    ] {
        let error = pack_flow(lines).unwrap_err();
        assert!(error.contains(expected), "{lines}: {error}");
    }
}
