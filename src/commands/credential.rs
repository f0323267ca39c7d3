//! `longshore credential`: secrets are generated here; the cluster gets only what verifies them.

use super::node::details;
use super::{Remote, items};
use crate::args::credential::{Create, Credential, CredentialName, RoleName, Rotate};
use crate::client::{Call, path, query};
use crate::output::{self, Format, Table, cell, plain};
use anyhow::Context as _;
use hyper::Method;
use longshore_transport::{Secret, make_verifier, verifier_with};
use longshore_wire::Role;
use longshore_wire::credential::Verifier;
use serde::Deserialize;
use serde_json::{Value, json};

/// Random characters in a generated name.
const SUFFIX: usize = 6;

pub(crate) async fn credential(remote: &Remote, args: Credential) -> anyhow::Result<()> {
    match args {
        Credential::Create(args) => create(remote, args).await,
        Credential::List => {
            let all = remote.client.json(Call::get("/v1/credentials")).await?;
            remote.print(&all, |all| list(remote, all))
        }
        Credential::Show(CredentialName { credential }) => {
            let shown = remote.client.json(Call::get(path("/v1/credentials/{}", &[&credential]))).await?;
            remote.print(&shown, show)
        }
        Credential::Rotate(Rotate { credential: CredentialName { credential }, finish: true, force }) => {
            finish(remote, &credential, force).await
        }
        Credential::Rotate(Rotate { credential: CredentialName { credential }, .. }) => {
            rotate(remote, &credential).await
        }
        Credential::Rekey => {
            let replaced = remote.client.json(Call::post("/v1/admissions/key", &json!({}))).await?;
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
    let body = json!({"verifier": verifier, "node": args.node});
    let made = remote.client.json(Call::post("/v1/credentials", &body)).await?;
    let of = match (made["node_name"].as_str(), made["awaits"].as_str()) {
        (Some(node), _) => format!(" for node {}", plain(node)),
        (None, Some(node)) => format!(" for the first node named {}", plain(node)),
        (None, None) => String::new(),
    };
    reveal(
        remote,
        made,
        &secret,
        &format!("created credential '{}' with role {role}{of}. Its secret", verifier.credential),
    )
}

/// How the secrets of a credential are derived.
#[derive(Deserialize)]
struct Derivation {
    role: Role,
    salt: Vec<u8>,
    iterations: u32,
}

async fn rotate(remote: &Remote, name: &str) -> anyhow::Result<()> {
    let known = remote.client.json(Call::get(path("/v1/credentials/{}", &[name]))).await?;
    let Derivation { role, salt, iterations } =
        serde_json::from_value(known).context("the API's answer has no salt; does it have another version?")?;
    let secret = Secret::generate();
    let owned = name.to_owned();
    let verifier = derive(&secret, move |secret| verifier_with(secret, &owned, role, salt, iterations)).await?;
    let call = Call::post(path("/v1/credentials/{}/rotate", &[name]), &json!({"verifier": verifier}));
    let added = remote.client.json(call).await?;
    let others = match role {
        Role::Worker => {
            "Connected workers get secrets of their own within seconds. For workers that are not connected, and for new ones, write the new secret to their secret file"
        }
        _ => "Write the new secret to the secret file of every node that uses this credential. No restart is needed",
    };
    let next = format!(
        "credential '{name}' now has two valid secrets. Next:\n\
         1. {others}.\n\
         2. `longshore credential show {name}` shows who has proven the new one.\n\
         3. End the old secret: `longshore credential rotate {name} --finish`\n\
         The new secret"
    );
    reveal(remote, added, &secret, &next)
}

/// Prints the secret as the only line on standard output, so that it can be redirected to a file.
fn reveal(remote: &Remote, mut answer: Value, secret: &Secret, what: &str) -> anyhow::Result<()> {
    if remote.format == Format::Json {
        answer["secret"] = Value::from(secret.text());
        return output::json(&answer);
    }
    output::say(&format!("{what} is shown only once; save it to a file:"));
    output::line(secret.text())
}

async fn finish(remote: &Remote, name: &str, force: bool) -> anyhow::Result<()> {
    let path = path("/v1/credentials/{}/finish", &[name]) + &query(&[("force", force.then_some("true"))]);
    let done = remote.client.json(Call::new(Method::POST, path)).await?;
    remote.print(&done, |done| {
        let retired = cell(&done["retired"]);
        let still = match items(&done["nodes_cut"]).is_empty() {
            true => "no node was using it".to_owned(),
            false => format!("these nodes still used it and were disconnected: {}", plain(&cell(&done["nodes_cut"]))),
        };
        output::say(&format!("ended secret {retired} of credential '{name}'; {still}"));
        Ok(())
    })
}

async fn revoke(remote: &Remote, name: &str) -> anyhow::Result<()> {
    let done = remote.client.json(Call::new(Method::POST, path("/v1/credentials/{}/revoke", &[name]))).await?;
    remote.print(&done, |done| {
        output::say(&format!("revoked credential '{}'; closed sessions: {}", plain(name), cell(&done["sessions_cut"])));
        Ok(())
    })
}

fn list(remote: &Remote, all: &Value) -> anyhow::Result<()> {
    let names = ["CREDENTIAL", "ROLE", "NODE", "SECRETS", "SESSIONS", "LAST USED", "CREATED", "REVOKED"];
    let mut table = Table::new(&names, remote.wide());
    for each in items(all) {
        let when = |name: &str| each[name].as_u64().map_or_else(|| "-".to_owned(), output::time);
        let node = match (each["node_name"].as_str(), each["awaits"].as_str()) {
            (Some(node), _) => node.to_owned(),
            (None, Some(node)) => format!("{node} (not seen yet)"),
            (None, None) => cell(&each["node"]),
        };
        table.row(vec![
            cell(&each["credential"]),
            cell(&each["role"]),
            node,
            secrets(each),
            cell(&each["sessions"]),
            when("last_used"),
            when("created"),
            when("revoked"),
        ]);
    }
    table.print()
}

/// How many secrets are valid; during a rotation also how many nodes have proven the new one.
fn secrets(credential: &Value) -> String {
    let valid = items(&credential["secrets"]).iter().filter(|secret| secret["retired"].is_null());
    let nodes: Vec<u64> = valid.map(|secret| secret["nodes"].as_u64().unwrap_or_default()).collect();
    match *nodes {
        [old, new] if credential["revoked"].is_null() => format!("2, {new} of {} nodes use the new one", old + new),
        _ => cell(&credential["valid"]),
    }
}

fn show(shown: &Value) -> anyhow::Result<()> {
    let mut record = shown.clone();
    let mut lines = Vec::new();
    for secret in items(&shown["secrets"]) {
        let number = &secret["secret"];
        let users = items(&shown["in_use"]).iter().find(|each| each["secret"] == *number);
        let nodes = users.map_or_else(|| "-".to_owned(), |users| cell(&users["nodes"]));
        let ended = if secret["retired"].is_null() { "" } else { ", ended" };
        lines.push(format!("secret {number}{ended}: {} sessions, nodes {nodes}", secret["sessions"]));
    }
    if let Some(fields) = record.as_object_mut() {
        for name in ["secrets", "in_use", "salt", "iterations"] {
            fields.remove(name);
        }
    }
    details(&record)?;
    lines.iter().try_for_each(|text| output::line(&plain(text)))
}

/// Derives on a thread of its own, because it takes a moment.
async fn derive(secret: &Secret, make: impl FnOnce(&Secret) -> Verifier + Send + 'static) -> anyhow::Result<Verifier> {
    let secret = secret.clone();
    tokio::task::spawn_blocking(move || make(&secret)).await.context("the derivation of the secret was cancelled")
}

/// A generated name: role, node, and a few random characters.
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
    fn a_generated_name_has_role_and_node() {
        let name = generated_name(Role::Worker, Some("w/1 é")).unwrap();
        assert!(name.starts_with("worker-w1-") && name.len() == "worker-w1-".len() + SUFFIX, "{name}");
        assert!(generated_name(Role::Control, None).unwrap().starts_with("control-"));
    }
}
