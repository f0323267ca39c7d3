//! `longshore credential`: manages node credentials. Secrets are generated locally; the cluster gets only verifiers.

use crate::args::credential::{Create, Credential, CredentialName, RoleName, Rotate};
use crate::common::Remote;
use crate::output::print_fields;
use crate::output::{self, Format, Table, cell, sanitize};
use anyhow::Context as _;
use longshore_api::credentials::{self, CredentialDetails, CredentialRole, FinishQuery, NewCredential};
use longshore_api::{Code, admissions, secrets};
use longshore_storage::SecretKey;
use longshore_transport::{Secret, make_verifier, make_verifier_with_salt};
use longshore_wire::Role;
use longshore_wire::credential::Verifier;
use serde::Serialize;

/// The number of random characters at the end of a generated name.
const NAME_SUFFIX_LEN: usize = 6;

/// Runs a `longshore credential` subcommand.
pub(crate) async fn credential(remote: &Remote, args: Credential) -> anyhow::Result<()> {
    match args {
        Credential::Create(args) => create(remote, args).await,
        Credential::List => {
            let all = remote.api.call(credentials::LIST, []).await?;
            remote.print(&all, |all| list(remote, all))
        }
        Credential::Show(CredentialName { credential }) => {
            let credential_details = remote.api.call(credentials::SHOW, [&credential]).await?;
            remote.print(&credential_details, show)
        }
        Credential::Rotate(Rotate { credential: CredentialName { credential }, finish: true, force }) => {
            finish_rotation(remote, &credential, force).await
        }
        Credential::Rotate(Rotate { credential: CredentialName { credential }, .. }) => {
            rotate(remote, &credential).await
        }
        Credential::Rekey => {
            let replaced = remote.api.call(admissions::REKEY, []).await?;
            output::message(
                "replaced the ticket key; save a new snapshot, because older snapshots cannot decrypt the new worker tickets",
            );
            remote.print(&replaced, |_| Ok(()))
        }
        Credential::Revoke(CredentialName { credential }) => revoke(remote, &credential).await,
    }
}

/// Runs `longshore credential create`: creates a node credential, and prints its secret once.
async fn create(remote: &Remote, args: Create) -> anyhow::Result<()> {
    let role = match args.role {
        RoleName::Control => Role::Control,
        RoleName::Worker => Role::Worker,
        RoleName::Client => Role::Client,
    };
    let name = args.name.map_or_else(|| generate_name(role, args.node.as_deref()), Ok)?;
    let secret = generate_secret(remote, role).await?;
    let iterations = args.iterations;
    let verifier = derive_verifier(&secret, move |secret| make_verifier(secret, &name, role, iterations)).await?;
    let created = remote.api.call(credentials::CREATE, []).body(&NewCredential { verifier, node: args.node }).await?;
    let binding = match (created.node_name.as_deref(), created.awaits.as_deref()) {
        (Some(node), _) => format!(" for node {}", sanitize(node)),
        (None, Some(node)) => format!(" for the first node named {}", sanitize(node)),
        (None, None) => String::new(),
    };
    print_secret(
        remote,
        &created,
        &secret,
        &format!("created credential '{}' with role {role}{binding}. Its secret", created.credential),
    )
}

/// Starts a rotation: adds a second secret to the credential, and prints it with the next steps.
async fn rotate(remote: &Remote, name: &str) -> anyhow::Result<()> {
    let current = remote.api.call(credentials::SHOW, [name]).await?;
    let (salt, iterations) = current
        .salt
        .zip(current.iterations)
        .context("the API response has no salt; the control node may run a different version")?;
    let role = match current.info.role {
        CredentialRole::Control => Role::Control,
        CredentialRole::Worker => Role::Worker,
        CredentialRole::Client => Role::Client,
        CredentialRole::Other => anyhow::bail!("this release does not support the credential's role"),
    };
    let secret = generate_secret(remote, role).await?;
    let owned_name = name.to_owned();
    let verifier =
        derive_verifier(&secret, move |secret| make_verifier_with_salt(secret, &owned_name, role, salt, iterations))
            .await?;
    let added = remote.api.call(credentials::ROTATE, [name]).body(&credentials::Rotate { verifier }).await?;
    let first_step = match role {
        Role::Worker => {
            "Connected workers get secrets of their own within seconds. For workers that are not connected, and for new ones, write the new secret to their secret file"
        }
        _ => "Write the new secret to the secret file of every node that uses this credential. No restart is needed",
    };
    let instructions = format!(
        "credential '{name}' now has two valid secrets. Next:\n\
         1. {first_step}.\n\
         2. `longshore credential show {name}` shows which nodes have authenticated with the new one.\n\
         3. Retire the old secret: `longshore credential rotate {name} --finish`\n\
         The new secret"
    );
    print_secret(remote, added, &secret, &instructions)
}

/// Generates a secret. That of a control node carries the cluster's keys, so that it can restore earlier snapshots.
async fn generate_secret(remote: &Remote, role: Role) -> anyhow::Result<Secret> {
    let random = Secret::generate();
    if role != Role::Control {
        return Ok(random);
    }
    let key_file = match remote.api.call(secrets::SAVE_KEY, []).send().await {
        Err(error) if matches!(error.code(), Code::NotFound | Code::Unsupported) => return Ok(random),
        response => response?.idle_timeout(remote.api.timeout()).bytes().await?,
    };
    let keys = SecretKey::parse_all(&String::from_utf8_lossy(&key_file));
    Ok(Secret::from_bytes(SecretKey::carry(random.text(), &keys).as_bytes())?)
}

