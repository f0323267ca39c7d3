//! `longshore token`: access tokens for the API.

use super::Remote;
use crate::args::token::{Create, Scope, Token};
use crate::output::{self, Format, Table, cell};
use longshore_api::tokens::{self, NewToken, TokenCreated};
use longshore_wire::ClusterUri;
use serde::Serialize;
use std::net::IpAddr;
use std::time::Duration;

/// The default lifetime of a join token. It is short because the token ends up in shell histories.
const JOIN_EXPIRES: Duration = Duration::from_secs(24 * 3600);

pub(crate) async fn token(remote: &Remote, args: Token) -> anyhow::Result<()> {
    match args {
        Token::Create(args) => create(remote, &args).await,
        Token::List => {
            let all = remote.api.call(tokens::LIST, []).await?;
            remote.print(&all, |all| {
                let mut table = Table::new(
                    &["NAME", "SCOPE", "CREATED", "EXPIRES", "EXPIRED", "USED", "LABELS", "WHERE"],
                    remote.wide(),
                );
                for token in all {
                    table.row(vec![
                        cell(&token.name),
                        cell(&token.scope),
                        output::time(token.created),
                        cell(&token.expires.map(output::time)),
                        if token.expired { "yes" } else { "no" }.to_owned(),
                        cell(&token.used.zip(token.uses).map(|(used, uses)| format!("{used} of {uses}"))),
                        cell(&token.labels),
                        cell(&token.selector),
                    ]);
                }
                table.print()
            })
        }
        Token::Revoke { name } => {
            let answer = remote.api.call(tokens::REVOKE, [&name]).await?;
            remote.print(&answer, |_| output::line(&format!("revoked token '{name}'")))
        }
    }
}

#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    token: TokenCreated,
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<String>,
}

async fn create(remote: &Remote, args: &Create) -> anyhow::Result<()> {
    let scope = match args.scope {
        Scope::Metrics => tokens::Scope::Metrics,
        Scope::Read => tokens::Scope::Read,
        Scope::Operate => tokens::Scope::Operate,
        Scope::Admin => tokens::Scope::Admin,
        Scope::Join => tokens::Scope::Join,
    };
    let expires = args.expires.or((args.scope == Scope::Join).then_some(JOIN_EXPIRES));
    let expires = expires.map(|expires| u64::try_from(expires.as_millis()).unwrap_or(u64::MAX));
    let labels = (!args.labels.is_empty()).then(|| args.labels.join(", "));
    let selector = args.selector.clone();
    let new = NewToken { name: args.name.clone(), scope, expires_in_ms: expires, uses: args.uses, labels, selector };
    let made = remote.api.call(tokens::CREATE, []).body(&new).await?;
    let command = (args.scope == Scope::Join).then(|| join_command(&made));
    if remote.format == Format::Json {
        return output::json(&Created { token: made, command });
    }
    if let Some(command) = command {
        output::say(&format!(
            "created join token '{}'; uses: {}. Run this command as root on each new machine. It is shown only once:",
            args.name,
            cell(&made.info.uses)
        ));
        if made.uris.iter().flatten().any(|uri| is_loopback(uri)) {
            output::say(
                "The command contains a loopback address. On other machines, replace it with an address that they can reach.",
            );
        }
        return output::line(&command);
    }
    let limit = made.info.selector.as_ref().map(|selector| format!(" on the nodes that match `{selector}`"));
    let limit = limit.unwrap_or_default();
    output::say(&format!(
        "created token '{}' with scope {scope}{limit}. It is shown only once; save it to a file:",
        args.name
    ));
    output::line(&made.token)
}

/// Builds the command that joins a new machine to the cluster as a worker.
fn join_command(made: &TokenCreated) -> String {
    let uris: String = made.uris.iter().flatten().map(|uri| format!(" '{uri}'")).collect();
    format!("longshore join{uris} --token {}", made.token)
}

fn is_loopback(uri: &str) -> bool {
    let host = uri.parse::<ClusterUri>().map(|uri| uri.host).unwrap_or_default();
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}
