//! Retries, outcomes and streams when the server misbehaves.

use longshore_api::{Client, Code, ErrorKind, Outcome, cluster, kv, leases, socket};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Starts a server that sends each response on a new connection and returns the request headers. An empty response
/// closes the connection without writing anything.
async fn scripted_server<const N: usize>(responses: [String; N]) -> (Client, JoinSet<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        let mut heads = Vec::new();
        for response in responses {
            let mut stream = listener.accept().await.unwrap().0;
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            stream.write_all(response.as_bytes()).await.unwrap();
            heads.push(head);
        }
        heads
    });
    (client, serving)
}

/// Builds a raw HTTP response that closes the connection and reports log index 7.
fn response(status: u16, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} X\r\nconnection: close\r\nx-longshore-index: 7\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Builds an API error response whose outcome is `not_done`.
fn rejection(status: u16, code: &str) -> String {
    response(status, &format!(r#"{{"code":"{code}","detail":"no","outcome":"not_done"}}"#))
}

#[tokio::test]
async fn key_write_is_retried_with_the_same_request_id() {
    let written = response(200, r#"{"key":"k","revision":3,"created":true,"from_a_later_release":1}"#);
    let truncated = written[..written.len() - 5].to_owned();
    let (client, serving) =
        scripted_server([response(200, "{}"), String::new(), rejection(503, "no_quorum"), truncated, written]).await;
    assert_eq!(client.call(kv::PUT, ["k"]).await.unwrap().revision, 3);
    let heads = serving.join_all().await.concat();
    assert!(heads[1].contains("x-longshore-request-id: ") && heads[1].contains("x-longshore-since: 7"), "{heads:?}");
    assert!(heads[2..].iter().all(|head| *head == heads[1]), "{heads:?}");
}

#[tokio::test]
async fn rejection_after_a_lost_response_leaves_the_outcome_unknown() {
    let (client, _serving) = scripted_server([response(200, "{}"), String::new(), rejection(403, "forbidden")]).await;
    let error = client.call(kv::DELETE, ["k"]).await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (Code::Forbidden, Outcome::Unknown));
}

#[tokio::test]
async fn writes_without_deduplication_are_not_retried() {
    let (client, _serving) =
        scripted_server([String::new(), response(502, "<html>"), rejection(500, "a_later_code")]).await;
    for expected in [
        (ErrorKind::Transport, Code::Unavailable, Outcome::Unknown),
        (ErrorKind::Protocol, Code::Unavailable, Outcome::Unknown),
        (ErrorKind::Api, Code::Other, Outcome::NotDone),
    ] {
        let error = client.call(leases::KEEP, ["1"]).await.unwrap_err();
        assert_eq!((error.kind(), error.code(), error.outcome()), expected);
    }
}

#[tokio::test]
async fn stream_truncated_inside_an_event_is_an_error() {
    let (client, _serving) =
        scripted_server([response(200, ": idle\n\nevent: status\ndata: {\"state\":\"ready\"}\n\nevent: st")]).await;
    let mut events = client.call(socket::STATUS, []).send().await.unwrap();
    assert_eq!(events.next().await.unwrap().unwrap().data.state, "ready");
    assert!(events.next().await.unwrap_err().is_temporary());
}

#[tokio::test]
async fn status_204_decodes_as_none() {
    let (client, _serving) = scripted_server([response(204, "")]).await;
    assert!(client.call(socket::NEXT_REQUEST, []).await.unwrap().is_none());
}

#[tokio::test]
async fn call_to_an_unresponsive_server_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let error = client.call(leases::LIST, []).timeout(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotDone));
}

/// Builds a client that fails over between the addresses of these clients.
fn failover_client(servers: &[&Client]) -> Client {
    Client::with_failover(servers.iter().flat_map(|server| server.addresses())).unwrap().with_token("t").unwrap()
}

/// The response of a healthy node to the client's `/readyz` probe.
fn ready_response() -> String {
    response(200, "ok")
}

#[tokio::test]
async fn failover_skips_frozen_and_unready_nodes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let frozen = Client::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let (unready, _probed) = scripted_server([rejection(503, "no_quorum")]).await;
    let (healthy, serving) = scripted_server([ready_response(), rejection(404, "not_found")]).await;
    let error = failover_client(&[&frozen, &unready, &healthy]).call(leases::KEEP, ["1"]).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    let heads = serving.join_all().await.concat();
    assert!(heads[0].starts_with("GET /readyz") && !heads[0].contains("authorization"), "{heads:?}");
    assert!(heads[1].starts_with("POST") && heads[1].contains("Bearer t"), "{heads:?}");
}

#[tokio::test]
async fn lost_response_fails_over_for_reads_but_not_for_writes() {
    let (first, _serving) = scripted_server([ready_response(), String::new(), ready_response(), String::new()]).await;
    let (second, _serving) = scripted_server([ready_response(), response(200, "[]")]).await;
    let error = failover_client(&[&first, &second]).call(leases::KEEP, ["1"]).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Transport, Outcome::Unknown));
    assert!(failover_client(&[&first, &second]).call(leases::LIST, []).await.unwrap().is_empty());
}

#[tokio::test]
async fn failover_falls_back_to_an_unready_node_that_responds() {
    let (unreachable, _serving) = scripted_server([String::new()]).await;
    let (unready, _serving) = scripted_server([rejection(503, "no_quorum"), response(200, "[]")]).await;
    let client = failover_client(&[&unreachable, &unready]);
    assert!(client.call(leases::LIST, []).await.unwrap().is_empty());
    assert_eq!(client.call(cluster::LEAVE, []).await.unwrap_err().kind(), ErrorKind::Usage);
}
