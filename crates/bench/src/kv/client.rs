//! A key-value client with its own connection and key.

use super::{VALUE_BYTES, etcd, key_name};
use crate::session::{self, REQUEST_TIMEOUT};
use bytes::Bytes;
use longshore_api::{self as api, ReadQuery, health, kv};
use longshore_transport::{Keyring, Session};
use longshore_wire::client::ClientKv;
use longshore_wire::kv::{Consistency, KvReply, KvRequest, KvResponse};
use longshore_wire::{Transport, class, decode, encode};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

/// The operation that a benchmark client repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Put,
    Get,
    /// A read from the node's local state, which may be stale.
    GetLocal,
    /// A liveness probe, used as the baseline for reads. Supported only over HTTP.
    Livez,
}

/// The protocol that a store's clients use.
#[derive(Clone)]
pub(super) enum Protocol {
    /// The HTTP API, with this bearer token.
    Http(Arc<str>),
    /// Longshore's session protocol, authenticated with this keyring.
    Session(Arc<Keyring>),
    Etcd,
}

/// The address and protocol of one node.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) protocol: Protocol,
    pub(super) address: SocketAddr,
}

/// A benchmark client with its own connection and key.
pub(super) struct Client {
    /// The client's number, which determines its key.
    pub(super) number: u32,
    connection: Connection,
}

/// A client's connection to a key-value store, in one of the supported protocols.
enum Connection {
    Http(api::Client),
    Session(Session),
    Etcd(etcd::Client),
}

impl Client {
    pub(super) async fn open(target: &Target, number: u32) -> anyhow::Result<Self> {
        let address = target.address;
        let connecting = async {
            anyhow::Ok(match &target.protocol {
                Protocol::Http(token) => {
                    Connection::Http(api::Client::new(&format!("http://{address}"))?.with_token(token)?)
                }
                Protocol::Session(keyring) => {
                    Connection::Session(session::open(Transport::Tcp, address, keyring).await?)
                }
                Protocol::Etcd => Connection::Etcd(etcd::Client::open(address).await?),
            })
        };
        Ok(Self { number, connection: timeout(REQUEST_TIMEOUT, connecting).await?? })
    }

    /// Sends a request for this client's key and validates the response.
    pub(super) async fn run(&mut self, request: Request) -> anyhow::Result<()> {
        let key = key_name(self.number);
        let response = timeout(REQUEST_TIMEOUT, async {
            match &mut self.connection {
                Connection::Http(client) => request_over_http(client, request, &key).await,
                Connection::Session(client) => request_over_session(client, request, key).await,
                Connection::Etcd(client) => client.run(request, &key).await,
            }
        });
        let length = response.await??;
        anyhow::ensure!(
            matches!(request, Request::Put | Request::Livez) || length >= VALUE_BYTES,
            "the key-value read returned a missing or truncated value"
        );
        Ok(())
    }
}

/// Returns the length of the response body.
async fn request_over_http(client: &api::Client, request: Request, key: &str) -> anyhow::Result<usize> {
    let get = |consistency| client.call(kv::GET, [key]).query(&ReadQuery { consistency }).send();
    let body = match request {
        Request::Put => {
            client.call(kv::PUT, [key]).bytes(Bytes::from_static(&[b'x'; VALUE_BYTES])).send().await?.bytes().await
        }
        Request::Get => get(api::Consistency::Linearizable).await?.bytes().await,
        Request::GetLocal => get(api::Consistency::Local).await?.bytes().await,
        Request::Livez => client.call(health::LIVE, []).send().await?.bytes().await,
    };
    Ok(body?.len())
}

/// Returns the length of the value that was read, or 0 for a write.
async fn request_over_session(session: &Session, request: Request, key: String) -> anyhow::Result<usize> {
    let request = match request {
        Request::Put => KvRequest::put(key, [b'x'; VALUE_BYTES]),
        Request::Get => KvRequest::Get { key, consistency: Consistency::Linearizable },
        Request::GetLocal => KvRequest::Get { key, consistency: Consistency::Local },
        Request::Livez => anyhow::bail!("/livez is not supported over the session protocol"),
    };
    let request = encode(&ClientKv { write: None, request });
    let response: KvResponse = decode(&session.request(class::KV, request, REQUEST_TIMEOUT).await?)?;
    match response.reply {
        KvReply::Written { .. } => Ok(0),
        KvReply::Entry(entry) => Ok(entry.map_or(0, |entry| entry.value.len())),
        _ => anyhow::bail!("unexpected response from the key-value store"),
    }
}
