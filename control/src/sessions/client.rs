//! Serves the sessions of clients: operators' programs that speak the session protocol.
//!
//! A client can send requests to workers, and use the key-value store. It may access every key, within the same size
//! limits as a task.

use crate::consensus::audit::with_actor;
use crate::resources::kv::Kv;
use crate::workers::{Hop, WorkerRequests};
use longshore_transport::{RejectAll, Request, Session, SessionHandler};
use longshore_wire::client::ClientKv;
use longshore_wire::kv::{KvRequest, KvResponse};
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use std::pin::pin;

/// Handles the requests of all clients. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ClientHandler {
    pub(crate) requests: WorkerRequests,
    pub(crate) kv: Kv,
}

impl SessionHandler for ClientHandler {
    fn request(&self, session: &Session, request: Request) {
        if request.worker.is_some() {
            if class::requires_control_role(&request.class) {
                let message = "only control nodes may send this request; use the HTTP API, which checks permissions";
                return request.reply(Err(Failure::new(Code::Forbidden, message)));
            }
            return self.requests.forward(session, request, Hop::Allowed);
        }
        match request.class.as_str() {
            class::KV => match decode::<ClientKv>(&request.body) {
                Ok(operation) => {
                    let kv = self.kv.clone();
                    let client = session.peer().node;
                    let caller = format!("client:{}", session.peer().credential);
                    request.spawn(async move {
                        let response = with_actor(caller, pin!(execute(&kv, client, operation))).await.0?;
                        Ok(encode(&response).into())
                    });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            _ => RejectAll.request(session, request),
        }
    }
}

/// Executes one operation, and writes it to the audit log if it is a write.
async fn execute(kv: &Kv, client: NodeId, operation: ClientKv) -> Result<KvResponse, Failure> {
    let change = audit_fields(&operation.request);
    let reply = kv.execute(operation.write, operation.request).await;
    if let Some((method, key)) = change {
        let status = reply.as_ref().map_or_else(|failure| failure.code.http_status(), |_| 200);
        tracing::info!(target: "longshore::audit", who = %client, method, key, status, "audit: a change");
    }
    reply.map(|reply| kv.with_index(reply))
}

/// Returns the HTTP method and the key with which the audit log describes a write, or `None` for a read.
fn audit_fields(request: &KvRequest) -> Option<(&'static str, String)> {
    match request {
        KvRequest::Put { key, .. } => Some(("PUT", key.clone())),
        KvRequest::Delete { key, .. } => Some(("DELETE", key.clone())),
        KvRequest::Txn(_) => Some(("POST", "txn".to_owned())),
        KvRequest::Grant { .. } => Some(("POST", "leases".to_owned())),
        KvRequest::Renew { lease } => Some(("POST", format!("leases/{lease}/keep"))),
        KvRequest::Revoke { lease } => Some(("DELETE", format!("leases/{lease}"))),
        KvRequest::Watch { .. } | KvRequest::Get { .. } | KvRequest::GetMany { .. } | KvRequest::List { .. } => None,
    }
}
