//! `longshore credential`: manages node credentials. Secrets are generated locally; the cluster gets only verifiers.

use super::Remote;
use super::node::details;
use crate::args::credential::{Create, Credential, CredentialName, RoleName, Rotate};
use crate::output::{self, Format, Table, cell, plain};
use anyhow::Context as _;
use longshore_api::admissions;
use longshore_api::credentials::{self, CredentialDetails, CredentialRole, FinishQuery, NewCredential};
use longshore_transport::{Secret, make_verifier, verifier_with};
use longshore_wire::Role;
use longshore_wire::credential::Verifier;
use serde::Serialize;

/// The number of random characters at the end of a generated name.
const SUFFIX: usize = 6;

pub(crate) async fn credential(remote: &Remote, args: Credential) -> anyhow::Result<()> {
    match args {
        Credential::Create(args) => create(remote, args).await,
        Credential::List => {
            let all = remote.api.call(credentials::LIST, []).await?;
            remote.print(&all, |all| list(remote, all))
        }
        Credential::Show(CredentialName { credential }) => {
            let shown = remote.api.call(credentials::SHOW, [&credential]).await?;
            remote.print(&shown, show)
        }
        Credential::Rotate(Rotate { credential: CredentialName { credential }, finish: true, force }) => {
            finish(remote, &credential, force).await
        }
        Credential::Rotate(Rotate { credential: CredentialName { credential }, .. }) => {
            rotate(remote, &credential).await
        }
        Credential::Rekey => {
            let replaced = remote.api.call(admissions::REKEY, []).await?;
            output::say("replaced the ticket key; save a new snapshot, since older ones cannot open the new tickets");
            remote.print(&replaced, |_| Ok(()))
        }
        Credential::Revoke(CredentialName { credential }) => revoke(remote, &credential).await,
    }
}

async fn create(remote: &Remote, args: Create) -> anyhow::Result<()> {
    let role = match args.role {
        RoleName::Control => Role::Control,
        RoleName::Worker => Role::Worker,
        RoleName::Client => Role::Client,
    };
    let name = args.name.map_or_else(|| generated_name(role, args.node.as_deref()), Ok)?;
    let secret = Secret::generate();
    let iterations = args.iterations;
    let verifier = derive(&secret, move |secret| make_verifier(secret, &name, role, iterations)).await?;
    let made = remote.api.call(credentials::CREATE, []).body(&NewCredential { verifier, node: args.node }).await?;
    let of = match (made.node_name.as_deref(), made.awaits.as_deref()) {
        (Some(node), _) => format!(" for node {}", plain(node)),
        (None, Some(node)) => format!(" for the first node named {}", plain(node)),
        (None, None) => String::new(),
    };
    reveal(
        remote,
        &made,
        &secret,
        &format!("created credential '{}' with role {role}{of}. Its secret", made.credential),
    )
}

async fn rotate(remote: &Remote, name: &str) -> anyhow::Result<()> {
    let known = remote.api.call(credentials::SHOW, [name]).await?;
    let (salt, iterations) = known
        .salt
        .zip(known.iterations)
        .context("the API response has no salt; the control node may run a different version")?;
    let role = match known.info.role {
        CredentialRole::Control => Role::Control,
        CredentialRole::Worker => Role::Worker,
        CredentialRole::Client => Role::Client,
        CredentialRole::Other => anyhow::bail!("this release does not support the credential's role"),
    };
    let secret = Secret::generate();
    let owned = name.to_owned();
    let verifier = derive(&secret, move |secret| verifier_with(secret, &owned, role, salt, iterations)).await?;
    let added = remote.api.call(credentials::ROTATE, [name]).body(&credentials::Rotate { verifier }).await?;
    let others = match role {
        Role::Worker => {
            "Connected workers get secrets of their own within seconds. For workers that are not connected, and for new ones, write the new secret to their secret file"
        }
        _ => "Write the new secret to the secret file of every node that uses this credential. No restart is needed",
    };
    let next = format!(
        "credential '{name}' now has two valid secrets. Next:\n\
         1. {others}.\n\
         2. `longshore credential show {name}` shows which nodes have authenticated with the new one.\n\
         3. Retire the old secret: `longshore credential rotate {name} --finish`\n\
         The new secret"
    );
    reveal(remote, added, &secret, &next)
}

#[derive(Serialize)]
struct Revealed<'a, T> {
    #[serde(flatten)]
    answer: T,
    secret: &'a str,
}

/// Prints the secret as the only line on standard output, so that it can be redirected to a file.
fn reveal(remote: &Remote, answer: impl Serialize, secret: &Secret, what: &str) -> anyhow::Result<()> {
    if remote.format == Format::Json {
        return output::json(&Revealed { answer, secret: secret.text() });
    }
    output::say(&format!("{what} is shown only once; save it to a file:"));
    output::line(secret.text())
}

