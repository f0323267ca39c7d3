//! Tests for template rendering and for the checks that run during packing.

use super::*;
use crate::{PackOptions, PackReport, pack};
use longshore_wire::level::{FIRST, SAFE_CHANGES, TASK_CONFIG};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

/// The value of `secrets.db`, which no error message may reveal.
const SECRET: &str = "hunter2";

/// Renders `source` as a file template, with fixed labels, arguments and secrets.
fn render(source: impl AsRef<[u8]>) -> Result<String, String> {
    render_at_level(source, SAFE_CHANGES)
}

/// Like [`render`], for a flow with this syntax level.
fn render_at_level(source: impl AsRef<[u8]>, syntax_level: u32) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("a.json.j2"), source).unwrap();
    let files = BTreeMap::from([("a".to_owned(), "a.json.j2".to_owned())]);
    let inputs = Inputs {
        labels: "site=ulm, gpu, core;group=a, cores=2, disks=12, ram=8GB, debug=false".parse().unwrap(),
        args: serde_json::from_str(r#"{"text": "{{ secrets.db }} <&>", "ports": [80, 443], "on": true}"#).unwrap(),
        secrets: [("db".to_owned(), SECRET.to_owned())].into(),
        ..Inputs::default()
    };
    let templates = Templates {
        adopt: None,
        dir: dir.path(),
        flow: "main",
        executable: None,
        probe: None,
        env: &BTreeMap::new(),
        files: &files,
        serves: &BTreeMap::new(),
        syntax_level,
    };
    templates.render(&inputs).map(|rendered| rendered.files["a"].clone()).map_err(|error| error.to_string())
}

/// Packs an app with this flow, the template `a.j2` and the executable `x86_64/run`. Returns its feature level.
fn pack_app(flow: &str, template: &str) -> Result<u32, String> {
    pack_report(flow, template).map(|report| report.manifest.level())
}

