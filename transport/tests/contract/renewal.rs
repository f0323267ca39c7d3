//! Certificate renewal at runtime: new connections use the new files, open ones continue, and an invalid file changes
//! nothing.

use crate::harness::{accept, endpoint, listen_with, with_timeout};
use crate::trust::{Ca, with_ca, with_pin};
use longshore_transport::{ClientTls, DialError, DialOptions, Link, Listener, Reload, dial};
use longshore_wire::Transport;
use std::path::Path;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Dials the listener with the client's roots or pins, and returns both ends of the link.
async fn connect(listener: &Listener, client: &ClientTls) -> Result<(Link, Link), DialError> {
    let target = endpoint(Transport::Tls, listener.local_addr());
    let options = DialOptions::new(client.clone());
    with_timeout(async {
        let (dialed, accepted) =
            tokio::join!(dial(&target, &options), async { listener.accept().await.unwrap().upgrade().await });
        // If the dialer rejects the certificate, the accepting side fails as well.
        dialed.map(|link| (link, accepted.unwrap()))
    })
    .await
}

/// Asserts that a byte written at the accepting end still reaches the dialing end.
async fn assert_connected(pair: &mut (Link, Link)) {
    pair.1.io.write_all(b"x").await.unwrap();
    pair.1.io.flush().await.unwrap();
    let mut received = [0];
    with_timeout(pair.0.io.read_exact(&mut received)).await.unwrap();
}

/// Atomically replaces the named files of `to` with those of `from`.
fn replace(to: &Ca, from: &Ca, names: &[&str]) {
    for name in names {
        let temp_path = to.file("new");
        std::fs::copy(from.file(name), &temp_path).unwrap();
        std::fs::rename(temp_path, to.file(name)).unwrap();
    }
}

#[tokio::test]
async fn a_listener_uses_a_renewed_certificate_and_keeps_its_connections() {
    let ca = Ca::new();
    let renewed = Ca::new();
    let old = with_pin(&ca.file("cert.pem"));
    let new = with_pin(&renewed.file("cert.pem"));
    let server = ca.server();
    let listener = listen_with(Transport::Tls, server.clone()).await;
    let mut existing = connect(&listener, &old).await.unwrap();
    assert!(!server.reload(Reload::IfChanged).unwrap(), "nothing has changed");

    // The new certificate does not match the old key.
    replace(&ca, &renewed, &["cert.pem"]);
    let error = server.reload(Reload::IfChanged).unwrap_err().to_string();
    assert!(error.contains("cert.pem"), "{error}");
    assert!(!server.reload(Reload::IfChanged).unwrap(), "each change is reported only once");
    assert!(server.reload(Reload::Always).is_err(), "a forced reload reports the error again");
    connect(&listener, &with_ca(&ca.file("ca.pem"))).await.unwrap();

    replace(&ca, &renewed, &["key.pem"]);
    assert!(server.reload(Reload::IfChanged).unwrap());
    connect(&listener, &new).await.unwrap();
    let result = connect(&listener, &with_ca(&ca.file("ca.pem"))).await;
    assert!(matches!(result, Err(DialError::Tls { .. })), "the old certificate is no longer presented: {result:?}");
    assert_connected(&mut existing).await;
}

#[tokio::test]
async fn a_client_uses_renewed_roots_and_pins_and_keeps_its_connections() {
    let ca = Ca::new();
    let renewed = Ca::new();
    for (client, name) in [(with_ca(&ca.file("ca.pem")), "ca.pem"), (with_pin(&ca.file("cert.pem")), "cert.pem")] {
        let before = listen_with(Transport::Tls, ca.server()).await;
        let after = listen_with(Transport::Tls, renewed.server()).await;
        let original = std::fs::read(ca.file(name)).unwrap();
        let mut existing = connect(&before, &client).await.unwrap();
        assert!(connect(&after, &client).await.is_err());

        std::fs::write(ca.file(name), "no certificate").unwrap();
        let error = client.reload(Reload::IfChanged).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
        connect(&before, &client).await.unwrap();

        replace(&ca, &renewed, &[name]);
        assert!(client.reload(Reload::IfChanged).unwrap());
        connect(&after, &client).await.unwrap();
        assert!(connect(&before, &client).await.is_err(), "a resumed TLS session must not bypass the new {name}");
        assert_connected(&mut existing).await;
        std::fs::write(ca.file(name), original).unwrap();
    }
}

#[tokio::test]
async fn a_self_signed_certificate_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["localhost".to_owned()];
    let server = longshore_transport::ServerTls::self_signed(&names, Some(dir.path())).unwrap();
    let renewed = Ca::new();
    let install = |from: &str, to: &str| std::fs::copy(renewed.file(from), Path::new(dir.path()).join(to)).unwrap();
    install("cert.pem", "tls.crt");
    install("key.pem", "tls.key");
    assert!(server.reload(Reload::IfChanged).unwrap());
    let listener = listen_with(Transport::Tls, server).await;
    let target = endpoint(Transport::Tls, listener.local_addr());
    let options = DialOptions::new(with_pin(&renewed.file("cert.pem")));
    let (dialed, _accepted) = with_timeout(async { tokio::join!(dial(&target, &options), accept(&listener)) }).await;
    dialed.unwrap();
}
