//! Certificate renewal at runtime: new connections use the new files, open ones continue, and an invalid file changes
//! nothing.

use crate::harness::{accept, endpoint, listen_with, with_timeout};
use crate::trust::{Ca, with_ca, with_pin};
use longshore_transport::{ClientTls, DialError, DialOptions, Link, Listener, Reload, dial};
use longshore_wire::Transport;
use std::path::Path;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Dials the listener with the client's roots or pins, and returns both ends of the link.
async fn meet(listener: &Listener, client: &ClientTls) -> Result<(Link, Link), DialError> {
    let target = endpoint(Transport::Tls, listener.local_addr());
    let options = DialOptions::new(client.clone());
    with_timeout(async {
        let (dialled, accepted) =
            tokio::join!(dial(&target, &options), async { listener.accept().await.unwrap().upgrade().await });
        // If the dialer rejects the certificate, the accepting side fails as well.
        dialled.map(|link| (link, accepted.unwrap()))
    })
    .await
}

async fn talks(pair: &mut (Link, Link)) {
    pair.1.io.write_all(b"x").await.unwrap();
    pair.1.io.flush().await.unwrap();
    let mut heard = [0];
    with_timeout(pair.0.io.read_exact(&mut heard)).await.unwrap();
}

/// Atomically replaces the named files of `to` with those of `from`.
fn replace(to: &Ca, from: &Ca, names: &[&str]) {
    for name in names {
        let beside = to.file("new");
        std::fs::copy(from.file(name), &beside).unwrap();
        std::fs::rename(beside, to.file(name)).unwrap();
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
    let mut standing = meet(&listener, &old).await.unwrap();
    assert!(!server.reload(Reload::IfChanged).unwrap(), "nothing has changed");

    // The new certificate does not match the old key.
    replace(&ca, &renewed, &["cert.pem"]);
    let error = server.reload(Reload::IfChanged).unwrap_err().to_string();
    assert!(error.contains("cert.pem"), "{error}");
    assert!(!server.reload(Reload::IfChanged).unwrap(), "each change is reported only once");
    assert!(server.reload(Reload::Always).is_err(), "a forced reload reports the error again");
    meet(&listener, &with_ca(&ca.file("ca.pem"))).await.unwrap();

    replace(&ca, &renewed, &["key.pem"]);
    assert!(server.reload(Reload::IfChanged).unwrap());
    meet(&listener, &new).await.unwrap();
    let refused = meet(&listener, &with_ca(&ca.file("ca.pem"))).await;
    assert!(matches!(refused, Err(DialError::Tls { .. })), "the old certificate is no longer presented: {refused:?}");
    talks(&mut standing).await;
}

#[tokio::test]
async fn a_client_uses_renewed_roots_and_pins_and_keeps_its_connections() {
    let ca = Ca::new();
    let renewed = Ca::new();
    for (client, name) in [(with_ca(&ca.file("ca.pem")), "ca.pem"), (with_pin(&ca.file("cert.pem")), "cert.pem")] {
        let before = listen_with(Transport::Tls, ca.server()).await;
        let after = listen_with(Transport::Tls, renewed.server()).await;
        let kept = std::fs::read(ca.file(name)).unwrap();
        let mut standing = meet(&before, &client).await.unwrap();
        assert!(meet(&after, &client).await.is_err());

        std::fs::write(ca.file(name), "no certificate").unwrap();
        let error = client.reload(Reload::IfChanged).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
        meet(&before, &client).await.unwrap();

        replace(&ca, &renewed, &[name]);
        assert!(client.reload(Reload::IfChanged).unwrap());
        meet(&after, &client).await.unwrap();
        assert!(meet(&before, &client).await.is_err(), "a resumed TLS session must not bypass the new {name}");
        talks(&mut standing).await;
        std::fs::write(ca.file(name), kept).unwrap();
    }
}

#[tokio::test]
async fn a_self_signed_certificate_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["localhost".to_owned()];
    let server = longshore_transport::ServerTls::self_signed(&names, Some(dir.path())).unwrap();
    let renewed = Ca::new();
    let put = |from: &str, to: &str| std::fs::copy(renewed.file(from), Path::new(dir.path()).join(to)).unwrap();
    put("cert.pem", "tls.crt");
    put("key.pem", "tls.key");
    assert!(server.reload(Reload::IfChanged).unwrap());
    let listener = listen_with(Transport::Tls, server).await;
    let target = endpoint(Transport::Tls, listener.local_addr());
    let options = DialOptions::new(with_pin(&renewed.file("cert.pem")));
    let (dialled, _accepted) = with_timeout(async { tokio::join!(dial(&target, &options), accept(&listener)) }).await;
    dialled.unwrap();
}
