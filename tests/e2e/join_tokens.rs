//! A new machine joins with the command that `longshore token create` prints. The token grants nothing else.

use crate::harness::cluster::{Cluster, Reachability, WSS_PORT};
use crate::harness::join::{join, start, wait_state};
use crate::harness::middleboxes::TestCa;
use crate::harness::process::{BINARY, stderr, wait_for};
use crate::harness::raw_client::{run, session};
use longshore_transport::{
    ClientTls, ClientTlsOptions, DialOptions, HandshakeError, Identity, Keyring, Secret, Session, client_handshake,
    dial,
};
use longshore_wire::client::ClientKv;
use longshore_wire::credential::JoinToken;
use longshore_wire::handshake::RejectCode;
use longshore_wire::kv::KvRequest;
use longshore_wire::{Code, Endpoint, NodeId, Role, Transport, class, encode};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

/// Opens a session in `role`, authenticating with the join token.
async fn open_session(cluster: &Cluster, token: &JoinToken, role: Role) -> Result<Session, HandshakeError> {
    let address = SocketAddr::new(cluster.subnet.host(1), WSS_PORT);
    let host = address.ip().to_string();
    let path = longshore_wire::uri::DEFAULT_WS_PATH.to_owned();
    let endpoint = Endpoint { transport: Transport::Wss, address, host, path, tls_verify: None };
    let link = dial(&endpoint, &DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap())).await.unwrap();
    let keyring = Keyring::new(Secret::from_bytes(token.secret.as_bytes()).unwrap(), token.credential());
    client_handshake(link, &Identity::new(NodeId::from_u128(0xbad), role, "test", "0"), &keyring).await.map(session)
}

#[test]
fn join_command_enrolls_a_worker_and_its_token_grants_nothing_else() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap"]);
    let create = ["token", "create", "site", "--scope", "join", "--uses", "2", "--expires", "1d"];
    let line = wait_for("a leader", || {
        let output = cluster.cli(0).run(&create);
        if output.status.success() { Ok(String::from_utf8(output.stdout).unwrap()) } else { Err(stderr(&output)) }
    });
    assert!(line.starts_with("longshore join 'longshore://cluster.test' --token lsj_test:site:"), "{line}");
    assert_eq!(line.lines().count(), 1);
    let line = line.trim();
    let text = line.rsplit(' ').next().unwrap();

    let first = start(&cluster, &join(&cluster, line, "edge-1"), "edge-1");
    let _second = start(&cluster, &join(&cluster, line, "edge-2"), "edge-2");
    for name in ["edge-1", "edge-2"] {
        wait_state(&cluster, name, "ready");
    }
    assert!(
        cluster.cli(0).text(&["exec", "edge-2", "--", "echo", "joined"]).contains("joined"),
        "a joined worker should run commands without further setup"
    );
    let secret = std::fs::metadata(cluster.dir.path().join("edge-1/worker.secret")).unwrap();
    assert_eq!(secret.permissions().mode() & 0o777, 0o600);
    let again = join(&cluster, line, "edge-1");
    assert!(again.status.success() && stderr(&again).contains("has already joined"), "{}", stderr(&again));
    let other = join(&cluster, &line.replace("lsj_test", "lsj_other"), "edge-1");
    assert_eq!(other.status.code(), Some(4), "{}", stderr(&other));
    let third = join(&cluster, line, "edge-3");
    assert!(third.status.code() == Some(7) && stderr(&third).contains("no uses left"), "{}", stderr(&third));
    assert!(!cluster.dir.path().join("edge-3/worker.toml").exists());
    let wrong = join(&cluster, &format!("{line}x"), "edge-3");
    assert!(wrong.status.code() == Some(6) && stderr(&wrong).contains("does not know the token"), "{}", stderr(&wrong));

    // The token is rejected by the API, and its session can do nothing but join.
    let mut api = Command::new(BINARY);
    api.args(["node", "list"]).env("LONGSHORE_API", format!("http://{}:8138", cluster.subnet.host(1)));
    let rejected = api.env("LONGSHORE_TOKEN", text).output().unwrap();
    assert!(rejected.status.code() == Some(7) && stderr(&rejected).contains("scope join"), "{}", stderr(&rejected));
    let token: JoinToken = text.parse().unwrap();
    run(async {
        for role in [Role::Worker, Role::Client, Role::Control] {
            let error = open_session(&cluster, &token, role).await.expect_err("a join token is valid only for joining");
            assert_eq!(error.code(), Some(RejectCode::Role), "{role}: {error}");
        }
        let session = open_session(&cluster, &token, Role::Joiner).await.unwrap();
        let write = ClientKv { write: None, request: KvRequest::delete("a") };
        for (class, body) in
            [(class::KV, encode(&write)), (class::ATTACH, Vec::new()), (class::RAFT_HEALTH, Vec::new())]
        {
            let failure = session.request(class, body, Duration::from_secs(10)).await.unwrap_err();
            assert_eq!(failure.code, Code::Unsupported, "{class}: {failure}");
        }
    });

    // Revoking one machine's credential does not affect the other.
    let credentials = cluster.cli(0).json(&["credential", "list"]);
    let own = |each: &&serde_json::Value| each["node_name"] == "edge-1";
    let own = credentials.as_array().unwrap().iter().find(own).expect("the machine should have its own credential");
    cluster.cli(0).text(&["credential", "revoke", own["credential"].as_str().unwrap()]);
    first.wait_log(&["the session was lost", "was revoked"]);
    wait_state(&cluster, "edge-1", "not_connected");
    wait_state(&cluster, "edge-2", "ready");
    assert!(!cluster.controls[0].log().contains(&token.secret) && !first.log().contains(&token.secret));
}

