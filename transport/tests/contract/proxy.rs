//! Dialing through proxies: every transport works, the proxy may resolve names, every rejection has a specific error
//! message, and only the proxy receives the password.

use crate::harness::{accept, client_tls, endpoint, listen, listen_with, with_timeout};
use crate::trust::{Ca, with_ca};
use longshore_transport::{Carrier, DialError, DialOptions, DialRace, Proxy, dial};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Endpoint, Transport};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const PASSWORD: &str = "s3cr:et";
/// The userinfo part of a proxy URL.
const USERINFO: &str = "me:s3cr%3Aet@";
const TRANSPORTS: [Transport; 4] = [Transport::Tcp, Transport::Tls, Transport::Ws, Transport::Wss];

/// A proxy that accepts one connection, records what it receives, and sends scripted responses.
struct FakeProxy {
    address: SocketAddr,
    received: Arc<Mutex<Vec<u8>>>,
    _server_task: JoinSet<()>,
}

/// What the fake proxy does after it has read the request.
#[derive(Clone)]
enum Behavior {
    /// Sends the response, then relays bytes to and from the address.
    Tunnel(Vec<u8>, SocketAddr),
    /// Sends the response and waits for EOF.
    Respond(Vec<u8>),
    /// Sends the response in an endless loop.
    RespondForever(Vec<u8>),
}

/// Plays the proxy's side of one connection, as `FakeProxy::start` describes. Returns `None` on an I/O error.
async fn run(
    mut tcp: impl AsyncRead + AsyncWrite + Unpin,
    received: &Mutex<Vec<u8>>,
    rounds: Vec<(usize, Vec<u8>)>,
    behavior: Behavior,
) -> Option<()> {
    for (length, response) in rounds {
        read_and_record(&mut tcp, received, length).await?;
        tcp.write_all(&response).await.ok()?;
    }
    // One read suffices, because both HTTP and SOCKS requests are short and are written at once.
    let mut request = [0; 2048];
    let length = tcp.read(&mut request).await.ok()?;
    received.lock().unwrap().extend_from_slice(&request[..length]);
    match behavior {
        Behavior::Tunnel(response, to) => {
            tcp.write_all(&response).await.ok()?;
            let mut upstream = TcpStream::connect(to).await.ok()?;
            tokio::io::copy_bidirectional(&mut tcp, &mut upstream).await.ok()?;
        }
        Behavior::Respond(response) => {
            tcp.write_all(&response).await.ok()?;
            tcp.read_to_end(&mut Vec::new()).await.ok()?;
        }
        Behavior::RespondForever(response) => loop {
            tcp.write_all(&response).await.ok()?;
        },
    }
    Some(())
}

async fn read_and_record(tcp: &mut (impl AsyncRead + Unpin), received: &Mutex<Vec<u8>>, length: usize) -> Option<()> {
    let mut bytes = vec![0; length];
    tcp.read_exact(&mut bytes).await.ok()?;
    received.lock().unwrap().extend_from_slice(&bytes);
    Some(())
}

impl FakeProxy {
    /// Starts the proxy. For each of `rounds`, it reads that many bytes and sends that response. Then it reads the
    /// connect request.
    async fn start(rounds: Vec<(usize, Vec<u8>)>, behavior: Behavior) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let received = Arc::<Mutex<Vec<u8>>>::default();
        let mut server_task = JoinSet::new();
        let recorder = Arc::clone(&received);
        server_task.spawn(async move {
            let (tcp, _) = listener.accept().await.unwrap();
            let _result = run(tcp, &recorder, rounds, behavior).await;
        });
        Self { address, received, _server_task: server_task }
    }

    /// Starts a proxy that answers the connect request with `response`, and opens no tunnel.
    async fn http(response: &str) -> Self {
        Self::start(Vec::new(), Behavior::Respond(response.as_bytes().to_vec())).await
    }

    fn received(&self) -> Vec<u8> {
        self.received.lock().unwrap().clone()
    }

    /// Returns options that dial through this proxy. `login` is `USERINFO` or empty.
    fn options(&self, scheme: &str, login: &str) -> DialOptions {
        let proxy = Proxy::new(&format!("{scheme}://{login}{}", self.address), "");
        DialOptions { proxy: Some(proxy.unwrap()), ..DialOptions::new(client_tls()) }
    }
}

