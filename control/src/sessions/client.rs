//! Serves the sessions of clients: operators' programs that speak the session protocol.
//!
//! A client sends requests to workers, and operations of the key-value store: on every key, within the same limits as a task.

use crate::consensus::audit::acting;
use crate::services::kv::Kv;
use crate::workers::{Hop, WorkerRequests};
use longshore_transport::{RefuseAll, Request, Service, Session};
use longshore_wire::client::ClientKv;
use longshore_wire::kv::{KvAnswer, KvRequest};
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use std::pin::pin;

/// Answers all clients. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ClientService {
    pub(crate) requests: WorkerRequests,
    pub(crate) kv: Kv,
}

impl Service for ClientService {
    fn request(&self, session: &Session, request: Request) {
        if request.worker.is_some() {
            if class::is_for_control_nodes(&request.class) {
                let why = "only control nodes may send this; use the HTTP API, which knows who may do what";
                return request.reply(Err(Failure::new(Code::Forbidden, why)));
            }
            return self.requests.forward(request, Hop::Allowed);
        }
        match request.class.as_str() {
            class::KV => match decode::<ClientKv>(&request.body) {
                Ok(operation) => {
                    let (kv, client) = (self.kv.clone(), session.peer().node);
                    let who = format!("client:{}", session.peer().credential);
                    request.spawn(async move {
                        Ok(encode(&acting(who, pin!(execute(&kv, client, operation))).await.0?).into())
                    });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            _ => RefuseAll.request(session, request),
        }
    }
}

/// Carries out one operation, and writes a change into the audit log.
async fn execute(kv: &Kv, client: NodeId, operation: ClientKv) -> Result<KvAnswer, Failure> {
    let change = change(&operation.request);
    let reply = kv.execute(operation.write, operation.request).await;
    if let Some((method, key)) = change {
        let status = reply.as_ref().map_or_else(|failure| failure.code.http_status(), |_| 200);
        tracing::info!(target: "longshore::audit", who = %client, method, key, status, "audit: a change");
    }
    reply.map(|reply| kv.answer(reply))
}

/// What an operation changes, in the words of the HTTP API; `None` for a read.
fn change(request: &KvRequest) -> Option<(&'static str, String)> {
    match request {
        KvRequest::Put { key, .. } => Some(("PUT", key.clone())),
        KvRequest::Delete { key, .. } => Some(("DELETE", key.clone())),
        KvRequest::Txn(_) => Some(("POST", "txn".to_owned())),
        KvRequest::Grant { .. } => Some(("POST", "leases".to_owned())),
        KvRequest::Watch { .. } | KvRequest::Get { .. } | KvRequest::List { .. } => None,
    }
}
