//! Access control: checks tokens and scopes, and writes an audit log line for every write request.
//!
//! The Unix socket needs no token, because only its file owner can open it. All other requests need one, except health
//! probes. Each route declares its required scope, and whether it accepts tokens with a selector. Tokens are never
//! logged.
//!
//! Cross-origin browser requests are rejected on every listener. That includes the Unix socket, because users forward
//! it to a local TCP port.

use super::browsers::{check_host, check_origin, is_from_browser};
use super::session::Session;
use super::site::Site;
use crate::api::Context;
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::login::random_text;
use crate::resources::topics::Unredacted;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use longshore_api::Access;
use longshore_api::route::Spec;
use longshore_http::{ClientConnection, Problem, RelayedBy, convert_rejection};
use longshore_state::{Scope, Token};
use longshore_transport::LogLimit;
use longshore_wire::{ClusterUri, Code, Digest, Failure, NodeId};
use sha2::{Digest as _, Sha256};
use std::future::pending;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How requests to a listener are authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthMode {
    /// By the file permissions of the Unix socket.
    FilePermissions,
    /// By a bearer token.
    Token,
    /// By a bearer token, also for public routes, because the connection comes through a worker.
    Relayed,
}

/// The authorization requirements of a route.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AccessRule {
    /// The access level that the caller needs.
    pub(crate) access: Access,
    /// Whether the route accepts site tokens, which are limited by a selector.
    pub(crate) allows_site_tokens: bool,
}

impl AccessRule {
    pub(crate) const fn for_route(spec: &Spec) -> Self {
        Self { access: spec.access, allows_site_tokens: spec.site }
    }
}

/// How often the token of a long-running response is checked for revocation and expiry.
pub(crate) const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The prefix of every API token, so that secret scanners can recognize a leaked one.
const TOKEN_PREFIX: &str = "lst_";

/// The caller name for public routes. Anyone can call them, so their requests are not logged.
const ANONYMOUS_CALLER: &str = "probe";

/// Appended to errors about a missing, invalid or insufficient token.
const TOKEN_ADVICE: &str = "get a token from an admin (`longshore token create`) and pass it to the CLI with \
    --token-file or LONGSHORE_TOKEN_FILE; on a control node, the user that runs it needs no token";
/// Replaces [`TOKEN_ADVICE`] for the dashboard, whose user may have no terminal.
const BROWSER_TOKEN_ADVICE: &str = "ask your administrator for a new token";

/// Replace both for a caller that has logged in, or may do so.
const LOGIN_ADVICE: &str = "sign in with `longshore login`";
const BROWSER_LOGIN_ADVICE: &str = "sign in again";

/// Rate-limits the log lines about rejected API requests.
static REJECTION_LOG_LIMIT: LogLimit = LogLimit::new("rejected API requests");

/// The caller's name for logs: the name of a token, or `socket`. Added to every request as an extension.
#[derive(Debug, Clone)]
pub(crate) struct CallerName(pub(crate) String);

/// The credential that authorized a request. Added to every request as an extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallerToken {
    /// The hash of the token. `None` on the Unix socket and for public routes.
    pub(crate) digest: Option<Digest>,
    /// The dashboard session, if the caller presented one instead of the token itself.
    pub(crate) session: Option<Session>,
    /// Whether the token has the scope `forward`, which permits connections but no file transfers.
    pub(crate) is_forward_only: bool,
    /// Whether the token comes from a login, so that it must create no access that outlives it.
    pub(crate) is_login: bool,
    /// Whether the caller may read command lines and their output.
    pub(crate) is_admin: bool,
}

impl CallerToken {
    /// The value for a caller without a token or dashboard session.
    const NONE: Self = Self { digest: None, session: None, is_forward_only: false, is_login: false, is_admin: false };

    /// Whether the caller used a token or a dashboard session, either of which can be revoked during a request.
    const fn is_revocable(self) -> bool {
        self.digest.is_some() || self.session.is_some()
    }

    /// Resolves when the token is revoked or expires. Requests and streams that it authorized must then be closed.
    pub(crate) async fn invalidated(self, group: Group) -> Failure {
        let key = group.state().auth().ticket_key();
        while let Some(session) = self.session {
            if group.state().auth().ticket_key() != key {
                return Failure::new(Code::Unauthenticated, "dashboard session revoked by `credential rekey`");
            }
            if let Err(failure) = session.validate(&group.state(), now_ms()) {
                return failure;
            }
            sleep(TOKEN_CHECK_INTERVAL).await;
        }
        let Some(digest) = self.digest else { return pending().await };
        while group.state().auth().token_by_digest(digest).is_some_and(|token| !has_expired(token)) {
            sleep(TOKEN_CHECK_INTERVAL).await;
        }
        Failure::new(Code::Unauthenticated, "the token was revoked or has expired")
    }
}

/// Returns the minimum token scope for an access level, or `None` if no token is required.
const fn required_scope(access: Access) -> Option<Scope> {
    match access {
        Access::Public => None,
        Access::Forward => Some(Scope::Forward),
        Access::Metrics => Some(Scope::Metrics),
        Access::Read => Some(Scope::Read),
        Access::Operate => Some(Scope::Operate),
        Access::Admin | Access::Task | Access::Worker => Some(Scope::Admin),
    }
}

