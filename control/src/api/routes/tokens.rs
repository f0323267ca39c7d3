//! `/v1/tokens`. A token is generated here and returned once. The cluster stores only its hash or verifier.

use crate::api::middleware::access::{CallerName, CallerToken, generate_token, hash_token};
use crate::api::views::outbox;
use crate::api::views::tokens::{cancelled_entries, describe};
use crate::api::{Api, Context, Routes};
use crate::clock::now_ms;
use crate::login::{account_name, random_text};
use crate::resources::tickets;
use longshore_api::tokens::{self, NewToken, RevokeQuery, TokenCreated, TokenRevoked};
use longshore_api::{Consent, Consistency, Danger, ReadQuery};
use longshore_http::{Input, Problem};
use longshore_state::{Command, JoinGrant, Login, Maker, Scope, Selector, State, Token, list_names};
use longshore_transport::{Secret, make_verifier};
use longshore_wire::credential::{JoinToken, MIN_ITERATIONS, Verifier};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::{ClusterUri, Code, Failure, Labels, Role};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(tokens::LIST, list).add(tokens::CREATE, create).add(tokens::REVOKE, revoke)
}

async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<tokens::Token>, Problem> {
    let state = api.read(input.query.consistency).await?;
    Ok(state.auth().tokens().map(|token| describe(&state, token)).collect())
}

async fn create(api: Api, input: Input<0, (), NewToken>) -> Result<TokenCreated, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    // The body may have arrived long after the caller was authorized.
    let revoked = || Failure::new(Code::Unauthenticated, "the token was revoked");
    let digest = input.extension::<CallerToken>().digest;
    let parent = digest.map(|digest| state.auth().token_by_digest(digest).ok_or_else(revoked)).transpose()?;
    let maker = Some(maker(input.extension(), parent));
    let NewToken { name, scope, expires_in_ms, uses, labels, replaces, hold, selector } = input.body;
    let selector = selector.map(|text| Selector::parse_trusted(&text)).transpose()?.map(|parsed| parsed.to_string());
    let labels = labels.unwrap_or_default().parse::<Labels>().map_err(|error| Problem::invalid(error.to_string()))?;
    let scope = stored_scope(scope)?;
    let replaced = match replaces {
        Some(_) if scope != Scope::Join => {
            return Err(Problem::invalid("replaces: only tokens with the scope join can replace a worker"));
        }
        Some(node) => Some(state.nodes().find_node(&node)?.clone()),
        None => None,
    };
    let (secret, join) = match (scope, uses) {
        (Scope::Join, uses) => {
            let mut token = new_join_token(&api, &name).await?;
            if let Some(old) = &replaced {
                token = token.replacing(&old.name);
            }
            if hold {
                token = token.with_hold();
            }
            let replaces = replaced.as_ref().map(|old| old.id);
            let grant = JoinGrant {
                verifier: join_verifier(&token)?,
                uses: uses.unwrap_or(1),
                used: 0,
                used_ms: None,
                labels,
                replaces,
                hold,
            };
            (token.to_string(), Some(grant))
        }
        _ if !labels.is_empty() => {
            return Err(Problem::invalid("labels: only tokens with the scope join can set labels"));
        }
        _ if hold => return Err(Problem::invalid("hold: only tokens with the scope join can hold workers")),
        (_, None) => (generate_token(), None),
        (_, Some(_)) => return Err(Problem::invalid("uses: only tokens with the scope join have a use limit")),
    };
    let created_ms = now_ms();
    let digest = hash_token(&secret);
    let expires_ms = expires_in_ms.map(|millis| created_ms.saturating_add(millis));
    let mut token = Token { name, scope, digest, created_ms, expires_ms, join, selector, maker, login: None };
    if let Some(parent) = parent.filter(|parent| parent.login.is_some()) {
        token.inherit_login(parent);
    }
    api.group.propose_one(Command::CreateToken(token.clone())).await?;
    let uris = (scope == Scope::Join).then(|| join_uris(&api).iter().map(ToString::to_string).collect());
    let state = api.group.state();
    let outbox_warning = replaced.and_then(|old| outbox::node_warning(&state, &old));
    Ok(TokenCreated { info: describe(&state, &token), token: secret, uris, outbox_warning })
}