/// Like [`pack_app`], but returns the whole report.
fn pack_report(flow: &str, template: &str) -> Result<PackReport, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(APP_TOML), format!("name = 'a'\n[flows.main]\n{flow}\n")).unwrap();
    fs::write(dir.path().join("a.j2"), template).unwrap();
    fs::create_dir(dir.path().join("x86_64")).unwrap();
    fs::write(dir.path().join("x86_64/run"), "").unwrap();
    fs::set_permissions(dir.path().join("x86_64/run"), fs::Permissions::from_mode(0o755)).unwrap();
    pack(dir.path(), &PackOptions::default(), &mut Vec::new()).map_err(|error| error.to_string())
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
        "secrets.db | bool",
        "secrets.db > 8",
        "secrets.db | b64decode",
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
fn a_check_that_does_not_finish_times_out() {
    // Blocks on a channel, because a real endless template would use a CPU until all tests have ended.
    let (_sender, receiver) = std::sync::mpsc::sync_channel::<()>(0);
    let check =
        |engine: &mut Engine| engine.with_timeout(std::time::Duration::from_millis(10), move |_| Ok(receiver.recv()));
    assert!(Engine::run(Syntax::Extended, check).unwrap().is_err_and(|error| error.reason.contains("still running")));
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
        ("env.A = '{{ labels.a.uper() }}'", "", "unknown method"),
        (
            "env.A = '{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}'",
            "",
            "CPU or memory limit",
        ),
        ("env.A = '{{\u{a0}labels.a }}'", "", "U+00A0"),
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

#[test]
fn text_is_read_as_the_number_or_boolean_that_it_spells() {
    for (expression, expected) in [
        ("['false', 'Off', 'no', '0', '', 0, none] | map('bool') | select | list", "[]"),
        ("['true', 'ON', 'yes', '1', 1, labels.gpu] | map('bool') | reject | list", "[]"),
        ("labels.cores > 8", "false"),
        ("8 >= labels.cores", "true"),
        ("1 < labels.cores < 8", "true"),
        ("labels.cores * 2", "4"),
        ("labels.cores * labels.disks", "24"),
        ("(labels.rack | default('3')) * 1.5", "4.5"),
        ("(labels.cores if args.on else 1) * 2", "4"),
        ("labels.disks > labels.cores", "true"),
        ("labels.cores ~ '.10' > '2.1'", "true"),
        ("[labels.disks ~ '.10', '9.5'] | max", "12.10"),
        ("(labels.cores ~ '.10').split('.') | map('int') | list > [2, 9]", "true"),
        ("labels.disks > '8'", "true"),
        ("labels.cores == 2", "true"),
        ("labels.site == 2", "false"),
        ("labels.debug == false", "true"),
        ("labels.cores in [2, 4]", "true"),
        ("labels.cores not in ['2', 4]", "false"),
        ("labels.cores is gt(8)", "false"),
        ("labels.cores is even and labels.disks is divisibleby(4)", "true"),
        ("[labels.cores, 4] | max", "4"),
        ("[labels.cores, labels.disks] | select('gt', 8) | join", "12"),
        ("'0' * (labels.cores | int)", "00"),
    ] {
        assert_eq!(render(format!("{{{{ {expression} }}}}")).as_deref(), Ok(expected), "{expression}");
    }
    for expression in [
        "labels.site | bool",
        "labels.ram > 4",
        "labels.ram * 2",
        "labels.get('rack') < 4",
        "2 | bool",
        "[labels.ram, 4] | min",
    ] {
        let error = render(format!("\n{{{{ {expression} }}}}")).unwrap_err();
        assert!(error.starts_with("a.json.j2:2: ") && error.contains("is not"), "{expression}: {error}");
    }
    assert!(render("{{ labels.rack > 8 }}").unwrap_err().contains("labels.rack"));
}

#[test]
fn filters_and_methods_give_the_results_of_python() {
    for (source, expected) in [
        ("{{ 'a/b &ü~@' | urlquote }}", "a%2Fb%20%26%C3%BC~%40"),
        (r#"{{ "it's $x" | shellquote }} {{ '' | shellquote }} {{ 'a/b' | shellquote }}"#, r#"'it'"'"'s $x' '' a/b"#),
        (r#"{{ 'a"b\\c' | quote }} {{ args.on | quote }}"#, r#""a\"b\\c" "true""#),
        ("{{ 'ü?' | b64encode }} {{ 'w7\nw/' | b64decode }}", "w7w/ ü?"),
        ("{% for name, value in {'a': 1}.items() %}{{ name }}={{ value }}{% endfor %}", "a=1"),
        ("{{ 'a,b'.split(',')[1] }} {{ labels.get('rack', 'none') }} {{ labels.site.startswith('u') }}", "b none true"),
    ] {
        assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
    }
    assert!(render("{{ labels.rack | quote }}").unwrap_err().contains("undefined"));
}

#[test]
fn archives_of_earlier_releases_render_as_before() {
    assert_eq!(render_at_level("{{ labels.debug | bool }} {{ labels.cores * 2 }}", 0).as_deref(), Ok("true 22"));
}

#[test]
fn only_flows_that_older_workers_would_misread_need_level_9() {
    let flow = "entry = ['x86_64/run']\nfiles.a = 'a.j2'\nargs.port = 80\nrequired.args = ['table']";
    for (expression, expected) in [
        ("labels.a | int > 8 and args.port * 2 + 1 < 100 and '-' * 8", TASK_CONFIG),
        ("labels.a == 'x' or labels.a == node.name or labels.a in ['x'] or 'a' in labels", TASK_CONFIG),
        ("[labels.a | int, 4] | max", TASK_CONFIG),
        ("labels.a > 8", SAFE_CHANGES),
        ("labels.a in [2]", SAFE_CHANGES),
        ("labels.a is odd", SAFE_CHANGES),
        ("[labels.a, 4] | max", SAFE_CHANGES),
        ("labels.a | bool", SAFE_CHANGES),
        ("labels.a | urlquote if false", SAFE_CHANGES),
        ("[labels.a] | map('b64encode') | list", SAFE_CHANGES),
        ("args.items() | list", SAFE_CHANGES),
        ("args.table.items() | list", SAFE_CHANGES),
    ] {
        assert_eq!(pack_app(flow, &format!("{{{{ {expression} }}}}")), Ok(expected), "{expression}");
    }
    for (schedule, expected) in [
        ("cron = '*/5 * * * *'", TASK_CONFIG),
        ("cron = '0/5 * * * *'", SAFE_CHANGES),
        ("cron = '@daily', time_zone = 'local'", SAFE_CHANGES),
    ] {
        assert_eq!(pack_app(&format!("{flow}\nschedule = {{ {schedule} }}"), ""), Ok(expected), "{schedule}");
    }
}

#[test]
fn packing_warns_about_unreached_errors_and_refuses_what_renders_wrongly() {
    let pack = |template| pack_report("entry = ['x86_64/run']\nfiles.a = 'a.j2'", template);
    let warnings = pack("\n{% if labels.a == 'x' %}{{ 1 | to_yaml }}{% endif %}").unwrap().warnings;
    assert!(warnings.concat().starts_with("a.j2:2: 'to_yaml' is not a known filter"), "{warnings:?}");
    for (template, expected) in [
        ("#!/bin/sh\necho {{ labels.a | quote }}", "a.j2:2: `quote` adds double quotes"),
        ("{% for a in [1] %}{{ loop.previtem is defined }}{% endfor %}", "a.j2:1: loop.previtem is always undefined"),
    ] {
        assert!(pack(template).unwrap_err().starts_with(expected), "{template}");
    }
}
