//! Tests for template rendering and for the checks that run during packing.

use super::*;
use crate::{PackOptions, pack};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

/// The value of `secrets.db`, which no error message may reveal.
const SECRET: &str = "hunter2";

/// Renders `source` as a file template, with fixed labels, arguments and secrets.
fn render(source: impl AsRef<[u8]>) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("a.json.j2"), source).unwrap();
    let files = BTreeMap::from([("a".to_owned(), "a.json.j2".to_owned())]);
    let inputs = Inputs {
        labels: "site=ulm, gpu, core;group=a".parse().unwrap(),
        args: serde_json::from_str(r#"{"text": "{{ secrets.db }} <&>", "ports": [80, 443], "on": true}"#).unwrap(),
        secrets: [("db".to_owned(), SECRET.to_owned())].into(),
        ..Inputs::default()
    };
    let templates = Templates {
        dir: dir.path(),
        flow: "main",
        executable: None,
        probe: None,
        env: &BTreeMap::new(),
        files: &files,
    };
    templates.render(&inputs).map(|rendered| rendered.files["a"].clone()).map_err(|error| error.to_string())
}

/// Packs an app with this flow, the template `a.j2` and the executable `x86_64/run`. Returns its feature level.
fn pack_app(flow: &str, template: &str) -> Result<u32, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(APP_TOML), format!("name = 'a'\n[flows.main]\n{flow}\n")).unwrap();
    fs::write(dir.path().join("a.j2"), template).unwrap();
    fs::create_dir(dir.path().join("x86_64")).unwrap();
    fs::write(dir.path().join("x86_64/run"), "").unwrap();
    fs::set_permissions(dir.path().join("x86_64/run"), fs::Permissions::from_mode(0o755)).unwrap();
    let report = pack(dir.path(), &PackOptions::default(), &mut Vec::new());
    report.map(|report| report.manifest.level()).map_err(|error| error.to_string())
}

#[test]
fn values_are_inserted_verbatim() {
    for (source, expected) in [
        ("{{ labels.site }} {{ labels['core;group'] }} {{ labels.gpu }}\n", "ulm a true\n"),
        ("{{ args.text }}|{{ secrets.db }}", "{{ secrets.db }} <&>|hunter2"),
        ("{% for port in args.ports %}{{ port }};{% endfor %}{{ args.on }}", "80;443;true"),
        ("{{ labels.rack | default('none') }} {{ args.ports | tojson }}", "none [80, 443]"),
        ("\u{feff}a\r\n{{ labels.site }}\r\n", "a\nulm\n"),
    ] {
        assert_eq!(render(source).as_deref(), Ok(expected));
    }
}

#[test]
fn an_undefined_name_is_reported_with_its_line() {
    let error = render("\n\n{{ labels.rack }}").unwrap_err();
    assert!(error.starts_with("a.json.j2:3: undefined value") && error.contains("labels.rack"), "{error}");
}

#[test]
fn errors_never_contain_a_secret() {
    for expression in [
        "labels[secrets.db]",
        "labels[secrets.db | upper].x",
        "secrets.db | int",
        "[1] | map(secrets.db) | list",
        "[1] | select(secrets.db) | list",
        "dict(**{secrets.db: 1}) | sort(**{secrets.db: 1})",
    ] {
        let error = render(format!("{{{{ {expression} }}}}")).unwrap_err();
        assert!(!error.to_lowercase().contains(SECRET) && error.contains(expression), "{error}");
    }
}

#[test]
fn cpu_memory_and_recursion_depth_are_bounded() {
    for source in [
        "{{ 'x' * 10**10 }}".to_owned(),
        "{{ ('x' * 90000000) | length }}".to_owned(),
        "{{ 'x' * 5000000 }}".to_owned(),
        "{{ range(10**9) | list }}".to_owned(),
        "{{ ([1] * 90000000) | list | length }}".to_owned(),
        "{{ 'a\nb' | indent(10**10) }}".to_owned(),
        "{{ '%9999999999s' | format('a') }}".to_owned(),
        "{{ [1] | batch(10**10, 0) | list }}".to_owned(),
        "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}".to_owned(),
        "{% for a in [1] recursive %}{{ loop([1]) }}{% endfor %}".to_owned(),
        format!("{{% set a = 'xx' %}}{}", "{% set a = a ~ a %}".repeat(60)),
        format!("{{{{ {} }}}}", "(".repeat(100_000)),
        "x".repeat(300_000),
    ] {
        assert!(render(&source).is_err(), "{source:.80}");
    }
}

#[test]
fn packing_reports_errors_with_file_and_line() {
    for (flow, template, expected) in [
        ("env.A = '{{ labels.a'", "", "app.toml:4: env.A: syntax error"),
        ("env.A = '{{ lables.a }}'", "", "app.toml:4: env.A: unknown name 'lables'; did you mean 'labels'?"),
        ("env.A = '{{ args.a }}'", "", "no argument 'a'"),
        ("env.A = '{{ secrets.a }}'", "", "no secret 'a'"),
        ("env.A = '{{ node.nmae }}'", "", "did you mean 'name'?"),
        ("env.A = '{{ labels.a | uper }}'", "", "unknown filter"),
        ("env.LONGSHORE_DATA = 'a'", "", "LONGSHORE_"),
        ("env.'A=' = 'a'", "", "a variable's name"),
        ("files.a = 'a.j2'", "site\n{{ 1 }} site\n{{ site }}", "a.j2:3: unknown name 'site'"),
        ("files.a = 'a.j2'", "\n{% if %}", "a.j2:2: syntax error"),
        ("files.a = 'b.j2'", "", "app.toml:4: files.a: cannot read 'b.j2'"),
        ("files.a.conf = 'a.j2'", "", "in quotes"),
        ("files.'../a' = 'a.j2'", "", "not a relative path"),
        ("files.a = '/etc/passwd'", "", "not a relative path"),
        ("stop.signal = 'KILL'", "", "expected one of TERM, INT"),
    ] {
        let error = pack_app(&format!("entry = ['x86_64/run']\n{flow}"), template).unwrap_err();
        assert!(error.contains(expected), "{flow}: {error}");
    }
    assert!(pack_app("entry = ['./{{ secrets.a }}']", "").unwrap_err().contains("command line"));
    assert!(pack_app("entry = ['./{{ node.arch }}/rnu']", "").unwrap_err().contains("not in the archive"));
}

#[test]
fn feature_level_depends_on_the_keys_in_use() {
    use longshore_wire::level::{FIRST, TASK_CONFIG};
    assert_eq!(pack_app("entry = ['x86_64/run', '{{.Id}}']\nstop.signal = 'TERM'", ""), Ok(FIRST));
    for flow in [
        "entry = ['/bin/true']",
        "entry = ['./{{ labels.arch }}/run']",
        "entry = ['x86_64/run']\nstop.signal = 'SIGINT'",
        "entry = ['x86_64/run']\nenv.PORT = 80",
        "entry = ['x86_64/run']\nfiles.'conf.d/a' = './a.j2'",
    ] {
        assert_eq!(
            pack_app(flow, "{% for i in range(2) %}{{ loop.index }}{{ labels.a }}{% endfor %}"),
            Ok(TASK_CONFIG),
            "{flow}"
        );
    }
}