/// Authorizes a request, passes it to `next`, writes the audit log line, and records the request metrics.
pub(crate) async fn authorize_and_run<F: Future<Output = Response>>(
    (context, auth_mode, rule): (&Context, AuthMode, AccessRule),
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let started_at = Instant::now();
    let method = request.method().clone();
    // Boxed to keep the future of other requests small.
    if context.group.is_below_floor()
        && let Err(failure) = Box::pin(context.group.wait_for_floor()).await
    {
        return Problem::from(failure).into_response();
    }
    let mut authorization = authorize(context, auth_mode, rule, &request);
    let is_unauthenticated = |rejection: &Rejection| rejection.failure.code == Code::Unauthenticated;
    if authorization.as_ref().is_err_and(is_unauthenticated) && bearer_token(request.headers()).is_some() {
        // Another node may have created the token a moment ago. Boxed to keep the future of other requests small.
        Box::pin(context.read_best_effort()).await;
        authorization = authorize(context, auth_mode, rule, &request);
    }
    let response = run_or_reject(context, authorization, request, next).await;
    let mut response = convert_rejection(response).await;
    response.headers_mut().insert(longshore_http::INDEX, context.group.committed_index().into());
    // A caching proxy would serve stale values, even to callers without a token.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    context.request_metrics.record(&method, response.status(), started_at.elapsed());
    response
}

/// Passes an authorized request to `next`, or returns the error for a rejected one. Logs writes and rejections.
async fn run_or_reject<F: Future<Output = Response>>(
    context: &Context,
    authorization: Result<(String, CallerToken, Site), Rejection>,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let via = request.extensions().get().map(|RelayedBy(worker)| worker.clone());
    match authorization {
        Ok((caller, token, site)) => {
            request.extensions_mut().insert(CallerName(caller.clone()));
            request.extensions_mut().insert(token);
            request.extensions_mut().insert(site);
            if token.is_admin {
                request.extensions_mut().insert(Unredacted);
            }
            longshore_http::kv::default_since(request.headers_mut(), context.group.committed_index());
            let is_write = ![Method::GET, Method::HEAD].contains(request.method());
            let should_log = is_write
                && (token.is_revocable() || caller != ANONYMOUS_CALLER)
                && tracing::enabled!(target: "longshore::audit", tracing::Level::INFO);
            let logged_request = should_log.then(|| (request.method().clone(), request.uri().clone()));
            let response = next(request).await;
            if let Some((method, uri)) = logged_request {
                let status = response.status().as_u16();
                let path = uri.path();
                tracing::info!(target: "longshore::audit", who = %caller, via, %method, path, status, "audit: a change");
            }
            if token.is_revocable() {
                abort_on_invalidation(response, token.invalidated(context.group.clone()))
            } else {
                response
            }
        }
        Err(Rejection { caller, failure }) => {
            let status = failure.code.http_status();
            let reason = failure.message.as_str();
            let method = request.method();
            let path = request.uri().path();
            if REJECTION_LOG_LIMIT.allow() {
                tracing::info!(target: "longshore::audit", who = caller, via, %method, path, status, why = reason, "audit: refused");
            }
            let mut response = Problem::from(failure).into_response();
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            response
        }
    }
}

/// Aborts a streaming response, such as a watch, when `invalidated` resolves. Other responses are returned unchanged.
fn abort_on_invalidation(response: Response, invalidated: impl Future<Output = Failure> + Send + 'static) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| {
        let parts = (body.into_data_stream(), Box::pin(invalidated));
        Body::from_stream(stream::try_unfold(parts, |(mut body, mut invalidated)| async move {
            let next = tokio::select! {
                biased;
                failure = &mut invalidated => return Err(axum::Error::new(failure)),
                next = body.next() => next.transpose()?,
            };
            Ok(next.map(|bytes| (bytes, (body, invalidated))))
        }))
    })
}

/// A rejected request: the caller's name for the audit log, and the error to return.
struct Rejection {
    caller: String,
    failure: Failure,
}