/// Returns an endpoint whose name only a proxy can resolve.
fn unresolved_endpoint(transport: Transport, port: u16) -> Endpoint {
    Endpoint { host: "inside.example".to_owned(), ..endpoint(transport, ([0, 0, 0, 0], port).into()) }
}

/// A successful response to CONNECT, preceded by an interim response that the dialer must skip.
const HTTP_ESTABLISHED: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 200 Connection established\r\nVia: x\r\n\r\n";
/// A successful SOCKS 5 reply whose bound address is a domain name.
const SOCKS_SUCCESS: &[u8] = &[5, 0, 0, 3, 4, b'b', b'a', b'c', b'k', 1, 2];

/// Returns the SOCKS exchanges that precede the connect request, with or without authentication.
fn socks_rounds(login: bool) -> Vec<(usize, Vec<u8>)> {
    if login { vec![(4, vec![5, 2]), (2 + 2 + 1 + PASSWORD.len(), vec![1, 0])] } else { vec![(3, vec![5, 0])] }
}

#[tokio::test]
async fn every_transport_works_through_every_proxy_type() {
    for transport in TRANSPORTS {
        for kind in ["http", "socks5", "socks5h"] {
            let real = listen(transport).await;
            let (rounds, response) = match kind {
                "http" => (Vec::new(), HTTP_ESTABLISHED),
                _ => (socks_rounds(true), SOCKS_SUCCESS),
            };
            let fake_proxy = FakeProxy::start(rounds, Behavior::Tunnel(response.to_vec(), real.local_addr())).await;
            let options = fake_proxy.options(kind, USERINFO);
            let target = endpoint(transport, real.local_addr());
            let (mut link, mut accepted) =
                with_timeout(async { tokio::join!(dial(&target, &options), accept(&real)) }).await.into_ok();
            assert_eq!(link.info.carrier, Carrier::from(transport));
            assert_eq!(link.info.remote, Some(fake_proxy.address), "the remote address is the proxy's");
            accepted.io.write_all(b"hello").await.unwrap();
            accepted.io.flush().await.unwrap();
            let mut greeting = [0; 5];
            with_timeout(link.io.read_exact(&mut greeting)).await.unwrap();
            assert_eq!(&greeting, b"hello");
        }
    }
}

/// Unwraps the result of a dial, in a pair with the result of the listener's concurrent accept.
trait IntoOk<T, U> {
    fn into_ok(self) -> (T, U);
}

impl<T, U> IntoOk<T, U> for (Result<T, DialError>, U) {
    fn into_ok(self) -> (T, U) {
        (self.0.unwrap(), self.1)
    }
}

