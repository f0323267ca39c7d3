//! Binds a control node's sockets, and serves its API on them.

use super::StartError;
use crate::api::{self, ApiListener};
use crate::lifecycle::Lifecycle;
use crate::options::{ApiListen, Listen, default_advertise_uri};
use longshore_http::RelayedConnection;
use longshore_transport::{Listener, ServerTls, descriptors_for_api};
use longshore_wire::{ClusterUri, NodeId, Transport};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::mpsc;

/// All listening sockets. They are bound before other components start, because a port in use is the most common error.
pub(super) struct Sockets {
    /// The listeners for sessions with workers, clients and other control nodes.
    pub(super) listeners: Vec<Listener>,
    /// The bound address of each session listener.
    pub(super) bound_addresses: Vec<(Transport, SocketAddr)>,
    /// The addresses that this node advertises.
    pub(super) advertised_addresses: Vec<ClusterUri>,
    /// The listeners of the HTTP API.
    pub(super) api: Vec<ApiListener>,
    /// Takes the connections to the API that workers relay, if they may.
    pub(super) api_relay: Option<mpsc::Sender<RelayedConnection>>,
    /// The certificate, if there is one. All TLS listeners share it.
    pub(super) tls: Option<ServerTls>,
    /// The URL scheme of the API's TCP listeners: `http` or `https`.
    api_scheme: &'static str,
}

impl Sockets {
    pub(super) async fn bind(
        listen: Vec<Listen>,
        api: &[ApiListen],
        api_tls: Option<ServerTls>,
        api_through_workers: bool,
    ) -> Result<Self, StartError> {
        let tls = api_tls.clone();
        let api_scheme = if api_tls.is_some() { "https" } else { "http" };
        let mut sockets = Self {
            listeners: vec![],
            bound_addresses: vec![],
            advertised_addresses: vec![],
            api_relay: None,
            api: vec![],
            tls,
            api_scheme,
        };
        for Listen { options, advertise } in listen {
            sockets.tls = sockets.tls.or_else(|| options.tls.clone());
            let transport = options.transport;
            let path = options.path.clone();
            let listener = Listener::bind(options).await?;
            let local = listener.local_addr();
            sockets.advertised_addresses.extend(advertise.or_else(|| default_advertise_uri(transport, local, path)));
            sockets.bound_addresses.push((transport, local));
            sockets.listeners.push(listener);
        }
        for api_listen in api {
            sockets.api.push(ApiListener::bind(api_listen, api_tls.as_ref()).await?);
        }
        if api_through_workers {
            let (listener, relay) = ApiListener::relayed();
            sockets.api.push(listener);
            sockets.api_relay = Some(relay);
        }
        Ok(sockets)
    }

    pub(super) fn api_addresses(&self) -> Vec<ApiListen> {
        self.api.iter().filter_map(ApiListener::address).collect()
    }

    /// Creates the dashboard state, with a base URL derived from the API's listeners.
    pub(super) fn dashboard(&self, me: NodeId) -> api::Dashboard {
        api::Dashboard::new(me, self.api_scheme, &self.api_addresses(), &self.advertised_addresses)
    }
}

pub(super) fn serve_api(lifecycle: &Lifecycle, listeners: Vec<ApiListener>, context: api::Context) {
    let context = Arc::new(context);
    // The TCP listeners share the API's file descriptors, so that enough are left for the node itself. The Unix socket
    // is not counted, because only the node's own user can open it.
    let tcp_listeners =
        listeners.iter().filter(|listener| matches!(listener.address(), Some(ApiListen::Tcp(_)))).count();
    let connections = descriptors_for_api() / tcp_listeners.max(1);
    for listener in listeners {
        let router = api::router(Arc::clone(&context), listener.auth_mode());
        lifecycle.spawn_graceful("API", listener.serve(router, connections, lifecycle.stop_token().clone()));
    }
}
