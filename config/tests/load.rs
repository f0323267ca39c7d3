//! Tests of loading the configuration from files and environment variables.
#![allow(clippy::unwrap_used)]

use longshore_config::{Config, ConfigError, ControlOnStop, WorkerOnStop, load};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Role, Transport};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// A worker's `node.toml`. It ends in `[auth]`, and tests of error locations depend on its line count.
const WORKER: &str = r#"[node]
name = "edge-7"
roles = ["worker"]
labels = "core;group=group1;master, dc;name=eu-1"

[cluster]
name = "prod"
discovery = ["longshore://cluster.example.com", "longshore://10.0.0.1:8143;transport=wss"]

[auth]
secret_file = "worker.secret"
"#;

/// A minimal `node.toml` for a control node.
const CONTROL: &str = r#"
[node]
name = "control-1"
roles = ["control"]
data_dir = "/srv/longshore"
[cluster]
name = "prod"
[auth]
secret_file = "/etc/longshore/control.secret"
"#;

/// Creates a directory whose `node.toml` has this content.
fn config_dir(text: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("node.toml"), text).unwrap();
    dir
}

/// Loads `node.toml` from `dir`, with `variables` as the entire environment.
fn load_in(dir: &Path, variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let variables: Vec<_> = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    load(&dir.join("node.toml"), variables.into_iter())
}

/// Loads a configuration whose `node.toml` has this content, with an empty environment.
fn load_text(text: &str) -> Result<Config, ConfigError> {
    load_in(config_dir(text).path(), &[])
}

/// Returns the error message for this configuration, without the path of the temporary directory.
fn error_message(text: &str) -> String {
    let dir = config_dir(text);
    let error = load_in(dir.path(), &[]).unwrap_err().to_string();
    error.replace(&format!("{}/", dir.path().display()), "")
}

#[test]
fn explicit_values_and_defaults_are_loaded() {
    let dir = config_dir(WORKER);
    let config = load_in(dir.path(), &[("PATH", "/bin"), ("LONGSHORE_LOG", "debug")]).unwrap();
    assert_eq!(config.node.name, "edge-7");
    assert!(config.has_role(Role::Worker) && !config.has_role(Role::Control));
    assert_eq!(config.node.data_dir, PathBuf::from("/var/lib/longshore"));
    assert_eq!(config.node.labels.to_string(), "core;group=group1;master, dc;name=eu-1");
    assert_eq!(config.cluster.discovery[1].transport, Some(Transport::Wss));
    assert_eq!(config.auth.secret_file, dir.path().join("worker.secret"), "relative to the file");
    assert_eq!(config.auth.credential, "worker");
    assert_eq!(config.tls.verify, TlsVerify::Binding);
    assert_eq!(config.timers.session_lost_after, Duration::from_secs(10));
    assert_eq!((config.worker.on_stop, config.control.on_stop), (WorkerOnStop::Keep, ControlOnStop::Stay));
    assert!(config.listen.is_empty() && config.proxy.url.is_none());
}

#[test]
fn listeners_default_their_port_transport_and_advertised_address() {
    let config = load_text(&format!(
        "{CONTROL}{}",
        r#"
[[listen]]
uri = "longshore://0.0.0.0:443;transport=wss;path=/edge"
advertise = "control-1.example.com"
[[listen]]
uri = "longshore://10.0.0.5"
[[listen]]
uri = "longshore://10.0.0.5;transport=quic"
[[listen]]
uri = "longshore://[::]:8140;transport=tcp"
[[listen]]
uri = "longshore://127.0.0.1:8180;transport=ws"
advertise = "longshore://lb.example.com:443;transport=wss"
"#
    ))
    .unwrap();
    let listeners: Vec<_> = config
        .listen
        .iter()
        .map(|listener| format!("{} {} {}", listener.transport, listener.bind, listener.advertise.as_ref().unwrap()))
        .collect();
    assert_eq!(
        listeners,
        [
            "wss 0.0.0.0:443 longshore://control-1.example.com:443;transport=wss;path=/edge",
            "tls 10.0.0.5:8139 longshore://10.0.0.5:8139;transport=tls",
            "quic 10.0.0.5:8139 longshore://10.0.0.5:8139;transport=quic",
            "tcp [::]:8140 longshore://control-1:8140;transport=tcp",
            "ws 127.0.0.1:8180 longshore://lb.example.com:443;transport=wss",
        ]
    );
    let defaults = load_text(CONTROL).unwrap();
    assert_eq!(defaults.listen[0].bind.to_string(), "0.0.0.0:8139");
    assert_eq!(defaults.api.listen[0].to_string(), "127.0.0.1:8138");
    assert_eq!(defaults.api.socket, PathBuf::from("/srv/longshore/api.sock"));
}

