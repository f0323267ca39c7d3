//! The committed OpenAPI document and the table of routes match the code. `just openapi` rewrites them.

use longshore_api::{Access, openapi, routes};
use serde_json::Value;

fn compare(name: &str, update: impl Fn(&str) -> String) {
    let path = format!("{}/../docs/{name}", env!("CARGO_MANIFEST_DIR"));
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    let wanted = update(&committed);
    if std::env::var_os("WRITE_OPENAPI").is_some() {
        return std::fs::write(path, wanted).unwrap();
    }
    let first = committed.lines().zip(wanted.lines()).find(|(old, new)| old != new);
    assert!(committed == wanted, "docs/{name} is outdated; run `just openapi`. First difference: {first:?}");
}

fn document() -> Value {
    serde_json::from_str(openapi::document()).unwrap()
}

#[test]
fn the_committed_document_is_current() {
    compare("openapi.json", |_| openapi::document().to_owned());
}

#[test]
fn every_reference_resolves() {
    let document = document();
    let references: Vec<_> = openapi::document().split(r##""$ref": "#"##).skip(1).collect();
    assert!(!references.is_empty());
    for pointer in references.iter().filter_map(|rest| rest.split('"').next()) {
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

#[test]
fn the_table_of_routes_is_current() {
    const HEAD: &str = "| route | access | |\n|---|---|---|\n";
    let (document, mut rows) = (document(), String::new());
    for route in routes() {
        let (method, path) = (route.method.as_str(), route.path.replace('*', ""));
        let summary = document["paths"][&path][method.to_lowercase()]["summary"].as_str().unwrap();
        let access = format!("{:?}", route.access).to_lowercase();
        let task = if route.app_socket && route.access != Access::Task { ", task" } else { "" };
        let site = if route.site { ", site" } else { "" };
        rows += &format!("| `{method} {path}` | {access}{site}{task} | {summary} |\n");
    }
    compare("api.md", |page| {
        let (before, table) = page.split_once(HEAD).unwrap();
        format!("{before}{HEAD}{rows}\n{}", table.split_once("\n\n").unwrap().1)
    });
}
