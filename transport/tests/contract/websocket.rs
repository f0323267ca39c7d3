//! Interoperability of the WebSocket carrier with a plain tungstenite client.

use crate::harness::{accept, client_tls, endpoint, listen};
use futures_util::{SinkExt as _, StreamExt as _};
use longshore_transport::{DialError, DialOptions, Link, UpgradeError, dial};
use longshore_wire::Transport;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

/// Returns a plain tungstenite client and the link that accepted its WebSocket.
async fn plain_client() -> (WebSocketStream<TcpStream>, Link) {
    let listener = listen(Transport::Ws).await;
    let address = listener.local_addr();
    let (client, link) = tokio::join!(
        async {
            let tcp = TcpStream::connect(address).await.unwrap();
            tokio_tungstenite::client_async(format!("ws://{address}/longshore?from=test"), tcp).await.unwrap().0
        },
        accept(&listener)
    );
    (client, link)
}

#[tokio::test]
async fn message_boundaries_are_ignored() {
    let (mut client, mut link) = plain_client().await;
    for part in [&b"one"[..], b"", b"two"] {
        client.send(Message::Binary(part.to_vec().into())).await.unwrap();
    }
    let frame = |part: &'static [u8], opcode, last| Message::Frame(Frame::message(part, OpCode::Data(opcode), last));
    client.send(frame(b"th", Data::Binary, false)).await.unwrap();
    client.send(frame(b"ree", Data::Continue, true)).await.unwrap();
    let mut received = [0; 11];
    link.io.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"onetwothree");
}

#[tokio::test]
async fn a_flush_is_one_message_of_bounded_size() {
    let (mut client, mut link) = plain_client().await;
    for part in [b"a", b"b", b"c"] {
        link.io.write_all(part).await.unwrap();
    }
    link.io.flush().await.unwrap();
    assert_eq!(client.next().await.unwrap().unwrap(), Message::Binary("abc".into()));
    let writing = async {
        link.io.write_all(&vec![1; 1_000_000]).await.unwrap();
        link.io.flush().await.unwrap();
    };
    let reading = async {
        let mut rest = 1_000_000;
        while rest > 0 {
            let length = client.next().await.unwrap().unwrap().len();
            assert!(length <= 256 * 1024, "{length}");
            rest -= length;
        }
    };
    tokio::join!(writing, reading);
}

#[tokio::test]
async fn pings_are_answered_while_reading() {
    let (mut client, mut link) = plain_client().await;
    client.send(Message::Ping("are you there".into())).await.unwrap();
    let mut byte = [0];
    tokio::select! {
        response = client.next() => assert_eq!(response.unwrap().unwrap(), Message::Pong("are you there".into())),
        read = link.io.read_exact(&mut byte) => panic!("a ping must not be read as data: {read:?}"),
    }
}

#[tokio::test]
async fn a_close_frame_is_eof_and_is_answered() {
    let (mut client, mut link) = plain_client().await;
    client.send(Message::Binary("last".into())).await.unwrap();
    client.send(Message::Close(None)).await.unwrap();
    let mut received = Vec::new();
    link.io.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"last");
    assert!(matches!(client.next().await, Some(Ok(Message::Close(_)))));
    let write = async {
        link.io.write_all(b"x").await?;
        link.io.flush().await
    };
    assert!(write.await.is_err());
    link.io.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_lost_connection_is_an_error() {
    let (client, mut link) = plain_client().await;
    drop(client);
    assert!(link.io.read_to_end(&mut Vec::new()).await.is_err());
}

#[tokio::test]
async fn text_and_oversized_messages_are_rejected() {
    let (mut client, mut link) = plain_client().await;
    client.send(Message::Text("hello".into())).await.unwrap();
    let error = link.io.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert!(error.to_string().contains("text message"), "{error}");

    let (mut client, mut link) = plain_client().await;
    let oversized = Message::Binary(vec![0; 256 * 1024 + 1].into());
    let (_, read) = tokio::join!(client.send(oversized), async {
        let mut received = Vec::new();
        let error = link.io.read_to_end(&mut received).await.unwrap_err();
        drop(link);
        (received, error)
    });
    assert!(read.0.is_empty());
    assert!(read.1.to_string().contains("too long"), "{}", read.1);
}

#[tokio::test]
async fn another_path_is_not_found() {
    let listener = listen(Transport::Wss).await;
    let mut endpoint = endpoint(Transport::Wss, listener.local_addr());
    endpoint.path = "/elsewhere".to_owned();
    let options = DialOptions::new(client_tls());
    let upgrade = async { listener.accept().await.unwrap().upgrade().await };
    let (dialed, upgraded) = tokio::join!(dial(&endpoint, &options), upgrade);
    assert!(matches!(dialed, Err(DialError::Status { status: 404, .. })), "{dialed:?}");
    assert!(matches!(upgraded, Err(UpgradeError::WebSocket { .. })), "{upgraded:?}");
}

/// Load balancers route by the `Host` header, so it must contain the dialed name and not the resolved address.
#[tokio::test]
async fn the_host_header_contains_the_dialed_name() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut endpoint = endpoint(Transport::Ws, listener.local_addr().unwrap());
    endpoint.host = "edge.example.".to_owned();
    let options = DialOptions::new(client_tls());
    let (dialed, head) = tokio::join!(dial(&endpoint, &options), async {
        let (mut tcp, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(tcp.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap()
    });
    assert!(dialed.is_err(), "the server sent no response");
    let hosts: Vec<&str> = head.lines().filter_map(|line| line.strip_prefix("Host: ")).collect();
    assert_eq!(hosts, [format!("edge.example:{}", endpoint.address.port())], "{head}");
}

#[tokio::test]
async fn plain_http_is_rejected() {
    for request in ["GET /longshore HTTP/1.1\r\nHost: a\r\n\r\n", "\x16\x03\x01\x00\x05hello\r\n\r\n"] {
        let listener = listen(Transport::Ws).await;
        let mut client = TcpStream::connect(listener.local_addr()).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let upgraded = listener.accept().await.unwrap().upgrade().await;
        assert!(matches!(upgraded, Err(UpgradeError::WebSocket { .. })), "{upgraded:?}");
    }
}
