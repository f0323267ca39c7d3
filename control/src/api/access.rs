//! Access control: tokens, scopes, and an audit line for every change.
//!
//! The Unix socket needs no token, since only its owner can open it. All other requests need one, except probes. Each route
//! declares its scope, and whether it serves tokens with a selector. Tokens are never logged.
//!
//! Requests of foreign web pages are refused everywhere. The socket is no exception: people forward it to a port of their machine.

use super::Context;
use super::browsers::{check_host, check_page};
use super::dashboard::Session;
use super::site::Site;
use crate::clock::now_ms;
use crate::consensus::Group;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use longshore_api::Access;
use longshore_api::route::Spec;
use longshore_http::{Caller, Problem, problem_from};
use longshore_state::{Scope, Token};
use longshore_transport::LogLimit;
use longshore_wire::{ClusterUri, Code, Digest, Failure};
use sha2::{Digest as _, Sha256};
use std::future::pending;
use std::time::{Duration, Instant};
use subtle::ConstantTimeEq as _;
use tokio::time::sleep;

/// How requests to a listener are authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    /// By the file mode of the Unix socket.
    Mode,
    /// By tokens.
    Token,
}

/// What a route asks of its callers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub(super) access: Access,
    /// Whether it serves tokens with a selector.
    pub(super) site: bool,
}

impl Rule {
    pub(super) const fn of(spec: &Spec) -> Self {
        Self { access: spec.access, site: spec.site }
    }
}

/// How often the token of an answer that goes on is checked.
pub(super) const CHECK: Duration = Duration::from_secs(1);

/// The caller of a public route. It may be anybody, so it gets no log line.
const PROBE: &str = "probe";

static REFUSALS: LogLimit = LogLimit::new("refused API requests");

/// Who sends a request, for logs: the name of a token, or `socket`. Every request has it as an extension.
#[derive(Debug, Clone)]
pub(super) struct CallerName(pub(super) String);

/// The token of a request; none at the socket. Every request has it as an extension.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShownToken {
    pub(super) digest: Option<Digest>,
    /// The dashboard session that was shown in that token's place.
    pub(super) session: Option<Session>,
}

impl ShownToken {
    const NONE: Self = Self { digest: None, session: None };

    const fn can_end(self) -> bool {
        self.digest.is_some() || self.session.is_some()
    }

    /// Resolves when the token is revoked or has expired. What it has begun must end then.
    pub(super) async fn ended(self, group: Group) -> Failure {
        let key = group.state().ticket_key();
        while let Some(session) = self.session {
            if group.state().ticket_key() != key {
                return Failure::new(Code::Unauthenticated, "`credential rekey` has ended the dashboard session");
            }
            if let Err(failure) = session.check(&group.state(), now_ms()) {
                return failure;
            }
            sleep(CHECK).await;
        }
        let Some(digest) = self.digest else { return pending().await };
        while group.state().tokens().any(|token| token.digest == digest && !has_expired(token)) {
            sleep(CHECK).await;
        }
        Failure::new(Code::Unauthenticated, "the token was revoked or has expired")
    }
}

/// The scope that a token needs.
const fn needed_scope(access: Access) -> Option<Scope> {
    match access {
        Access::Public => None,
        Access::Metrics => Some(Scope::Metrics),
        Access::Read => Some(Scope::Read),
        Access::Operate => Some(Scope::Operate),
        Access::Admin | Access::Task | Access::Worker => Some(Scope::Admin),
    }
}

/// Authorizes a request, writes the audit line of a change, and counts the answer.
pub(super) async fn enter<F: Future<Output = Response>>(
    (context, guard, rule): (&Context, Guard, Rule),
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let (begun, method) = (Instant::now(), request.method().clone());
    let allowed = allowed(context, guard, rule, &request);
    let response = checked(context, allowed, request, next).await;
    let mut response = problem_from(response).await;
    response.headers_mut().insert(longshore_http::INDEX, context.group.index().into());
    context.request_counts.count(&method, response.status(), begun.elapsed());
    response
}

async fn checked<F: Future<Output = Response>>(
    context: &Context,
    allowed: Result<(String, ShownToken, Site), Refused>,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    match allowed {
        Ok((who, shown, site)) => {
            request.extensions_mut().insert(CallerName(who.clone()));
            request.extensions_mut().insert(shown);
            request.extensions_mut().insert(site);
            longshore_http::kv::default_since(request.headers_mut(), context.group.index());
            let changes = ![Method::GET, Method::HEAD].contains(request.method());
            let noted = changes
                && (shown.can_end() || who != PROBE)
                && tracing::enabled!(target: "longshore::audit", tracing::Level::INFO);
            let change = noted.then(|| (request.method().clone(), request.uri().clone()));
            let response = next(request).await;
            if let Some((method, uri)) = change {
                let (status, path) = (response.status().as_u16(), uri.path());
                tracing::info!(target: "longshore::audit", %who, %method, path, status, "audit: a change");
            }
            if shown.can_end() { while_valid(response, shown.ended(context.group.clone())) } else { response }
        }
        Err(Refused { who, failure }) => {
            let (status, why) = (failure.code.http_status(), failure.message.as_str());
            let (method, path) = (request.method(), request.uri().path());
            if REFUSALS.allows() {
                tracing::info!(target: "longshore::audit", who, %method, path, status, why, "audit: refused");
            }
            let mut response = Problem::from(failure).into_response();
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            response
        }
    }
}