#[tokio::test]
async fn the_proxy_gets_the_host_name_only_if_it_resolves_names() {
    let real = listen(Transport::Tcp).await;
    let pass = |response: &[u8]| Behavior::Tunnel(response.to_vec(), real.local_addr());

    let fake_proxy = FakeProxy::start(Vec::new(), pass(HTTP_ESTABLISHED)).await;
    let options = fake_proxy.options("http", USERINFO);
    with_timeout(dial(&unresolved_endpoint(Transport::Tcp, 443), &options)).await.unwrap();
    let received = String::from_utf8(fake_proxy.received()).unwrap();
    assert!(received.starts_with("CONNECT inside.example:443 HTTP/1.1\r\nHost: inside.example:443\r\n"), "{received}");
    assert!(received.contains("\r\nProxy-Authorization: Basic bWU6czNjcjpldA==\r\n"), "{received}");
    assert!(!format!("{options:?}").contains("s3cr"), "{options:?}");

    // The peer's first bytes may arrive in the same segment as the proxy's response.
    let fake_proxy = FakeProxy::start(Vec::new(), Behavior::Respond([HTTP_ESTABLISHED, b"hello"].concat())).await;
    let options = fake_proxy.options("http", "");
    let mut link = with_timeout(dial(&unresolved_endpoint(Transport::Tcp, 443), &options)).await.unwrap();
    let mut greeting = [0; 5];
    with_timeout(link.io.read_exact(&mut greeting)).await.unwrap();
    assert_eq!(&greeting, b"hello");

    let fake_proxy = FakeProxy::start(socks_rounds(false), pass(SOCKS_SUCCESS)).await;
    with_timeout(dial(&unresolved_endpoint(Transport::Tcp, 443), &fake_proxy.options("socks5h", ""))).await.unwrap();
    assert_eq!(fake_proxy.received(), b"\x05\x01\x00\x05\x01\x00\x03\x0einside.example\x01\xbb");

    let fake_proxy = FakeProxy::start(socks_rounds(true), pass(SOCKS_SUCCESS)).await;
    let v6 =
        Endpoint { host: "inside.example".to_owned(), ..endpoint(Transport::Tcp, "[fd00::1]:443".parse().unwrap()) };
    with_timeout(dial(&v6, &fake_proxy.options("socks5", USERINFO))).await.unwrap();
    let received = fake_proxy.received();
    assert!(received.starts_with(b"\x05\x02\x00\x02\x01\x02me\x07s3cr:et\x05\x01\x00\x04\xfd\x00"), "{received:?}");

    let fake_proxy = FakeProxy::start(Vec::new(), pass(HTTP_ESTABLISHED)).await;
    let v6 = endpoint(Transport::Tcp, "[fd00::1]:443".parse().unwrap());
    let v6 = Endpoint { host: "fd00::1".to_owned(), ..v6 };
    with_timeout(dial(&v6, &fake_proxy.options("http", ""))).await.unwrap();
    assert!(fake_proxy.received().starts_with(b"CONNECT [fd00::1]:443 HTTP/1.1\r\n"));
}

#[tokio::test]
async fn an_https_proxy_gets_the_credentials_only_after_verification() {
    let ca = Ca::new();
    for (roots, is_trusted) in [(with_ca(&ca.file("ca.pem")), true), (with_ca(&Ca::new().file("ca.pem")), false)] {
        let real = listen(Transport::Wss).await;
        let outer = listen_with(Transport::Tls, ca.server()).await;
        let received = Arc::<Mutex<Vec<u8>>>::default();
        let recorder = Arc::clone(&received);
        let address = outer.local_addr();
        let to = real.local_addr();
        let mut server_task = JoinSet::new();
        server_task.spawn(async move {
            let link = outer.accept().await.unwrap().upgrade().await.ok()?;
            run(link.io, &recorder, Vec::new(), Behavior::Tunnel(HTTP_ESTABLISHED.to_vec(), to)).await
        });
        let proxy = Proxy::new(&format!("https://{USERINFO}localhost:{}", address.port()), "");
        let options = DialOptions { proxy, ..DialOptions::new(roots) };
        // The endpoint behind the proxy has its own verification mode.
        let target = Endpoint { tls_verify: Some(TlsVerify::Binding), ..unresolved_endpoint(Transport::Wss, 443) };
        if is_trusted {
            let (link, _accepted) =
                with_timeout(async { tokio::join!(dial(&target, &options), accept(&real)) }).await.into_ok();
            assert!(link.info.exporter.is_some() && !link.info.cert_verified);
            assert!(received.lock().unwrap().starts_with(b"CONNECT inside.example:443 HTTP/1.1\r\n"));
        } else {
            let text = with_timeout(dial(&target, &options)).await.unwrap_err().to_string();
            assert!(text.contains("TLS handshake with the proxy failed"), "{text}");
            assert!(text.contains("not signed by any CA in tls.ca_file"), "{text}");
            assert!(received.lock().unwrap().is_empty(), "nothing is sent to an unverified proxy");
        }
    }
}