async fn finish(remote: &Remote, name: &str, force: bool) -> anyhow::Result<()> {
    let done = remote.api.call(credentials::FINISH, [name]).query(&FinishQuery { force }).await?;
    remote.print(&done, |done| {
        let retired = cell(&done.retired);
        let still = if done.nodes_cut.is_empty() {
            "no node was using it".to_owned()
        } else {
            format!("these nodes still used it and were disconnected: {}", plain(&cell(&done.nodes_cut)))
        };
        output::say(&format!("retired secret {retired} of credential '{name}'; {still}"));
        Ok(())
    })
}

async fn revoke(remote: &Remote, name: &str) -> anyhow::Result<()> {
    let done = remote.api.call(credentials::REVOKE, [name]).await?;
    remote.print(&done, |done| {
        output::say(&format!("revoked credential '{}'; closed sessions: {}", plain(name), cell(&done.sessions_cut)));
        Ok(())
    })
}

fn list(remote: &Remote, all: &[credentials::Credential]) -> anyhow::Result<()> {
    let names = ["CREDENTIAL", "ROLE", "NODE", "SECRETS", "SESSIONS", "LAST USED", "CREATED", "REVOKED"];
    let mut table = Table::new(&names, remote.wide());
    for each in all {
        let node = match (each.node_name.as_deref(), each.awaits.as_deref()) {
            (Some(node), _) => node.to_owned(),
            (None, Some(node)) => format!("{node} (not seen yet)"),
            (None, None) => cell(&each.node),
        };
        table.row(vec![
            cell(&each.credential),
            cell(&each.role),
            node,
            secrets(each),
            cell(&each.sessions),
            cell(&each.last_used.map(output::time)),
            output::time(each.created),
            cell(&each.revoked.map(output::time)),
        ]);
    }
    table.print()
}

/// Formats the number of valid secrets and, during a rotation, how many nodes have authenticated with the new one.
fn secrets(credential: &credentials::Credential) -> String {
    let valid = credential.secrets.iter().filter(|secret| secret.retired.is_none());
    let nodes: Vec<usize> = valid.map(|secret| secret.nodes).collect();
    match *nodes {
        [old, new] if credential.revoked.is_none() => format!("2, {new} of {} nodes use the new one", old + new),
        _ => cell(&credential.valid),
    }
}

fn show(CredentialDetails { info, in_use, .. }: &CredentialDetails) -> anyhow::Result<()> {
    details(&credentials::Credential { secrets: Vec::new(), ..info.clone() })?;
    for secret in &info.secrets {
        let number = secret.secret;
        let sessions = secret.sessions;
        let nodes = cell(&in_use.iter().find(|users| users.secret == number).map(|users| &users.nodes));
        let ended = if secret.retired.is_none() { "" } else { ", retired" };
        output::line(&plain(&format!("secret {number}{ended}: {sessions} sessions, nodes {nodes}")))?;
    }
    Ok(())
}

/// Derives a verifier on the blocking pool, because key derivation is CPU-intensive.
async fn derive(
    secret: &Secret,
    make: impl FnOnce(&Secret) -> Verifier + Send + 'static,
) -> anyhow::Result<credentials::Verifier> {
    let secret = secret.clone();
    let Verifier { credential, role, salt, iterations, stored_key, server_key } =
        tokio::task::spawn_blocking(move || make(&secret))
            .await
            .context("the derivation of the secret was cancelled")?;
    let role = match role {
        Role::Control => CredentialRole::Control,
        Role::Worker => CredentialRole::Worker,
        Role::Client => CredentialRole::Client,
        Role::Joiner => CredentialRole::Other,
    };
    Ok(credentials::Verifier { credential, role, salt, iterations, stored_key, server_key })
}

/// Generates a credential name from the role, the node name and a random suffix.
pub(crate) fn generated_name(role: Role, node: Option<&str>) -> anyhow::Result<String> {
    let fine = |letter: &char| letter.is_ascii_alphanumeric() || "-_.".contains(*letter);
    let node: String = node.unwrap_or_default().chars().filter(fine).take(40).collect();
    let random = Secret::generate();
    let stem = if node.is_empty() { role.name().to_owned() } else { format!("{}-{node}", role.name()) };
    Ok(format!("{stem}-{}", random.text().get(..SUFFIX).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_name_contains_role_and_node() {
        let name = generated_name(Role::Worker, Some("w/1 é")).unwrap();
        assert!(name.starts_with("worker-w1-") && name.len() == "worker-w1-".len() + SUFFIX, "{name}");
        assert!(generated_name(Role::Control, None).unwrap().starts_with("control-"));
    }
}