/// An HTTP proxy that connects every client to the first control node. Returns its address.
fn proxy(cluster: &Cluster) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let control = (cluster.subnet.host(1), WSS_PORT);
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
            let Ok(server) = TcpStream::connect(control) else { return };
            let _ = client.write_all(b"HTTP/1.1 200 OK\r\n\r\n");
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    address
}

#[test]
fn join_saves_its_proxy_and_can_be_repeated_with_a_used_token() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap=force"]);
    let line = wait_for("a token", || {
        let output = cluster.cli(0).run(&["token", "create", "site", "--scope", "join"]);
        if output.status.success() { Ok(String::from_utf8(output.stdout).unwrap()) } else { Err(stderr(&output)) }
    });
    // Nothing listens at this address, so only the proxy leads to the cluster.
    let line = line.trim().replace("cluster.test", &format!("{}:{WSS_PORT};transport=wss", cluster.subnet.host(2)));
    let first = proxy(&cluster);
    let second = proxy(&cluster);
    let dir = cluster.dir.path().join("edge");
    let config = || std::fs::read_to_string(dir.join("worker.toml")).unwrap();
    let from_environment = format!("https_proxy=http://me:word@{first} no_proxy=lan.test {line} --labels gpu");

    // Make the join fail after the cluster has created the credential.
    std::fs::create_dir_all(dir.join("worker.secret")).unwrap();
    assert!(stderr(&join(&cluster, &from_environment, "edge")).contains("cannot write"));
    std::fs::remove_dir(dir.join("worker.secret")).unwrap();
    let joined = join(&cluster, &from_environment, "edge");
    assert!(joined.status.success(), "{}", stderr(&joined));
    assert!(config().contains(&format!("me:word@{first}")) && config().contains("lan.test"), "{}", config());

    let _worker = start(&cluster, &join(&cluster, &format!("{line} --proxy http://{second}"), "edge"), "edge");
    assert!(config().contains(&second.to_string()) && config().contains("gpu"), "{}", config());
    wait_state(&cluster, "edge", "ready");
}

#[test]
fn join_saves_a_private_ca_and_settings() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    let authority = TestCa::new();
    authority.write(path("ca.pem").as_ref());
    authority.issue("control-1.cluster.test", path("node").as_ref());
    TestCa::new().write(path("other.pem").as_ref());
    let control = cluster.controls.remove(0).with_env("LONGSHORE_TLS__CERT_FILE", &path("node.pem"));
    cluster.controls.insert(0, control.with_env("LONGSHORE_TLS__KEY_FILE", &path("node.key")));
    cluster.controls[0].start(&["--bootstrap=force"]);
    let cli = cluster.cli(0);
    wait_for("a leader", || cli.try_json(&["kv", "put", "key", "value"]));
    let line = cli.text(&["token", "create", "site", "--scope", "join"]);
    let with_options = |options: &str| join(&cluster, &format!("{} {options}", line.trim()), "edge");

    let misspelt = with_options("--set worker.user=nobody");
    assert!(misspelt.status.code() == Some(2) && stderr(&misspelt).contains("`users`"), "{misspelt:?}");
    let joined = with_options(&format!("--ca-file {} --set worker.users=nobody", path("ca.pem")));
    assert!(stderr(&joined).contains("--set dns.nameservers="), "{}", stderr(&joined));
    let untrusted = with_options(&format!("--ca-file {}", path("other.pem")));
    assert_eq!(untrusted.status.code(), Some(6), "{untrusted:?}");
    std::fs::remove_file(path("ca.pem")).unwrap();
    let worker = start(&cluster, &joined, "edge");
    wait_state(&cluster, "edge", "ready");
    let config = String::from_utf8(worker.command(&["config", "show"]).stdout).unwrap();
    assert!(config.contains(r#"users = ["nobody"]"#) && config.contains(r#"verify = "ca""#), "{config}");
}