/// Authenticates the caller and checks its permissions. Returns its name, token and site.
fn authorize(
    context: &Context,
    auth_mode: AuthMode,
    rule: AccessRule,
    request: &Request,
) -> Result<(String, CallerToken, Site), Rejection> {
    let state = context.group.state();
    let headers = request.headers();
    let reject = |name: &str, code: Code, reason: String| Rejection {
        caller: name.to_owned(),
        failure: Failure::new(code, reason),
    };
    let reject_page = |failure| Rejection { caller: "web page".to_owned(), failure };
    check_origin(headers).map_err(reject_page)?;
    if auth_mode == AuthMode::FilePermissions {
        let is_control_node_name = |name: &str| {
            let advertised = |address: &ClusterUri| address.host.eq_ignore_ascii_case(name);
            state
                .nodes()
                .controls()
                .any(|node| node.name.eq_ignore_ascii_case(name) || node.addresses.iter().any(advertised))
        };
        check_host(headers, is_control_node_name).map_err(reject_page)?;
        return Ok(("socket".to_owned(), CallerToken { is_admin: true, ..CallerToken::NONE }, Site::default()));
    }
    // `Host` is not checked: a load balancer may probe under any host name, and the response is not confidential.
    let Some(required) = required_scope(rule.access).or((auth_mode == AuthMode::Relayed).then_some(Scope::Read)) else {
        return Ok((ANONYMOUS_CALLER.to_owned(), CallerToken::NONE, Site::default()));
    };
    let unknown_advice = advice(!context.login.is_empty(), headers);
    let Some(presented) = bearer_token(headers) else {
        let reason = format!("this API address requires a token (Authorization: Bearer …); {unknown_advice}");
        return Err(reject("no token", Code::Unauthenticated, reason));
    };
    let reject_session = |failure: Failure| reject("dashboard", failure.code, failure.message);
    let session = Session::open(context, presented).transpose().map_err(reject_session)?;
    let is_read_only = session.is_some_and(|session| session.read_only);
    if is_read_only && !Scope::Read.includes(required) {
        return Err(reject("dashboard", Code::Forbidden, "this dashboard session is read-only".to_owned()));
    }
    let token = match session.map(|session| session.validate(&state, now_ms())).transpose().map_err(reject_session)? {
        None => state.auth().token_by_digest(hash_token(presented)),
        Some(Some(parent)) => Some(parent),
        Some(None) => {
            if let Some(connection) = request.extensions().get::<ClientConnection>() {
                connection.mark_authenticated("socket");
            }
            let caller = CallerToken { session, is_admin: !is_read_only, ..CallerToken::NONE };
            return Ok(("socket".to_owned(), caller, Site::default()));
        }
    };
    let Some(token) = token else {
        let reason = format!("this token is unknown or was revoked; {unknown_advice}");
        return Err(reject("unknown token", Code::Unauthenticated, reason));
    };
    let site = check_token(token, required, rule, advice(token.login.is_some(), headers))
        .map_err(|failure| Rejection { caller: token.name.clone(), failure })?;
    if let Some(connection) = request.extensions().get::<ClientConnection>() {
        connection.mark_authenticated(&token.name);
    }
    let (is_forward_only, is_login) = (token.scope == Scope::Forward, token.login.is_some());
    let is_admin = token.scope == Scope::Admin && !is_read_only;
    Ok((
        token.name.clone(),
        CallerToken { digest: Some(token.digest), session, is_forward_only, is_login, is_admin },
        site,
    ))
}

/// Says how the caller gets a valid token.
fn advice(may_log_in: bool, headers: &HeaderMap) -> &'static str {
    match (may_log_in, is_from_browser(headers)) {
        (false, false) => TOKEN_ADVICE,
        (false, true) => BROWSER_TOKEN_ADVICE,
        (true, false) => LOGIN_ADVICE,
        (true, true) => BROWSER_LOGIN_ADVICE,
    }
}

/// Checks the expiry, scope and selector of a known token against a route's requirements. Returns the token's site.
fn check_token(token: &Token, required: Scope, rule: AccessRule, advice: &str) -> Result<Site, Failure> {
    let Token { name, scope, .. } = token;
    if has_expired(token) {
        return Err(Failure::new(Code::Unauthenticated, format!("the token '{name}' has expired; {advice}")));
    }
    if !scope.includes(required) {
        let required = if required == Scope::Forward { "forward or admin".to_owned() } else { required.to_string() };
        let advice = if token.login.is_some() { "ask an admin for a login rule that gives it" } else { advice };
        let reason = format!("the token '{name}' has the scope {scope}; this needs {required}; {advice}");
        return Err(Failure::new(Code::Forbidden, reason));
    }
    let site = Site::from_token(token);
    if !rule.allows_site_tokens {
        site.require_unrestricted("read or change cluster-wide resources")?;
    }
    Ok(site)
}

fn has_expired(token: &Token) -> bool {
    token.expires_ms.is_some_and(|expires| expires <= now_ms())
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Returns the SHA-256 of a token. The cluster stores only this hash.
pub(crate) fn hash_token(token: &str) -> Digest {
    Digest(Sha256::digest(token).into())
}

/// Generates the secret of an API token.
pub(crate) fn generate_token() -> String {
    format!("{TOKEN_PREFIX}{}", random_text())
}

/// Resolves when the caller loses access to the worker: its token becomes invalid, or the worker leaves its site.
pub(crate) async fn access_revoked(group: Group, token: CallerToken, site: Site, worker: NodeId) -> Failure {
    tokio::select! {
        failure = token.invalidated(group.clone()) => failure,
        failure = left_site(&group, &site, worker) => failure,
    }
}

/// Resolves when the worker no longer belongs to the caller's site.
pub(crate) async fn left_site(group: &Group, site: &Site, worker: NodeId) -> Failure {
    while site.contains(&group.state(), worker) {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
    }
    Failure::new(Code::Forbidden, "the worker no longer matches the token's selector")
}
