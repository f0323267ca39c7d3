//! The dashboard: its static files and its sign-in flow (docs/internals/decisions/0031).
//!
//! ```text
//! caller's token ──▶ link with a one-time code ──▶ sealed session token
//! ```
//!
//! Neither step needs a quorum, because the dashboard must be usable during an outage.

pub(in crate::api) mod files;
mod links;

use crate::api::middleware::access::{CallerName, CallerToken};
use crate::api::middleware::session::Session;
use crate::api::{Api, Routes};
use crate::clock::now_ms;
use crate::consensus::audit::mark_audited;
use crate::options::ApiListen;
use crate::resources::tickets::ensure_ticket_key;
use links::{Grant, SignInLinks};
use longshore_api::dashboard::{self, Link, NewLink, SignIn};
use longshore_api::tokens::Scope as ApiScope;
use longshore_http::{Input, Problem};
use longshore_state::Scope;
use longshore_wire::{ClusterUri, Code, Failure, NodeId};
use std::net::Ipv4Addr;

/// Lifetime of a dashboard session: one working day.
const SESSION_LIFETIME_MS: u64 = 8 * 3600 * 1000;
/// Limit for the body of a sign-in request. It is small because the route is unauthenticated.
const MAX_SIGN_IN_BYTES: usize = 256;

/// The dashboard state of one control node.
pub(crate) struct Dashboard {
    /// The URL at which a browser reaches this node, such as `http://127.0.0.1:8138`. `None` without a TCP listener.
    pub(crate) base_url: Option<String>,
    /// The one-time sign-in links that this node has issued.
    links: SignInLinks,
    /// The key that encrypts dashboard session tokens until the cluster has created its admission ticket key.
    pub(in crate::api) fallback_key: [u8; 32],
}

impl std::fmt::Debug for Dashboard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dashboard").field("base_url", &self.base_url).finish_non_exhaustive()
    }
}

impl Dashboard {
    /// Derives the base URL from the first TCP listener. For a wildcard address, it uses the node's advertised host.
    pub(crate) fn new(node_id: NodeId, scheme: &str, listeners: &[ApiListen], advertised: &[ClusterUri]) -> Self {
        let address = listeners.iter().find_map(|listener| match listener {
            ApiListen::Unix(_) => None,
            ApiListen::Tcp(address) if address.ip().is_unspecified() => {
                let host = advertised.first().map_or(Ipv4Addr::LOCALHOST.to_string(), |uri| uri.host.clone());
                let host = if host.contains(':') { format!("[{host}]") } else { host };
                Some(format!("{scheme}://{host}:{}", address.port()))
            }
            ApiListen::Tcp(address) => Some(format!("{scheme}://{address}")),
        });
        Self { base_url: address, links: SignInLinks::new(node_id), fallback_key: rand::random() }
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(dashboard::CREATE_LINK, create_link).add_limited(dashboard::SIGN_IN, MAX_SIGN_IN_BYTES, sign_in)
}

/// Creates a one-time sign-in link that grants the caller's permissions.
async fn create_link(api: Api, input: Input<0, (), NewLink>) -> Result<Link, Problem> {
    let CallerName(caller) = input.extension();
    let token = input.extension::<CallerToken>();
    if token.session.is_some() {
        let reason = "a dashboard session cannot create a sign-in link; run `longshore dashboard`";
        return Err(Failure::new(Code::Forbidden, reason).into());
    }
    // Write no audit record: a `read` token must not be able to push operators' actions out of the event history.
    mark_audited();
    if api.group.is_fresh() {
        ensure_ticket_key(&api.group).await;
    }
    let grant = Grant { caller, parent: token.digest, read_only: input.body.read_only };
    let (code, expires) = api.dashboard.links.issue(grant, now_ms());
    let link = Link { url: None, code, expires };
    Ok(Link { url: api.dashboard.base_url.as_deref().map(|address| link.at(address)), ..link })
}

/// Exchanges a one-time sign-in code for a dashboard session token.
async fn sign_in(api: Api, input: Input<0, (), SignIn>) -> Result<dashboard::Session, Problem> {
    mark_audited();
    let now = now_ms();
    let state = api.group.state();
    let Grant { caller, parent, read_only } = api.dashboard.links.redeem(&input.body.code, now)?;
    let mut session = Session { parent, read_only, expires_ms: now + SESSION_LIFETIME_MS };
    let token = session.validate(&state, now)?;
    session.expires_ms = session.expires_ms.min(token.and_then(|token| token.expires_ms).unwrap_or(u64::MAX));
    let scope = match token.map_or(Scope::Admin, |token| token.scope) {
        Scope::Admin if !read_only => ApiScope::Admin,
        Scope::Operate if !read_only => ApiScope::Operate,
        _ => ApiScope::Read,
    };
    tracing::info!(target: "longshore::audit", who = %caller, %scope, "audit: signed in to the dashboard");
    let selector = token.and_then(|token| token.selector.clone());
    Ok(dashboard::Session { token: session.seal(&api), who: caller, scope, selector, expires: session.expires_ms })
}