#[test]
fn unknown_keys_are_rejected_with_file_and_line() {
    for (text, expected) in [
        ("[node]\nnmae = \"a\"\n", "node.toml:2: unknown field `nmae`, expected one of `name`, `roles`"),
        ("\n[clutser]\nname = \"a\"\n", "node.toml:2: unknown field `clutser`, expected one of `node`, `cluster`"),
        ("data_dir = \"x\"\n", "node.toml:1: unknown field `data_dir`"),
        (
            "[node]\n[[listen]]\nuri = \"longshore://127.0.0.1\"\nadvertize = \"x\"\n",
            "node.toml:4: unknown field `advertize`, expected `uri` or `advertise`",
        ),
    ] {
        let message = error_message(text);
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn errors_name_the_key_and_give_an_example() {
    let shell = "; an example of worker.shell is `shell = true`, under [worker]";
    for (text, expected) in [
        ("[worker]\nshell = \"yes\"\nmetered = true\n", shell),
        ("[worker]\nmetered = true\nshell = yes\n", shell),
        ("[worker]\nshell =\n", shell),
        ("worker.shell = 1\n", shell),
        ("[auth]\nshell = true\n", shell),
        ("shell = true\n", shell),
        ("[worker]\nforward = [\n22,\n1.5]\n", "worker.forward is `forward = [22]`, under [worker]"),
        ("[timers]\nping_every = 5\n", "timers.ping_every is `ping_every = \"5s\"`, under [timers]"),
    ] {
        let message = error_message(text);
        assert!(message.ends_with(expected), "{text}: {message}");
    }
    for text in ["[worker]\nshell = true\n[node\n", "[worker]\nshell = true\nname = \"a\"\n"] {
        assert!(!error_message(text).contains("an example"), "{text}");
    }
}

#[test]
fn invalid_values_are_rejected_with_file_and_line() {
    for (text, expected) in [
        (
            "[timers]\nping_every = 5\n",
            "node.toml:2: invalid type: integer `5`, expected a duration with a unit, such as \"5s\"",
        ),
        ("[timers]\nheartbeat = \"0s\"\n", "node.toml:2: '0s' must be greater than 0 and at most 24h"),
        ("[timers]\n\nheartbeat = \"soon\"\n", "node.toml:3: 'soon': invalid duration"),
        (
            "[cluster]\ndiscovery = [\n\"http://x\"]\n",
            "node.toml:2: 'http://x': a cluster URI starts with longshore://",
        ),
        ("[dns]\nnameservers = \"dns\"\n", "node.toml:2: 'dns' is not a DNS server"),
        ("[node]\nlabels = \"a,,b\"\n", "node.toml:2: labels '': a name or value is empty"),
        (
            "[[listen]]\nuri = \"longshore://example.com\"\n",
            "node.toml:1: listen.uri: 'example.com' is not an IP address",
        ),
        (
            "[[listen]]\nuri = \"longshore://0.0.0.0\"\nadvertise = \"0.0.0.0\"\n",
            "node.toml:1: listen.advertise: no node can dial",
        ),
        ("[node]\nroles = [\"wroker\"]\n", "node.toml:2: unknown variant"),
        ("[node\n", "node.toml:1: "),
    ] {
        let message = error_message(text);
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn missing_keys_come_with_an_example() {
    for (text, key) in [
        ("", "node.roles"),
        ("[node]\nroles = [\"worker\"]\nname = \"a\"\n", "cluster.name"),
        ("[node]\nroles = \"worker\"\nname = \"a\"\n[cluster]\nname = \"c\"\n", "cluster.discovery"),
        (&WORKER.replace("secret_file = \"worker.secret\"", ""), "auth.secret_file"),
        (&WORKER.replace("[\"worker\"]", "[\"worker\", \"control\"]"), "auth.worker_secret_file"),
        (&format!("{WORKER}[tls]\ncert_file = \"a\"\n"), "tls.key_file"),
        (&format!("{WORKER}[tls]\nverify = \"ca\"\n"), "tls.ca_file"),
        (&format!("{WORKER}[tls]\nverify = \"pin\"\n"), "tls.pin_file"),
    ] {
        let name = key.rsplit('.').next().unwrap();
        match load_text(text).unwrap_err() {
            ConfigError::Missing { key: missing, example, .. } => {
                assert!(missing == key && example.contains(name), "{missing}")
            }
            other => panic!("{key}: {other}"),
        }
    }
}

#[test]
fn conflicting_and_invalid_values_name_their_key() {
    for (extra, expected) in [
        ("[control]\nvoters = 4\n", "control.voters"),
        (
            "[worker]\nsite_listen = \"127.0.0.1:1\"\n[[listen]]\nuri = \"longshore://127.0.0.1:1\"\n",
            "worker.site_listen",
        ),
        ("[timers]\nheartbeat = \"1s\"\n", "timers.heartbeat"),
        ("[timers]\nping_every = \"10s\"\n", "timers.ping_every"),
        (
            "[[listen]]\nuri = \"longshore://127.0.0.1:1\"\n[[listen]]\nuri = \"longshore://127.0.0.1:1;transport=tcp\"\n",
            "listen.uri",
        ),
    ] {
        match load_text(&format!("{CONTROL}{extra}")).unwrap_err() {
            ConfigError::Conflict { key, .. } => assert_eq!(key, expected),
            other => panic!("{other}"),
        }
    }
    assert!(error_message(&WORKER.replace("edge-7", "edge 7")).contains("node.name: 'edge 7'"));
    assert!(error_message(&WORKER.replace("[\"worker\"]", "[\"client\"]")).contains("node.roles"));
}

#[test]
fn later_sources_replace_single_keys() {
    let dir = config_dir(&format!("{WORKER}[timers]\nping_every = \"1s\"\nvoter_grace = \"3s\"\n"));
    let drop_ins = dir.path().join("conf.d");
    fs::create_dir(&drop_ins).unwrap();
    fs::write(drop_ins.join("20-b.toml"), "[timers]\nping_every = \"3s\"\n[cluster]\ndiscovery = \"longshore://b\"\n")
        .unwrap();
    fs::write(drop_ins.join("10-a.toml"), "[timers]\nping_every = \"2s\"\nconnect_timeout = \"2s\"\n").unwrap();
    fs::write(drop_ins.join("notes.txt"), "not read").unwrap();
    fs::write(drop_ins.join(".10-a.toml.swp"), "not read").unwrap();
    let config = load_in(dir.path(), &[]).unwrap();
    let secs = Duration::from_secs;
    assert_eq!(config.timers.ping_every, secs(3), "files apply in name order");
    assert_eq!(
        (config.timers.connect_timeout, config.timers.voter_grace),
        (secs(2), secs(3)),
        "other keys are preserved"
    );
    assert_eq!(config.cluster.discovery.len(), 1, "lists are replaced entirely");
    assert_eq!(config.cluster.name, "prod");

    let config = load_in(dir.path(), &[("LONGSHORE_TIMERS__PING_EVERY", "4s")]).unwrap();
    assert_eq!(config.timers.ping_every, secs(4), "the environment overrides the files");

    fs::write(drop_ins.join("30-c.toml"), "\n[node]\nnaem = \"x\"\n").unwrap();
    let error = load_in(dir.path(), &[]).unwrap_err().to_string();
    assert!(error.contains("conf.d/30-c.toml:3: unknown field `naem`"), "{error}");
}

#[test]
fn environment_variables_set_keys() {
    let dir = config_dir("");
    let config = load_in(
        dir.path(),
        &[
            ("LONGSHORE_NODE__NAME", "n1"),
            ("LONGSHORE_NODE__ROLES", "control, worker"),
            ("LONGSHORE_NODE__LABELS", "a;b=1, c"),
            ("LONGSHORE_CLUSTER__NAME", "c"),
            ("LONGSHORE_AUTH__SECRET_FILE", "/s"),
            ("LONGSHORE_AUTH__WORKER_SECRET_FILE", "/w"),
            ("LONGSHORE_API__LISTEN", "127.0.0.1:1,127.0.0.1:2"),
            ("LONGSHORE_CONTROL__VOTERS", "5"),
            ("LONGSHORE_LISTEN__ADVERTISE", "example.com:99"),
            ("LONGSHORE_LISTEN__URI", "longshore://0.0.0.0:8139"),
            ("LONGSHORE_DNS__NAMESERVERS", "127.0.0.1:5353, ::1"),
        ],
    )
    .unwrap();
    assert_eq!(config.node.roles, [Role::Control, Role::Worker]);
    assert_eq!((config.node.labels.items().count(), config.api.listen.len(), config.control.voters), (2, 2, 5));
    assert_eq!(config.listen[0].advertise.as_ref().unwrap().port, Some(99));
    assert_eq!(config.dns.nameservers[1].to_string(), "[::1]:53");
    assert_eq!((config.auth.credential.as_str(), config.auth.worker_credential.as_str()), ("control", "worker"));

    let dir = config_dir(WORKER);
    for (name, value, expected) in [
        ("LONGSHORE_CONTROL__VOTERS", "many", "control.voters"),
        ("LONGSHORE_NODE_DATA_DIR", "data", "rename it to LONGSHORE_NODE__DATA_DIR"),
        ("LONGSHORE_TIMERS__HEARTBEAT", "5", "'5': invalid duration"),
        ("LONGSHORE_LISTEN__ADVERTISE", "x", "uri"),
    ] {
        let error = load_in(dir.path(), &[(name, value)]).unwrap_err().to_string();
        assert!(error.contains("environment") && error.contains(expected), "{error}");
    }
}

/// Kubernetes sets such variables for each Service.
#[test]
fn a_variable_that_sets_no_key_is_ignored() {
    let unrelated = [
        ("LONGSHORE_PORT", "tcp://10.96.0.17:8143"),
        ("LONGSHORE_PORT_8138_TCP", "tcp://10.96.0.17:8138"),
        ("LONGSHORE_API_SERVICE_PORT_WSS", "8143"),
        ("LONGSHORE_NODE_SERVICE_HOST", "10.96.0.17"),
        ("LONGSHORE_NODE__NAEM", "x"),
    ];
    assert_eq!(load_in(config_dir(WORKER).path(), &unrelated).unwrap().node.name, "edge-7");
}

#[test]
fn the_proxy_password_is_never_shown() {
    let dir = config_dir(&format!("{WORKER}[proxy]\nurl = \"http://me:s3cr%3At@proxy:3128\"\n"));
    let config = load_in(dir.path(), &[]).unwrap();
    assert_eq!(config.proxy.url.as_ref().unwrap().with_password(), "http://me:s3cr%3At@proxy:3128/");
    let output = format!("{} {config:?}", config.to_redacted_toml());
    assert!(output.contains("http://me:REDACTED@proxy:3128") && !output.contains("s3cr"), "{output}");
    for invalid_url in ["http://me:s3cret@pro xy:1", "me:s3cret@proxy", "ftp://me:s3cret@proxy"] {
        let error = error_message(&format!("{WORKER}[proxy]\nurl = \"{invalid_url}\"\n"));
        assert!(
            error.starts_with("node.toml:13: ") && error.contains("socks5h") && !error.contains("s3cret"),
            "{error}"
        );
        let dir = config_dir(WORKER);
        for name in ["LONGSHORE_PROXY__URL", "HTTPS_PROXY"] {
            let error =
                load_in(dir.path(), &[(name, invalid_url)]).map_or_else(|error| error.to_string(), |_| String::new());
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}

#[test]
fn a_worker_takes_its_proxy_from_the_environment() {
    let load_proxy =
        |text: &str, variables: &[(&str, &str)]| load_in(config_dir(text).path(), variables).unwrap().proxy;
    let variables = [("HTTPS_PROXY", "http://upper:1"), ("https_proxy", "lower:2"), ("NO_PROXY", "a,  b.c")];
    let from_env = load_proxy(WORKER, &variables);
    assert_eq!((from_env.url.unwrap().to_string().as_str(), from_env.no_proxy.len()), ("http://lower:2", 2));
    assert!(load_proxy(WORKER, &[("HTTPS_PROXY", " ")]).url.is_none(), "empty is unset");
    assert!(load_proxy(CONTROL, &variables).url.is_none(), "control nodes ignore the proxy variables");
    let with_proxy = format!("{WORKER}[proxy]\nurl = \"socks5h://own\"\nno_proxy = [\"10.0.0.0/8\"]\n");
    let from_file = load_proxy(&with_proxy, &variables);
    assert_eq!(
        (from_file.url.unwrap().to_string().as_str(), from_file.no_proxy),
        ("socks5h://own", vec!["10.0.0.0/8".to_owned()])
    );
}

#[test]
fn rendered_config_round_trips() {
    let extra = "[[listen]]\nuri = \"longshore://0.0.0.0:443;transport=wss;path=/x\"\n[timers]\nheartbeat = \"90ms\"\n";
    let proxy = "[proxy]\nurl = \"https://proxy\"\nno_proxy = [\"a\", \"10.0.0.0/8\"]\n";
    for text in [WORKER.to_owned(), format!("{CONTROL}{extra}"), format!("{WORKER}{proxy}")] {
        let config = load_text(&text).unwrap();
        let reloaded = load_text(&config.to_redacted_toml())
            .unwrap_or_else(|error| panic!("{error}\n{}", config.to_redacted_toml()));
        assert_eq!(reloaded, config);
    }
}

#[test]
fn missing_file_is_a_read_error() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(load_in(dir.path(), &[]), Err(ConfigError::Read { .. })));
}

#[test]
fn keys_of_a_later_release_do_not_prevent_fallback() {
    let later = "new_key = 1\n[[listen]]\nuri = 'longshore://127.0.0.1:1'\nnew_key = 2\n[new_section]\na = 3\n";
    let dir = config_dir(&format!("{CONTROL}{later}"));
    let path = dir.path().join("node.toml");
    for (release, text) in [("0.2", "node.data_dir = 'data'"), ("99.0", "node.data_dir = 'not read'")] {
        let drop_ins = dir.path().join("conf.d").join(release);
        fs::create_dir_all(&drop_ins).unwrap();
        fs::write(drop_ins.join("a.toml"), text).unwrap();
    }
    assert!(load_in(dir.path(), &[]).is_err());
    assert_eq!(longshore_config::read_data_dir(&path, std::iter::empty()), Some(dir.path().join("data")));
    let config = longshore_config::load_ignoring_unknown(&path, std::iter::empty()).unwrap();
    assert_eq!((config.node.name.as_str(), &config.node.data_dir), ("control-1", &dir.path().join("data")));
}

#[test]
fn a_file_saved_on_windows_gives_the_same_configuration() {
    let dir = config_dir(WORKER);
    let clean = load_in(dir.path(), &[]).unwrap();
    let saved = format!("\u{feff}{}", WORKER.replace('\n', " \r\n"));
    for bytes in [saved.as_bytes().to_vec(), saved.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        fs::write(dir.path().join("node.toml"), bytes).unwrap();
        assert_eq!(load_in(dir.path(), &[]).unwrap(), clean);
    }
}

#[test]
fn variables_that_look_like_numbers_stay_text() {
    for text in ["007", "4.20", "1e3", "89310410106543789301"] {
        let variables = [("LONGSHORE_NODE__NAME", text), ("LONGSHORE_NODE__LABELS", text)];
        let node = load_in(config_dir(WORKER).path(), &variables).unwrap().node;
        assert_eq!([node.name, node.labels.to_string()], [text, text]);
    }
}