/// An answer that may go on for long, such as a watch, breaks off when the caller's token has ended.
fn while_valid(response: Response, ended: impl Future<Output = Failure> + Send + 'static) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| {
        let parts = (body.into_data_stream(), Box::pin(ended));
        Body::from_stream(stream::try_unfold(parts, |(mut body, mut ended)| async move {
            let next = tokio::select! {
                biased;
                failure = &mut ended => return Err(axum::Error::new(failure)),
                next = body.next() => next.transpose()?,
            };
            Ok(next.map(|bytes| (bytes, (body, ended))))
        }))
    })
}

/// Why a request is refused.
struct Refused {
    who: String,
    failure: Failure,
}

/// Who the caller is, if it may send this request.
fn allowed(
    context: &Context,
    guard: Guard,
    rule: Rule,
    request: &Request,
) -> Result<(String, ShownToken, Site), Refused> {
    let (state, headers) = (context.group.state(), request.headers());
    let refused =
        |who: &str, code: Code, why: String| Refused { who: who.to_owned(), failure: Failure::new(code, why) };
    let page = |why: String| refused("web page", Code::Forbidden, why);
    check_page(headers).map_err(page)?;
    if guard == Guard::Mode {
        let is_ours = |name: &str| {
            let advertised = |address: &ClusterUri| address.host.eq_ignore_ascii_case(name);
            state.controls().any(|node| node.name.eq_ignore_ascii_case(name) || node.addresses.iter().any(advertised))
        };
        check_host(headers, is_ours).map_err(page)?;
        return Ok(("socket".to_owned(), ShownToken::NONE, Site::default()));
    }
    // A balancer may probe under any name, and the answer is no secret.
    let Some(needed) = needed_scope(rule.access) else {
        return Ok((PROBE.to_owned(), ShownToken::NONE, Site::default()));
    };
    let advice = "on the node's own machine the user that runs it needs none; others get one from an admin (`longshore token create`), and the command line takes it from --token-file or LONGSHORE_TOKEN_FILE";
    let Some(shown) = bearer(headers) else {
        let why = format!("this address of the API asks for a token (Authorization: Bearer …); {advice}");
        return Err(refused("no token", Code::Unauthenticated, why));
    };
    let ended = |failure: Failure| refused("dashboard", failure.code, failure.message);
    let session = Session::open(context, shown).transpose().map_err(ended)?;
    if session.is_some_and(|session| session.read_only) && needed > Scope::Read {
        return Err(refused("dashboard", Code::Forbidden, "this dashboard session is read-only".to_owned()));
    }
    let token = match session.map(|session| session.check(&state, now_ms())).transpose().map_err(ended)? {
        None => find(state.tokens(), shown),
        Some(Some(parent)) => Some(parent),
        Some(None) => {
            request.extensions().get::<Caller>().inspect(|caller| caller.known_as("socket"));
            return Ok(("socket".to_owned(), ShownToken { digest: None, session }, Site::default()));
        }
    };
    let Some(token) = token else {
        let why = format!("this token is not known, or is revoked; {advice}");
        return Err(refused("unknown token", Code::Unauthenticated, why));
    };
    if has_expired(token) {
        let why = format!("the token '{}' has expired; {advice}", token.name);
        return Err(refused(&token.name, Code::Unauthenticated, why));
    }
    if token.scope < needed {
        let why = format!("the token '{}' has the scope {}; this needs {needed}; {advice}", token.name, token.scope);
        return Err(refused(&token.name, Code::Forbidden, why));
    }
    let site = Site::of(token);
    if !rule.site {
        let refusal = site.refuse("read or change what belongs to the whole cluster");
        refusal.map_err(|failure| Refused { who: token.name.clone(), failure })?;
    }
    if let Some(caller) = request.extensions().get::<Caller>() {
        caller.known_as(&token.name);
    }
    Ok((token.name.clone(), ShownToken { digest: Some(token.digest), session }, site))
}

fn has_expired(token: &Token) -> bool {
    token.expires_ms.is_some_and(|expires| expires <= now_ms())
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Compares with all tokens, each in constant time, so that the time says nothing about how much of a guess was right.
fn find<'a>(tokens: impl Iterator<Item = &'a Token>, shown: &str) -> Option<&'a Token> {
    let shown = hash(shown);
    tokens.fold(None, |found, token| if token.digest.0.ct_eq(&shown.0).into() { Some(token) } else { found })
}

/// What is stored of a token.
pub(super) fn hash(token: &str) -> Digest {
    Digest(Sha256::digest(token).into())
}