/// Generates a join token, which pins the cluster's key once every control node can prove that key.
async fn new_join_token(api: &Context, name: &str) -> Result<JoinToken, Failure> {
    let token = JoinToken { cluster: api.cluster_name.clone(), name: name.to_owned(), secret: random_text() };
    if api.group.state().level() < SAFE_DEFAULTS {
        return Ok(token);
    }
    tickets::ensure_ticket_key(&api.group).await;
    let no_key = || Failure::new(Code::Unavailable, "the cluster could not create its key; try again");
    Ok(token.with_pin(&tickets::cluster_key(&api.group.state()).ok_or_else(no_key)?.pin()))
}

fn stored_scope(scope: tokens::Scope) -> Result<Scope, Problem> {
    Ok(match scope {
        tokens::Scope::Join => Scope::Join,
        tokens::Scope::Forward => Scope::Forward,
        tokens::Scope::Metrics => Scope::Metrics,
        tokens::Scope::Read => Scope::Read,
        tokens::Scope::Operate => Scope::Operate,
        tokens::Scope::Admin => Scope::Admin,
        tokens::Scope::Other => {
            return Err(Problem::invalid("scope: expected `join`, `forward`, `metrics`, `read`, `operate` or `admin`"));
        }
    })
}

/// Describes the caller as the maker of a token.
fn maker(CallerName(name): CallerName, parent: Option<&Token>) -> Maker {
    Maker { name, ancestors: parent.map(Token::lineage).unwrap_or_default(), id_token: None }
}

/// Derives the verifier of a join token. The secret is random, so the minimum number of iterations is enough; they take
/// about a millisecond.
fn join_verifier(token: &JoinToken) -> Result<Verifier, Problem> {
    let secret = Secret::from_bytes(token.secret.as_bytes()).map_err(|error| Problem::invalid(error.to_string()))?;
    Ok(make_verifier(&secret, &token.credential(), Role::Joiner, MIN_ITERATIONS))
}

/// Returns the URIs at which new machines can find the cluster: this node's discovery URIs, or else the advertised
/// addresses of all control nodes.
fn join_uris(api: &Context) -> Vec<ClusterUri> {
    match api.peers.uris() {
        [] => api.group.state().nodes().controls().flat_map(|node| node.addresses.to_vec()).collect(),
        uris => uris.to_vec(),
    }
}

/// The danger of revoking a token alone, if any of the tokens that it has created still works.
fn surviving_tokens(state: &State, name: &str, created: &[String]) -> Option<Danger> {
    // `created` is sorted.
    let created = state.auth().tokens().filter(|token| created.binary_search(&token.name).is_ok());
    let is_valid = |token: &&Token| {
        token.spent_ms(now_ms()).is_none() || token.join.as_ref().is_some_and(|it| state.auth().outlives_expiry(it))
    };
    let valid = Vec::from_iter(created.filter(is_valid).map(|token| token.name.clone()));
    let text = format!(
        "the tokens that '{name}' has created would stay valid, unless you add --cascade: {}",
        list_names(&valid)
    );
    (!valid.is_empty()).then(|| Danger::new(Consent::Force, text))
}

async fn revoke(api: Api, input: Input<1, RevokeQuery>) -> Result<TokenRevoked, Problem> {
    let consents = input.consents();
    let Input { path: [name], query: RevokeQuery { cascade }, .. } = input;
    let state = api.read(Consistency::Linearizable).await?;
    // An account may be given as its provider spells it.
    let account = account_name(&name);
    let is_login = |token: &Token| token.name != account && Login::account(&token.name) == account;
    let has_survivors =
        |name| !state.credentials_created_by(name).is_empty() || !state.webhooks_created_by(name).is_empty();
    let is_account = (state.auth().tokens().any(is_login) || has_survivors(&account))
        && state.auth().tokens().all(|token| token.name != name);
    let name = if is_account { account.clone() } else { name };
    let created_tokens = state.auth().tokens_created_by(&name);
    let command = if cascade {
        Command::RevokeTokenTree { name: name.clone() }
    } else {
        consents.check(surviving_tokens(&state, &name, &created_tokens))?;
        Command::RevokeToken { name: name.clone() }
    };
    match api.group.propose_one(command).await {
        // The account's logins have expired long ago.
        Err(Failure { code: Code::NotFound, .. }) if has_survivors(&name) => {}
        outcome => drop(outcome?),
    }
    Ok(TokenRevoked {
        created_credentials: state.credentials_created_by(&name),
        created_webhooks: state.webhooks_created_by(&name),
        cancelled: cancelled_entries(&api, &state).await,
        name,
        revoked: true,
        created_tokens,
        cascade,
    })
}
