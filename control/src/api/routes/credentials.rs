//! `/v1/credentials`. Clients upload verifiers, which the API never returns. Secrets are never sent through the API.

use crate::api::middleware::access::CallerToken;
use crate::api::{Api, Routes};
use crate::sessions::{InUsePolicy, UsageReport, find_credential};
use longshore_api::credentials::{
    self, Credential, CredentialDetails, CredentialRevoked, CredentialRole, CredentialSecret, FinishQuery,
    NewCredential, Rotate, RotationFinished, RotationStarted, SecretUsers,
};
use longshore_api::{Consistency, ReadQuery};
use longshore_http::{Input, Problem, convert};
use longshore_state::{self as stored, Command, Holder, State};
use longshore_wire::credential::Verifier;
use longshore_wire::{Code, Failure, NodeId, Role};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(credentials::LIST, list)
        .add(credentials::CREATE, create)
        .add(credentials::SHOW, show)
        .add(credentials::ROTATE, rotate)
        .add(credentials::FINISH, finish)
        .add(credentials::REVOKE, revoke)
}

async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<Credential>, Problem> {
    let state = api.read(input.query.consistency).await?;
    let report = api.credential_usage.cluster_report(None).await;
    Ok(state.auth().credentials().map(|credential| describe(&state, credential, &report)).collect())
}

async fn show(api: Api, Input { path: [name], query, .. }: Input<1, ReadQuery>) -> Result<CredentialDetails, Problem> {
    let state = api.read(query.consistency).await?;
    let credential = find_credential(&state, &name)?;
    let report = api.credential_usage.cluster_report(Some(&credential.name)).await;
    let newest = credential.secrets.last().map(|secret| &secret.verifier);
    let users =
        |secret| SecretUsers { secret, nodes: sorted_node_names(&state, report.nodes(&credential.name, secret)) };
    Ok(CredentialDetails {
        info: describe(&state, credential, &report),
        salt: newest.map(|verifier| verifier.salt.clone()),
        iterations: newest.map(|verifier| verifier.iterations),
        in_use: credential.secrets.iter().map(|secret| users(secret.number)).collect(),
    })
}

async fn create(api: Api, input: Input<0, (), NewCredential>) -> Result<Credential, Problem> {
    let caller = input.extension();
    let verifier = convert_verifier(input.body.verifier)?;
    check_outlives_no_login(caller, verifier.role)?;
    let node = input.body.node;
    let name = verifier.credential.clone();
    let holder = match node {
        None => None,
        Some(node) => Some(resolve_holder(&*api.read(Consistency::Linearizable).await?, verifier.role, &node)?),
    };
    api.group.propose_one(Command::CreateCredential { verifier, holder }).await?;
    let state = api.read_after_write().await;
    Ok(describe(&state, find_credential(&state, &name)?, &UsageReport::default()))
}

/// A secret never expires, so a login may set one only for workers, which it could also admit with a join token.
fn check_outlives_no_login(caller: CallerToken, role: Role) -> Result<(), Failure> {
    if role == Role::Worker || !caller.is_login {
        return Ok(());
    }
    let reason = format!("a {role} secret would outlive your login; use a static token, or a control node's socket");
    Err(Failure::new(Code::Forbidden, reason))
}

/// Converts an uploaded verifier to the stored type. Fails for an unknown role.
fn convert_verifier(uploaded: credentials::Verifier) -> Result<Verifier, Problem> {
    let credentials::Verifier { credential, role, salt, iterations, stored_key, server_key } = uploaded;
    let role = match role {
        CredentialRole::Control => Role::Control,
        CredentialRole::Worker => Role::Worker,
        CredentialRole::Client => Role::Client,
        CredentialRole::Other => return Err(Problem::invalid("role: expected `control`, `worker` or `client`")),
    };
    Ok(Verifier { credential, role, salt, iterations, stored_key, server_key })
}