#[tokio::test]
async fn no_proxy_hosts_are_dialed_directly() {
    let real = listen(Transport::Tcp).await;
    // Nothing listens at the proxy's address.
    let proxy = Proxy::new("http://127.0.0.1:1", ".example.com, localhost");
    let options = DialOptions { proxy, ..DialOptions::new(client_tls()) };
    let target = endpoint(Transport::Tcp, real.local_addr());
    let (link, _accepted) =
        with_timeout(async { tokio::join!(dial(&target, &options), accept(&real)) }).await.into_ok();
    assert_eq!(link.info.remote, Some(real.local_addr()));
    let other = Endpoint { host: "other.example".to_owned(), ..target };
    let error = dial(&other, &options).await.unwrap_err().to_string();
    assert!(error.contains("through the proxy http://127.0.0.1:1") && error.contains("proxy.url"), "{error}");
    let unresolved = Endpoint { host: "localhost".to_owned(), ..unresolved_endpoint(Transport::Tcp, 443) };
    let error = dial(&unresolved, &options).await.unwrap_err().to_string();
    assert!(error.contains("tcp://localhost:443") && error.contains("no_proxy"), "{error}");
}

/// Dials through the fake proxy and returns the error message, which must name the endpoint and omit the password.
async fn dial_error(fake_proxy: FakeProxy, scheme: &str, login: &str) -> String {
    let options = fake_proxy.options(scheme, login);
    let error = with_timeout(dial(&unresolved_endpoint(Transport::Wss, 8143), &options)).await.unwrap_err();
    let text = error.to_string();
    for output in [text.clone(), format!("{error:?}")] {
        assert!(!output.contains("s3cr") && !output.contains("bWU6"), "the password is in {output}");
    }
    assert!(text.contains("wss://inside.example:8143/longshore"), "the endpoint is missing from: {text}");
    text
}

#[tokio::test]
async fn every_http_proxy_error_has_a_specific_message() {
    let negotiate = "HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate\r\nproxy-authenticate: NTLM\r\n\r\n";
    let basic = "HTTP/1.1 407 No\r\nProxy-Authenticate: Basic realm=\"x\"\r\n\r\n";
    let cases: [(&str, &str, &[&str]); 13] = [
        (basic, "", &["requires a username and password (HTTP 407)", "proxy.url"]),
        (basic, USERINFO, &["rejected the username or password (HTTP 407)"]),
        ("HTTP/1.0 401 Unauthorized\r\n\r\n", USERINFO, &["rejected the username or password (HTTP 401)"]),
        (negotiate, USERINFO, &["Negotiate, NTLM", "only Basic"]),
        ("HTTP/1.1 403 Forbidden\r\n\r\n", "", &["forbids connections to inside.example:8143", "HTTP 403", "443"]),
        ("HTTP/1.1 502 Bad Gateway\r\n\r\n", "", &["cannot reach inside.example:8143 (HTTP 502)"]),
        ("HTTP/1.1 503 x\r\n\r\n", "", &["cannot reach inside.example:8143 (HTTP 503)"]),
        ("HTTP/1.1 405 x\r\n\r\n", "", &["HTTP 405 for CONNECT", "forward proxy"]),
        ("SSH-2.0-OpenSSH\r\n", "", &["response is not HTTP", "scheme"]),
        ("HTTP/1.1 2000\r\n\r\n", "", &["response is not HTTP"]),
        ("HTTP/1.1 20\r\n\r\n", "", &["response is not HTTP"]),
        ("HTTP/1.1\n\n", "", &["response is not HTTP"]),
        ("\x05\x00", "", &["response is not HTTP"]),
    ];
    for (response, login, parts) in cases {
        let text = dial_error(FakeProxy::http(response).await, "http", login).await;
        assert!(parts.iter().all(|part| text.contains(part)), "{response:?}: {text}");
    }
}

