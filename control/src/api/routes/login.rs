//! `/v1/login`: turns an ID token into an ordinary token that expires.

use crate::api::middleware::access::{generate_token, hash_token};
use crate::api::views::tokens::{cancelled_entries, describe};
use crate::api::{Api, Context, Routes};
use crate::clock::now_ms;
use crate::consensus::audit::{mark_audited, with_actor};
use crate::login::Grant;
use longshore_api::Consistency;
use longshore_api::login::{self, LoggedIn, LoggedOut, Login, LoginProvider, LoginStarted, Logout, StartLogin};
use longshore_http::{Input, Problem};
use longshore_state::{Command, Maker, Token};
use longshore_transport::LogLimit;
use longshore_wire::{Code, Failure};

/// Limit for the bodies of these routes, which need no token. An ID token with 200 groups has about 12 kB.
const MAX_BODY_BYTES: usize = 64 * 1024;

static REFUSAL_LOG_LIMIT: LogLimit = LogLimit::new("refused logins");

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(login::PROVIDERS, providers)
        .add_limited(login::START, MAX_BODY_BYTES, start)
        .add_limited(login::LOGIN, MAX_BODY_BYTES, log_in)
        .add_limited(login::LOGOUT, MAX_BODY_BYTES, log_out)
}

async fn providers(api: Api, _: Input<0>) -> Result<Vec<LoginProvider>, Problem> {
    Ok(api.login.list().await)
}

async fn start(api: Api, input: Input<0, (), StartLogin>) -> Result<LoginStarted, Problem> {
    // Anyone can call it, so it must not fill the event history.
    mark_audited();
    let provider = api.login.named(&input.body.provider)?;
    Ok(provider.start(&input.body.redirect_uri).await?)
}

async fn log_in(api: Api, input: Input<0, (), Login>) -> Result<LoggedIn, Problem> {
    mark_audited();
    let Grant { name, login, id_token, rule } =
        admit(&api, &input.body).await.map_err(|failure| refuse(&api, failure))?;
    let (secret, provider, created_ms) = (generate_token(), login.provider.clone(), now_ms());
    let expires = created_ms + rule.lifetime.as_millis() as u64;
    let token = Token {
        name: name.clone(),
        scope: rule.scope,
        digest: hash_token(&secret),
        created_ms,
        expires_ms: Some(expires),
        join: None,
        selector: rule.selector,
        maker: Some(Maker { name: format!("login:{provider}"), ancestors: Vec::new(), id_token: Some(id_token) }),
        login: Some(login),
    };
    let info = describe(&api.group.state(), &token);
    with_actor(name.clone(), api.group.propose_one(Command::CreateToken(token))).await.0?;
    tracing::info!(target: "longshore::audit", who = name, scope = %info.scope, "audit: logged in");
    Ok(LoggedIn { token: secret, name, provider, scope: info.scope, selector: info.selector, expires })
}

async fn log_out(api: Api, input: Input<0, (), Logout>) -> Result<LoggedOut, Problem> {
    mark_audited();
    let state = api.read(Consistency::Linearizable).await?;
    let token = state.auth().token_by_digest(hash_token(&input.body.token));
    let Some(name) = token.filter(|token| token.login.is_some()).map(|token| token.name.clone()) else {
        return Ok(LoggedOut { revoked: false, cancelled: Vec::new() });
    };
    // What would have expired with the login ends with it. The login comes last, so that this can be repeated.
    let created = state.auth().tokens().filter(|token| token.login.is_some() && token.ancestors().contains(&name));
    for ended in Vec::from_iter(created.map(|token| token.name.clone()).chain([name.clone()])) {
        with_actor(name.clone(), api.group.propose_one(Command::RevokeToken { name: ended })).await.0?;
    }
    Ok(LoggedOut { revoked: true, cancelled: cancelled_entries(&api, &state).await })
}

async fn admit(api: &Context, request: &Login) -> Result<Grant, Failure> {
    let id_token = request.id_token.as_deref().map(longshore_input::trim);
    match (&request.provider, id_token, &request.authorization) {
        (None, Some(id_token), None) => api.login.for_id_token(id_token)?.admit(id_token).await,
        (Some(name), Some(id_token), None) => api.login.named(name)?.admit(id_token).await,
        (Some(name), None, Some(authorization)) => api.login.named(name)?.finish(authorization).await,
        _ => Err(Failure::new(Code::Invalid, "expected either `id_token`, or `provider` and `authorization`")),
    }
}

/// Logs a refusal. If no rule has matched, it names this node, because each has its own rules and log.
fn refuse(api: &Context, mut failure: Failure) -> Failure {
    if REFUSAL_LOG_LIMIT.allow() {
        tracing::info!(target: "longshore::audit", why = failure.message, "audit: login refused");
    }
    if failure.code == Code::Forbidden {
        let node = api.group.state().nodes().node_name(api.node_id);
        failure.message += &format!("; an administrator finds the claims in the log of {node}");
    }
    failure
}