/// Resolves the node that a credential is bound to: a registered node, or else a future node with this name.
fn resolve_holder(state: &State, role: Role, text: &str) -> Result<Holder, Problem> {
    match state.nodes().find_node_as(text, role) {
        Ok(node) if node.roles.contains(&role) => Ok(Holder::Node(node.id)),
        Ok(node) => Err(Problem::invalid(format!("node '{}' is not a {role} node", node.name))),
        Err(failure) if failure.code != Code::NotFound => Err(failure.into()),
        Err(_) => match text.parse::<NodeId>() {
            // A node id must refer to an existing node. It is never treated as the name of a future node.
            Ok(id) => {
                Err(Failure::new(Code::NotFound, format!("there is no node {id}; see `longshore node list`")).into())
            }
            Err(_) => Ok(Holder::Awaited(validate_node_name(text)?)),
        },
    }
}

fn validate_node_name(text: &str) -> Result<String, Problem> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=64).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(Problem::invalid("node: a node name must be 1 to 64 characters from letters, digits, '-', '_' and '.'"))
}

/// Starts a rotation by adding a second valid secret to the credential.
async fn rotate(api: Api, input: Input<1, (), Rotate>) -> Result<RotationStarted, Problem> {
    let caller = input.extension();
    let [credential] = input.path;
    let verifier = convert_verifier(input.body.verifier)?;
    check_outlives_no_login(caller, verifier.role)?;
    if verifier.credential != credential {
        return Err(Problem::invalid(format!(
            "cannot rotate: the verifier is for a different credential, '{}'",
            verifier.credential
        )));
    }
    Ok(RotationStarted { credential, secret_number: api.credential_usage.rotate(verifier).await?, valid: 2 })
}

/// Finishes a rotation by retiring the old secret. Fails if that secret is still in use, unless `force` is set.
async fn finish(api: Api, input: Input<1, FinishQuery>) -> Result<RotationFinished, Problem> {
    let [credential] = input.path;
    let if_still_used = if input.query.force { InUsePolicy::Disconnect } else { InUsePolicy::Reject };
    let finished = api.credential_usage.finish_rotation(&credential, if_still_used).await?;
    let nodes_cut = sorted_node_names(&api.group.state(), finished.nodes);
    Ok(RotationFinished { credential, retired: finished.secret, valid: 1, nodes_cut, sessions_cut: finished.sessions })
}

async fn revoke(api: Api, Input { path: [credential], .. }: Input<1>) -> Result<CredentialRevoked, Problem> {
    let sessions_cut = api.credential_usage.revoke(&credential).await?;
    Ok(CredentialRevoked { credential, revoked: true, sessions_cut })
}

/// Converts a stored credential to the API's type, with the usage of each of its secrets.
fn describe(state: &State, credential: &stored::Credential, report: &UsageReport) -> Credential {
    let name = &credential.name;
    let (node, awaits) = match &credential.holder {
        None => (None, None),
        Some(Holder::Node(node)) => (Some(*node), None),
        Some(Holder::Awaited(awaited)) => (None, Some(awaited)),
    };
    let secrets = credential.secrets.iter().map(|secret| CredentialSecret {
        secret: secret.number,
        created: secret.created_ms,
        retired: secret.retired_ms,
        sessions: report.sessions(name, secret.number),
        nodes: report.nodes(name, secret.number).len(),
        last_used: report.last_used(name, secret.number),
    });
    let secrets: Vec<_> = secrets.collect();
    Credential {
        credential: name.clone(),
        role: convert::credential_role(credential.role),
        node: node.map(|node| node.to_string()),
        node_name: node.and_then(|node| state.nodes().node(node)).map(|node| node.name.clone()),
        awaits: awaits.cloned(),
        created: credential.created_ms,
        revoked: credential.revoked_ms,
        valid: credential.valid_secrets().count(),
        sessions: secrets.iter().map(|secret| secret.sessions).sum(),
        last_used: secrets.iter().filter_map(|secret| secret.last_used).max(),
        secrets,
    }
}

fn sorted_node_names(state: &State, nodes: Vec<NodeId>) -> Vec<String> {
    let mut names: Vec<String> = nodes.into_iter().map(|node| state.nodes().node_name(node)).collect();
    names.sort();
    names
}