#[tokio::test]
async fn every_socks_proxy_error_has_a_specific_message() {
    let reply = |code: u8| Behavior::Respond(vec![5, code, 0, 1, 0, 0, 0, 0, 0, 0]);
    let first = |response: &[u8]| vec![(3, response.to_vec())];
    /// The fake proxy's exchanges: the number of bytes to read, and the response to send.
    type Script = Vec<(usize, Vec<u8>)>;
    let cases: [(Script, Behavior, &str, &str); 8] = [
        (first(&[5, 255]), reply(0), "", "requires a username and password"),
        (vec![(4, vec![5, 255])], reply(0), USERINFO, "accepts neither"),
        (vec![(4, vec![5, 2]), (12, vec![1, 1])], reply(0), USERINFO, "rejected the username or password"),
        (first(&[5, 0]), reply(2), "", "forbids connections to inside.example:8143"),
        (first(&[5, 0]), reply(5), "", "cannot reach inside.example:8143 (SOCKS reply 5: connection refused)"),
        (first(&[5, 0]), reply(7), "", "SOCKS 5 reply 7"),
        (first(b"HT"), reply(0), "", "response is not SOCKS 5"),
        (first(&[4, 0]), reply(0), "", "response is not SOCKS 5"),
    ];
    for (rounds, behavior, login, part) in cases {
        let text = dial_error(FakeProxy::start(rounds, behavior).await, "socks5h", login).await;
        assert!(text.contains(part), "{part}: {text}");
    }
    let fake_proxy = FakeProxy::start(Vec::new(), reply(0)).await;
    let text = dial_error(fake_proxy, "socks5", "").await;
    assert!(text.contains("inside.example") && text.contains("socks5h://"), "{text}");
}

#[tokio::test]
async fn a_proxy_response_is_bounded_in_size_and_time() {
    let fake_proxy =
        FakeProxy::start(Vec::new(), Behavior::RespondForever(b"HTTP/1.1 200 OK\r\nX: y\r\n".to_vec())).await;
    let text = dial_error(fake_proxy, "http", "").await;
    assert!(text.contains("longer than 16384 bytes"), "{text}");

    // Interim responses count against the same limit.
    let fake_proxy =
        FakeProxy::start(Vec::new(), Behavior::RespondForever(b"HTTP/1.1 100 Continue\r\n\r\n".to_vec())).await;
    let text = dial_error(fake_proxy, "http", "").await;
    assert!(text.contains("longer than 16384 bytes"), "{text}");

    for kind in ["http", "socks5h", "https"] {
        let fake_proxy = FakeProxy::start(Vec::new(), Behavior::Respond(Vec::new())).await;
        let options = DialOptions { connect_timeout: Duration::from_millis(50), ..fake_proxy.options(kind, "") };
        let target = Endpoint { tls_verify: None, ..unresolved_endpoint(Transport::Wss, 443) };
        let error = with_timeout(dial(&target, &options)).await.unwrap_err();
        let timeout = matches!(&error, DialError::Timeout { stage, .. } if stage.contains("proxy"));
        // On a machine without a trust store, TLS to the proxy fails before it can time out.
        assert!(timeout || kind == "https" && error.to_string().contains("trust store"), "{error}");
    }
}

#[test]
fn no_proxy_matches_subdomains_and_resolved_addresses() {
    let proxy = Proxy::new("http://proxy.test", ".example.com, 10.0.0.0/8, fd00::/8").unwrap();
    for (host, address, direct) in [
        ("node.example.com", "192.0.2.1:1", true),
        ("badexample.com", "192.0.2.1:1", false),
        ("other.test", "10.1.2.3:1", true),
        ("10.1.2.3", "10.1.2.3:1", true),
        ("fd00::1", "[fd00::1]:1", true),
        ("127.0.0.1", "127.0.0.1:1", false),
        ("inside.test", "0.0.0.0:443", false),
    ] {
        let endpoint = Endpoint { host: host.to_owned(), ..endpoint(Transport::Wss, address.parse().unwrap()) };
        assert_eq!(!proxy.applies_to(&endpoint), direct, "{host}");
    }
    assert!(Proxy::new("ftp://proxy.test", "").is_none());
}