/// The JSON output for a new secret: the API response, plus the locally generated secret.
#[derive(Serialize)]
struct SecretOutput<'a, T> {
    #[serde(flatten)]
    response: T,
    secret: &'a str,
}

/// Prints the secret as the only line on standard output, so that it can be redirected to a file.
fn print_secret(remote: &Remote, response: impl Serialize, secret: &Secret, prefix: &str) -> anyhow::Result<()> {
    if remote.format == Format::Json {
        return output::json(&SecretOutput { response, secret: secret.text() });
    }
    output::message(&format!("{prefix} is shown only once; save it to a file:"));
    output::line(secret.text())
}

/// Retires the credential's old secret. With `force`, does so even if nodes still use it.
async fn finish_rotation(remote: &Remote, name: &str, force: bool) -> anyhow::Result<()> {
    let response = remote.api.call(credentials::FINISH, [name]).query(&FinishQuery { force }).await?;
    remote.print(&response, |response| {
        let retired = cell(&response.retired);
        let usage = if response.nodes_cut.is_empty() {
            "no node was using the old secret".to_owned()
        } else {
            format!(
                "these nodes still used the old secret and were disconnected: {}",
                sanitize(&cell(&response.nodes_cut))
            )
        };
        output::message(&format!("retired secret {retired} of credential '{name}'; {usage}"));
        Ok(())
    })
}

async fn revoke(remote: &Remote, name: &str) -> anyhow::Result<()> {
    let response = remote.api.call(credentials::REVOKE, [name]).await?;
    remote.print(&response, |response| {
        output::message(&format!(
            "revoked credential '{}'; closed sessions: {}",
            sanitize(name),
            cell(&response.sessions_cut)
        ));
        Ok(())
    })
}

/// Prints the credentials as a table.
fn list(remote: &Remote, all: &[credentials::Credential]) -> anyhow::Result<()> {
    let names = ["CREDENTIAL", "ROLE", "NODE", "SECRETS", "SESSIONS", "LAST USED", "CREATED", "REVOKED"];
    let mut table = Table::new(&names, remote.wide());
    for credential in all {
        let node = match (credential.node_name.as_deref(), credential.awaits.as_deref()) {
            (Some(node), _) => node.to_owned(),
            (None, Some(node)) => format!("{node} (not seen yet)"),
            (None, None) => cell(&credential.node),
        };
        table.add_row(vec![
            cell(&credential.credential),
            cell(&credential.role),
            node,
            format_secrets(credential),
            cell(&credential.sessions),
            cell(&credential.last_used.map(output::format_timestamp)),
            output::format_timestamp(credential.created),
            cell(&credential.revoked.map(output::format_timestamp)),
        ]);
    }
    table.print()
}

/// Formats the number of valid secrets and, during a rotation, how many nodes have authenticated with the new one.
fn format_secrets(credential: &credentials::Credential) -> String {
    let valid = credential.secrets.iter().filter(|secret| secret.retired.is_none());
    let nodes: Vec<usize> = valid.map(|secret| secret.nodes).collect();
    match *nodes {
        [old, new] if credential.revoked.is_none() => format!("2, {new} of {} nodes use the new one", old + new),
        _ => cell(&credential.valid),
    }
}

/// Prints a credential, and the sessions and nodes that use each of its secrets.
fn show(CredentialDetails { info, in_use, .. }: &CredentialDetails) -> anyhow::Result<()> {
    print_fields(&credentials::Credential { secrets: Vec::new(), ..info.clone() })?;
    for secret in &info.secrets {
        let number = secret.secret;
        let sessions = secret.sessions;
        let nodes = cell(&in_use.iter().find(|users| users.secret == number).map(|users| &users.nodes));
        let retired = if secret.retired.is_none() { "" } else { ", retired" };
        output::line(&sanitize(&format!("secret {number}{retired}: {sessions} sessions, nodes {nodes}")))?;
    }
    Ok(())
}

/// Derives a verifier on the blocking pool, because key derivation is CPU-intensive.
pub async fn derive_verifier(
    secret: &Secret,
    make: impl FnOnce(&Secret) -> Verifier + Send + 'static,
) -> anyhow::Result<credentials::Verifier> {
    let secret = secret.clone();
    let Verifier { credential, role, salt, iterations, stored_key, server_key } =
        longshore_spawn::spawn_blocking(move || make(&secret))
            .await
            .context("cannot derive the credential's verifier: the task was cancelled")?;
    let role = longshore_http::convert::credential_role(role);
    Ok(credentials::Verifier { credential, role, salt, iterations, stored_key, server_key })
}

/// Generates a credential name from the role, the node name and a random suffix.
pub(crate) fn generate_name(role: Role, node: Option<&str>) -> anyhow::Result<String> {
    let is_allowed = |character: &char| character.is_ascii_alphanumeric() || "-_.".contains(*character);
    let node: String = node.unwrap_or_default().chars().filter(is_allowed).take(40).collect();
    let random = Secret::generate();
    let stem = if node.is_empty() { role.name().to_owned() } else { format!("{}-{node}", role.name()) };
    Ok(format!("{stem}-{}", &random.text()[random.text().len() - NAME_SUFFIX_LEN..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_name_contains_role_and_node() {
        let name = generate_name(Role::Worker, Some("w/1 é")).unwrap();
        assert!(name.starts_with("worker-w1-") && name.len() == "worker-w1-".len() + NAME_SUFFIX_LEN, "{name}");
        assert!(generate_name(Role::Control, None).unwrap().starts_with("control-"));
    }
}
