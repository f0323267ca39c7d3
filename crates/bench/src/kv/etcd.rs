//! Runs a three-node cluster of the installed etcd, with a minimal gRPC client.

use super::VALUE_BYTES;
use super::client::Request;
use crate::http::Connection;
use crate::node::{Node, free_address};
use anyhow::Context as _;
use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::{SendRequest, handshake};
use hyper::Method;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::Path;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The length of the prefix of a gRPC message: a compression flag and the message length.
const GRPC_PREFIX_BYTES: usize = 5;

/// Configures the server processes of an etcd cluster with its data in `dir`, without starting them.
pub(super) fn nodes(dir: &Path) -> anyhow::Result<Vec<Node>> {
    let mut members = Vec::new();
    for number in 1..=super::NODES {
        members.push((format!("etcd-{number}"), free_address()?, free_address()?));
    }
    let cluster: Vec<String> = members.iter().map(|(name, _, peers)| format!("{name}=http://{peers}")).collect();
    let cluster = cluster.join(",");
    let nodes = members.into_iter().map(|(name, address, peers)| {
        let clients = format!("http://{address}");
        let peers = format!("http://{peers}");
        let data = dir.join(&name);
        let arguments = [
            ("--name", name.as_str()),
            ("--data-dir", &data.to_string_lossy()),
            ("--listen-client-urls", &clients),
            ("--advertise-client-urls", &clients),
            ("--listen-peer-urls", &peers),
            ("--initial-advertise-peer-urls", &peers),
            ("--initial-cluster", &cluster),
            ("--logger", "zap"),
            ("--log-level", "error"),
        ];
        let arguments = arguments.iter().flat_map(|(name, value)| [name.into(), value.into()]).collect();
        Node { executable: "etcd".into(), arguments, log: data.with_extension("log"), address, child: None }
    });
    Ok(nodes.collect())
}

/// Whether the node at this address is the leader.
pub(super) async fn is_leader(address: SocketAddr) -> anyhow::Result<bool> {
    let status = Connection::open(address).await?.send(Method::POST, "/v3/maintenance/status", "{}".into()).await?;
    let status: Value = serde_json::from_slice(&status)?;
    Ok(!status["leader"].is_null() && status["leader"] == status["header"]["member_id"])
}

/// A gRPC client for etcd's KV service.
pub(super) struct Client {
    address: SocketAddr,
    /// The HTTP/2 handle on which requests are sent.
    sender: SendRequest<Bytes>,
    /// The task that drives the connection. It is aborted on drop.
    _driver: JoinSet<()>,
}

impl Client {
    pub(super) async fn open(address: SocketAddr) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(stream).await?;
        let mut driver = JoinSet::new();
        // Connection errors are also reported to the pending call.
        driver.spawn(async move { drop(connection.await) });
        Ok(Self { address, sender, _driver: driver })
    }

    /// Sends a request and returns the length of the response message.
    pub(super) async fn run(&mut self, request: Request, key: &str) -> anyhow::Result<usize> {
        // Encode the protobuf fields 1 (key), 2 (value) and 7 (serializable) by hand.
        let mut message = BytesMut::new();
        message.put_u8(1 << 3 | 2);
        message.put_u8(key.len() as u8);
        message.extend_from_slice(key.as_bytes());
        let method = match request {
            Request::Put => {
                // The length is a varint: groups of seven bits, least significant first.
                message.extend_from_slice(&[2 << 3 | 2, VALUE_BYTES as u8 | 0x80, (VALUE_BYTES >> 7) as u8]);
                message.put_bytes(b'x', VALUE_BYTES);
                "Put"
            }
            Request::Get => "Range",
            Request::GetLocal => {
                message.extend_from_slice(&[7 << 3, 1]);
                "Range"
            }
            Request::Livez => anyhow::bail!("/livez is not supported for etcd"),
        };
        self.call(method, &message).await
    }

    /// Calls a method of etcd's KV service with an encoded protobuf message, and returns the response message's length.
    async fn call(&mut self, method: &str, message: &[u8]) -> anyhow::Result<usize> {
        let request = hyper::Request::post(format!("http://{}/etcdserverpb.KV/{method}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let mut framed = BytesMut::with_capacity(GRPC_PREFIX_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(message.len() as u32);
        framed.extend_from_slice(message);
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut body) = sender.send_request(request, false)?;
        body.send_data(framed.freeze(), true)?;
        let mut response = response.await?.into_body();
        let mut length = 0;
        while let Some(data) = response.data().await {
            let chunk_length = data?.len();
            response.flow_control().release_capacity(chunk_length)?;
            length += chunk_length;
        }
        // The response to a failed call contains no message.
        length.checked_sub(GRPC_PREFIX_BYTES).with_context(|| format!("etcd rejected the {method} call"))
    }
}