#[test]
fn no_proxy_accepts_wildcards_ports_and_brackets() {
    for (list, host, address, direct) in [
        ("*.example.com", "node.example.com", "192.0.2.1:443", true),
        ("*.example.com", "badexample.com", "192.0.2.1:443", false),
        ("node.example.com:8143", "node.example.com", "192.0.2.1:8143", true),
        ("node.example.com:8143", "node.example.com", "192.0.2.1:443", false),
        ("*.example.com:443", "a.b.EXAMPLE.com.", "192.0.2.1:443", true),
        ("192.0.2.1:443", "node.example.com", "192.0.2.1:443", true),
        ("[fd00::1]:443", "fd00::1", "[fd00::1]:443", true),
        ("[fd00::1]:443", "fd00::1", "[fd00::1]:80", false),
        ("[fd00::1]", "fd00::1", "[fd00::1]:80", true),
        ("fd00::1:80", "fd00::1", "[fd00::1]:80", false),
        ("a.test example.com.", "example.com", "192.0.2.1:443", true),
        ("*", "192.0.2.1", "192.0.2.1:443", true),
        (", . *. :443 []", "example.com", "192.0.2.1:443", false),
    ] {
        let proxy = Proxy::new("http://proxy.test", list).unwrap();
        let endpoint = Endpoint { host: host.to_owned(), ..endpoint(Transport::Wss, address.parse().unwrap()) };
        assert_eq!(!proxy.applies_to(&endpoint), direct, "{list}: {host}");
    }
}

const HTTP_FORBIDDEN: &str = "HTTP/1.1 403 Forbidden\r\n\r\n";

#[tokio::test]
async fn preferred_direct_route_does_not_need_the_proxy() {
    let real = listen(Transport::Tcp).await;
    let fake_proxy = FakeProxy::http(HTTP_FORBIDDEN).await;
    let options = fake_proxy.options("http", "").preferring_direct();
    let target = endpoint(Transport::Tcp, real.local_addr());
    let (link, _accepted) =
        with_timeout(async { tokio::join!(dial(&target, &options), accept(&real)) }).await.into_ok();
    assert_eq!(link.info.remote, Some(real.local_addr()));
}

#[tokio::test]
async fn proxy_is_the_fallback_of_a_direct_route_that_fails_or_hangs() {
    // It never accepts, so a TLS handshake with it hangs.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let targets = [unresolved_endpoint(Transport::Tls, 443), endpoint(Transport::Tls, silent.local_addr().unwrap())];
    for target in targets {
        let real = listen(Transport::Tls).await;
        let fake_proxy =
            FakeProxy::start(Vec::new(), Behavior::Tunnel(HTTP_ESTABLISHED.to_vec(), real.local_addr())).await;
        let options = fake_proxy.options("http", "").preferring_direct();
        let (link, _accepted) =
            with_timeout(async { tokio::join!(dial(&target, &options), accept(&real)) }).await.into_ok();
        assert_eq!(link.info.remote, Some(fake_proxy.address));
    }
}

#[tokio::test]
async fn race_takes_the_other_route_after_a_failed_handshake() {
    // The kernel completes TCP connections to this listener, which could be any other service.
    let unrelated = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = unrelated.local_addr().unwrap();
    let fake_proxy = FakeProxy::start(Vec::new(), Behavior::Tunnel(HTTP_ESTABLISHED.to_vec(), address)).await;
    let options = fake_proxy.options("http", "").preferring_direct();
    let mut race = DialRace::new([endpoint(Transport::Tcp, address)], &options);
    for expected in [address, fake_proxy.address] {
        let link = with_timeout(race.next()).await.unwrap().result.unwrap();
        assert_eq!(link.info.remote, Some(expected));
    }
    assert!(race.next().await.is_none());
}

#[tokio::test]
async fn refused_direct_connection_counts_only_if_the_proxy_forbids_the_endpoint() {
    // A socket that is bound but does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let target = endpoint(Transport::Tcp, closed.local_addr().unwrap());
    for (response, is_refused) in [(HTTP_FORBIDDEN, true), ("HTTP/1.1 503 x\r\n\r\n", false)] {
        let fake_proxy = FakeProxy::http(response).await;
        let error = dial(&target, &fake_proxy.options("http", "").preferring_direct()).await.unwrap_err();
        assert_eq!(matches!(error, DialError::Connect { .. }), is_refused, "{error}");
    }
}
