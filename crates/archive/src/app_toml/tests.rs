//! Tests of the parser of `app.toml`.

use super::*;

#[test]
fn parses_a_complete_file() {
    let text = "name = \"greeter\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./greet.sh\"]\nready = \"socket\"\n[flows.main.args]\n\
        greeting = \"hello\"\nlist = [1, 2.5, true]\n[flows.main.required]\nargs = [\"room\"]\n\
        [flows.main.restart]\npolicy = \"on-failure\"\n[flows.main.limits]\nmemory = \"256MiB\"\ncpu = 2\nopen_files = 64\n\
        [requests.uptime]\nentry = [\"./uptime.sh\"]\ntimeout = \"10s\"\n[requests.state]\n";
    let app = parse(Path::new(APP_TOML), text).unwrap();
    let flow = &app.flows["main"];
    assert_eq!(serde_json::to_string(&flow.args).unwrap(), r#"{"greeting":"hello","list":[1,2.5,true],"room":null}"#);
    assert_eq!((flow.settings.restart, flow.settings.ready), (RestartPolicy::OnFailure, Ready::Socket));
    assert_eq!(flow.settings.limits, Limits { memory: Some(256 << 20), cpu: Some(2000), open_files: Some(64) });
    let uptime = RequestEntry { entry: vec!["./uptime.sh".to_owned()], timeout_ms: Some(10_000), ..Default::default() };
    let state = RequestEntry { entry: vec![], timeout_ms: None, ..Default::default() };
    assert_eq!(app.requests, BTreeMap::from([("uptime".to_owned(), uptime), ("state".to_owned(), state)]));
}

#[test]
fn errors_include_line_key_and_suggestion() {
    let head = "name = \"a\"\nruntime = \"exec\"\n";
    for (text, line, expected) in [
        ("colour = 1\nruntime = \"exec\"\n[flows.main]\nentry = [\"x\"]\n", 1, "colour"),
        (
            &format!("{head}[flows.main]\nentry = [\"x\"]\n[flows.main.limit]\n"),
            5,
            "flows.main.limit: unknown key; did you mean 'limits'?",
        ),
        ("[flows.main]\nentyr = [\"x\"]\n", 2, "flows.main.entyr: unknown key; did you mean 'entry'?"),
        ("[flows.main]\nrestart.policy = \"on_failure\"\n", 2, "did you mean 'on-failure'?"),
        ("[flows.main]\nrestart = \"always\"\n", 2, "flows.main.restart: expected a table"),
        ("[flows.main]\nentry = \"x\"\n", 2, "flows.main.entry: expected a list"),
        ("[flows.main]\nentry = [\"x\"]\nready = \"soon\"\n", 3, "flows.main.ready: \"soon\" is not"),
        ("[flows.main]\nentry = [\"x\"]\nlimits = { cpu = 0 }\n", 3, "flows.main.limits.cpu: "),
        ("[flows.main]\nentry = ['x']\ntopics = ['a b']\n", 3, "'a b' is not a topic name"),
        ("[flows.main]\nentry = ['x']\ntopics = [{ name = 'a', can = ['apend'] }]\n", 3, "did you mean 'append'?"),
        ("[flows.main]\nentry = ['x']\ntopics = [{ name = 'a', can = [] }]\n", 3, "`can` of topic 'a' is empty"),
        ("[flows.main]\nentry = ['x']\ntopics = [{ name = 'a' }]\n", 3, "missing field `can`"),
        ("[flows.main]\nentry = ['x']\ntopics = [{ name = 'a', can = ['read'] }, 'a']\n", 3, "listed twice"),
        ("[flows.main]\nentry = ['x']\nkeys = 'sites'\n", 3, "did you mean 'site'?"),
        ("[flows.main]\nentry = ['x']\nkeys = ['site']\n", 3, r#"expected "app" or "site", found array"#),
        ("[flows.main]\nentry = ['x']\nreserve.cpu = -1\n", 3, "flows.main.reserve.cpu: "),
        ("[flows.main]\nentry = ['x']\nreserve.memory = '512'\n", 3, "expected a number and a unit"),
        ("\n[flows.main]\n", 2, "flows.main: entry is missing"),
        ("[flows.main]\nenv.A = 'b'\n", 1, "or runtime = \"compose\""),
        ("[requests.a]\ntimeout = \"20M\"\n", 2, "ambiguous"),
        ("[flows.main]\nimage = \"x\"\n", 2, "needs runtime"),
        ("runtime = \"docker\"\n[flows.main]\n", 2, "image is missing"),
        ("[flows.main]\nruntime = 'compos'\n", 2, "did you mean 'compose'?"),
        ("[flows.main]\nentry = ['x']\ncompose = ['a.yaml']\n", 3, "needs runtime"),
        ("[flows.main]\nruntime = 'compose'\ncompose = ['../a.yaml']\n", 3, "outside the app"),
        ("[flows.main]\nruntime = 'compose'\ncompose = []\n", 3, "at least one"),
        ("[flows.main]\nruntime = 'compose'\nlimits.cpu = 1\n", 3, "in the Compose file"),
        ("[flows.main]\nruntime = 'compose'\nhealth.command = ['x']\n", 3, "`healthcheck`"),
        ("runtime = \"doker\"\n", 1, "did you mean 'docker'?"),
        (&format!("{head}[flows.main]\nentry = []\n"), 4, "empty"),
        (&format!("{head}[flows.main]\nentry = [\"x\"]\nlimits.memory = \"256\"\n"), 5, "256MiB"),
        (&format!("{head}[flows.main]\nentry = [\"x\"]\nargs.a = 1\nrequired.args = [\"a\"]\n"), 6, "required"),
        (&format!("{head}[requests.a]\nentry = []\n"), 4, "empty"),
        (&format!("{head}[requests.a]\ntimeout = \"10\"\n"), 4, "10s"),
        (&format!("{head}[flows.Main]\nentry = [\"x\"]\n"), 3, "Main"),
        (&format!("{head}[flows.main]\nentry = [\"x\"]\nrestart.policy = \"often\"\n"), 5, "often"),
        ("name = \"A b\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"x\"]\n", 1, "A b"),
    ] {
        match parse(Path::new(APP_TOML), text).err().unwrap() {
            ArchiveError::AppToml { line: found, reason, .. } => {
                assert!(found == line && reason.contains(expected), "{found}: {reason}")
            }
            other => panic!("{other}"),
        }
    }
}
