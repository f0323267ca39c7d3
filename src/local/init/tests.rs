//! Tests of the files that `init` writes, and of the input that it refuses.

use super::*;
use clap::Parser;
use longshore_config::{ApiTls, Config};
use longshore_transport::ServerTls;
use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    init: Init,
}

fn parse(dir: &Path, options: &str) -> Result<Init, clap::Error> {
    let words = ["init", dir.to_str().unwrap(), "--iterations=4096"].into_iter().chain(options.split_whitespace());
    CommandLine::try_parse_from(words).map(|line| line.init)
}

fn run(dir: &Path, options: &str) -> anyhow::Result<()> {
    write_all(&parse(dir, options).unwrap())
}

fn load(file: &Path) -> Config {
    longshore_config::load(file, std::iter::empty()).unwrap()
}

fn list(dir: &Path) -> String {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names.join(" ")
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn generated_files_are_valid_and_never_overwritten() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a/b");
    run(&dir, "--cluster prod").unwrap();
    for name in ["control.toml", "worker.toml"] {
        let config = load(&dir.join(name));
        assert_eq!(config.cluster.name, "prod");
        Secret::from_file(&config.auth.secret_file).unwrap();
        assert_eq!(config.snapshots.dir, (name == "control.toml").then(|| dir.join("data/snapshots")));
    }
    assert_eq!(mode(&dir.join("worker.secret")), 0o600);
    let verifiers = fs::read(dir.join("verifiers.json")).unwrap();
    assert_eq!(serde_json::from_slice::<Vec<Verifier>>(&verifiers).unwrap().len(), 3);
    let before = fs::read(dir.join("worker.secret")).unwrap();
    fs::remove_file(dir.join("control.toml")).unwrap();
    assert!(run(&dir, "--cluster prod").unwrap_err().to_string().contains("worker.secret"));
    assert_eq!(fs::read(dir.join("worker.secret")).unwrap(), before);
}

#[test]
fn each_control_node_gets_its_own_address_and_key_and_the_same_secret() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(dir, "--control a.example.com,192.0.2.2:8143 --control [2001:db8::3]").unwrap();
    assert_eq!(list(dir), "ca.key ca.pem control-1 control-2 control-3");
    assert_eq!(list(&dir.join("control-1")), "api.crt api.key control.secret control.toml verifiers.json");
    assert_eq!(list(&dir.join("control-2")), "api.crt api.key control.secret control.toml");
    assert_eq!(mode(&dir.join("ca.key")), 0o600);
    let (mut keys, mut secrets) = (HashSet::new(), HashSet::new());
    for (index, (name, bind, advertise)) in [
        ("control-1", "0.0.0.0:443", "a.example.com:443"),
        ("control-2", "0.0.0.0:8143", "192.0.2.2:8143"),
        ("control-3", "[::]:443", "[2001:db8::3]:443"),
    ]
    .into_iter()
    .enumerate()
    {
        let config = load(&dir.join(name).join("control.toml"));
        assert_eq!(config.node.name, name);
        assert_eq!(config.listen[0].bind.to_string(), bind);
        let uri = config.listen[0].advertise.clone().unwrap();
        assert_eq!(uri.to_string(), format!("longshore://{advertise};transport=wss"));
        assert_eq!(config.cluster.discovery[index], uri);
        assert_eq!(config.api.tls, ApiTls::On);
        assert_eq!(config.auth.verifiers_file.is_some(), index == 0);
        assert_eq!(config.snapshots.dir, Some(PathBuf::from("/var/lib/longshore/snapshots")));
        let key = config.tls.key_file.clone().unwrap();
        assert!(!ServerTls::from_files(config.tls.cert_file.as_ref().unwrap(), &key).unwrap().is_ca());
        assert_eq!((mode(&key), mode(&config.auth.secret_file)), (0o600, 0o600));
        keys.insert(fs::read(&key).unwrap());
        secrets.insert(fs::read(&config.auth.secret_file).unwrap());
    }
    assert_eq!((keys.len(), secrets.len()), (3, 1));
}

#[test]
fn five_control_nodes_vote_and_use_the_given_discovery_uri() {
    let dir = tempfile::tempdir().unwrap();
    run(dir.path(), "--control a,b,c,d,e --discovery longshore://cluster.example.com").unwrap();
    let config = load(&dir.path().join("control-1/control.toml"));
    assert_eq!(config.control.voters, 5);
    let uris: Vec<String> = config.cluster.discovery.iter().map(ToString::to_string).collect();
    assert_eq!(uris, ["longshore://cluster.example.com"]);
}

#[test]
fn nothing_is_written_beside_an_existing_node_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("control-3")).unwrap();
    let error = run(dir.path(), "--control a,b,c").unwrap_err().to_string();
    assert!(error.contains("already contains control-3;"), "{error}");
    assert_eq!(list(dir.path()), "control-3");
}

#[test]
fn bad_input_is_refused_before_anything_is_written() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("prod");
    for options in ["--control=a,,c", "--control=a:0", "--control=a;transport=ws", "--discovery=longshore://a"] {
        assert!(parse(&dir, options).is_err(), "{options}");
    }
    for (options, reason) in [
        ("--cluster=-prod", "must not start with"),
        ("--control a,b", "two control nodes"),
        ("--control a,b,A:8143", "given twice"),
        ("--control 0.0.0.0", "cannot be dialed"),
        ("--control a,b,localhost", "loopback"),
        ("--control a:8138", "port of the API"),
        ("--control 3", "neither a DNS name nor an IP address"),
        ("--control a --discovery longshore://b;transport=ws", "does not match"),
        ("--control a --discovery longshore://b:443", "does not match"),
    ] {
        let error = run(&dir, options).unwrap_err();
        assert!(error.to_string().contains(reason), "{options}: {error}");
        assert_eq!(CliError::from_anyhow(&error).unwrap().exit_code(), Exit::Usage as u8, "{options}");
    }
    assert!(!dir.exists());
    let in_system_dir = parse(Path::new(SYSTEM_CONFIG_DIR), "--control a,b,c").unwrap();
    assert!(control_nodes::generate_files(&in_system_dir).is_err());
}
