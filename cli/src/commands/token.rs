//! `longshore token`: access tokens for the API.

use crate::args::token::{Create, Scope, Token};
use crate::common::Remote;
use crate::common::fleet::abbreviate_names;
use crate::common::nodes::explain_replacement;
use crate::common::queue::warn_of_cancelled;
use crate::output::warn;
use crate::output::{self, Format, Table, cell, sanitize};
use longshore_api::tokens::{self, NewToken, RevokeQuery, TokenCreated, TokenRevoked};
use longshore_api::{Consent, nodes};
use longshore_wire::ClusterUri;
use serde::Serialize;
use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

/// The default lifetime of a join token. It is short because the token ends up in shell histories.
const DEFAULT_JOIN_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

/// Runs a `longshore token` subcommand.
pub(crate) async fn token(remote: &Remote, args: Token) -> anyhow::Result<()> {
    match args {
        Token::Create(args) => create(remote, &args).await,
        Token::List => {
            let all = remote.api.call(tokens::LIST, []).await?;
            remote.print(&all, |all| {
                let mut table = Table::new(
                    &[
                        "NAME",
                        "SCOPE",
                        "CREATED",
                        "EXPIRES",
                        "EXPIRED",
                        "USED",
                        "LABELS",
                        "WHERE",
                        "REPLACES",
                        "CREATED BY",
                        "HOLD",
                    ],
                    remote.wide(),
                );
                for token in all {
                    table.add_row(vec![
                        cell(&token.name),
                        cell(&token.scope),
                        output::format_timestamp(token.created),
                        cell(&token.expires.map(output::format_timestamp)),
                        if token.expired { "yes" } else { "no" }.to_owned(),
                        cell(&token.used.zip(token.uses).map(|(used, uses)| format!("{used} of {uses}"))),
                        cell(&token.labels),
                        cell(&token.selector),
                        cell(&token.replaces),
                        cell(&token.created_by),
                        cell(&token.hold.then_some("yes")),
                    ]);
                }
                table.print()
            })
        }
        Token::Revoke { name, cascade, force } => {
            let remote = &remote.consenting(Consent::Force, force);
            let before = if cascade { remote.api.call(tokens::LIST, []).await? } else { Vec::new() };
            let response = remote.api.call(tokens::REVOKE, [&name]).query(&RevokeQuery { cascade }).await?;
            warn_of_cancelled(&response.cancelled);
            warn_of_survivors(&before, &response);
            remote.print(&response, print_revocation)
        }
    }
}

fn print_revocation(response: &TokenRevoked) -> anyhow::Result<()> {
    output::line(&format!("revoked token '{}'", sanitize(&response.name)))?;
    if response.cascade {
        let print = |name: &String| output::line(&format!("revoked token '{}'", sanitize(name)));
        return response.created_tokens.iter().try_for_each(print);
    }
    if response.created_tokens.is_empty() {
        return Ok(());
    }
    output::line(&format!(
        "The tokens that it has created stay valid: {}",
        sanitize(&response.created_tokens.join(", "))
    ))?;
    output::line(&format!("To revoke them too, run `longshore token revoke {} --cascade`", sanitize(&response.name)))
}

/// Names what a revocation does not end. For a cascade, `before` lists the tokens from before it.
fn warn_of_survivors(before: &[tokens::Token], response: &TokenRevoked) {
    for name in response.created_credentials.iter().map(|name| sanitize(name)) {
        output::message(&format!(
            "warning: the token has made a secret of the credential '{name}', which stays valid; see `longshore credential revoke` and `credential rotate`"
        ));
    }
    for name in response.created_webhooks.iter().map(|name| sanitize(name)) {
        output::message(&format!(
            "warning: the token has added the webhook '{name}', which still gets events; to end that, run `longshore webhook remove {name}`"
        ));
    }
    let revoked: HashSet<&String> = response.created_tokens.iter().chain([&response.name]).collect();
    let since = before.iter().find(|token| token.name == response.name).map_or(0, |token| token.created);
    let (mut used, mut unknown) = (Vec::new(), Vec::new());
    for token in before {
        if revoked.contains(&token.name) && token.used.is_some_and(|count| count > 0) {
            used.push(sanitize(&token.name));
        } else if !revoked.contains(&token.name) && token.created_by.is_none() && token.created >= since {
            unknown.push(sanitize(&token.name));
        }
    }
    if !used.is_empty() {
        output::message(&format!(
            "warning: the machines that have joined with {} keep their credentials; see `longshore events --kind token.used`",
            abbreviate_names(&used)
        ));
    }
    if !unknown.is_empty() {
        let names = abbreviate_names(&unknown);
        output::message(&format!("warning: these tokens have no recorded maker, and stay valid: {names}"));
    }
}

/// The JSON output of `longshore token create`.
#[derive(Serialize)]
struct CreateOutput {
    #[serde(flatten)]
    token: TokenCreated,
    /// For a join token, the `longshore join` command to run on new machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<String>,
}

/// Runs `longshore token create`: creates an API or join token, and prints it once.
async fn create(remote: &Remote, args: &Create) -> anyhow::Result<()> {
    let scope = match args.scope {
        Scope::Metrics => tokens::Scope::Metrics,
        Scope::Read => tokens::Scope::Read,
        Scope::Operate => tokens::Scope::Operate,
        Scope::Admin => tokens::Scope::Admin,
        Scope::Forward => tokens::Scope::Forward,
        Scope::Join => tokens::Scope::Join,
    };
    let expires = args.expires.or((args.scope == Scope::Join).then_some(DEFAULT_JOIN_TOKEN_TTL));
    let expires = expires.map(|expires| u64::try_from(expires.as_millis()).unwrap_or(u64::MAX));
    let labels = (!args.labels.is_empty()).then(|| args.labels.join(", "));
    let selector = args.selector.clone();
    let replaces = args.replaces.clone();
    let request = NewToken {
        name: args.name.clone(),
        scope,
        expires_in_ms: expires,
        uses: args.uses,
        labels,
        replaces,
        hold: args.hold,
        selector,
    };
    let created = remote.api.call(tokens::CREATE, []).body(&request).await?;
    if let Some(old) = &args.replaces {
        // A failed lookup must not cost the new token.
        if let Ok(old) = remote.api.call(nodes::SHOW, [old]).await {
            explain_replacement(old);
        }
        warn(created.outbox_warning.as_deref());
    }
    warn_if_shortened(&created.info, expires);
    let command = (args.scope == Scope::Join).then(|| join_command(&created));
    if remote.format == Format::Json {
        return output::json(&CreateOutput { token: created, command });
    }
    if let Some(command) = command {
        let machines = if args.replaces.is_some() { "the new machine" } else { "each new machine" };
        output::message(&format!(
            "created join token '{}'; uses: {}. Run this command as root on {machines}. It is shown only once:",
            args.name,
            cell(&created.info.uses)
        ));
        if created.uris.iter().flatten().any(|uri| is_loopback(uri)) {
            output::message(
                "The command contains a loopback address. On other machines, replace it with an address that they can reach.",
            );
        }
        if args.hold {
            output::message(
                "Its machines wait for `longshore node admit`, also after its expiry, until it is used up or revoked. For an image, add --at-boot.",
            );
        }
        return output::line(&command);
    }
    let restriction = created.info.selector.as_ref().map(|selector| format!(" on the nodes that match `{selector}`"));
    let restriction = restriction.unwrap_or_default();
    output::message(&format!(
        "created token '{}' with scope {scope}{restriction}. It is shown only once; save it to a file:",
        args.name
    ));
    output::line(&created.token)
}

/// Warns if a token expires earlier than after `asked_ms`.
fn warn_if_shortened(token: &tokens::Token, asked_ms: Option<u64>) {
    if let Some(until) = token.expires
        && asked_ms.is_none_or(|asked| until.saturating_add(1000) < token.created.saturating_add(asked))
    {
        output::message(&format!(
            "warning: the token expires with your login, at {}; for a lasting one, use a static token or a control node's socket",
            output::format_timestamp(until)
        ));
    }
}

/// Builds the command that joins a new machine to the cluster as a worker.
fn join_command(created: &TokenCreated) -> String {
    let uris: String = created.uris.iter().flatten().map(|uri| format!(" '{uri}'")).collect();
    // Earlier releases do not read the name from the token. Node names need no quoting.
    let name = created.info.replaces.as_ref().map(|name| format!(" --name {name}")).unwrap_or_default();
    format!("longshore join{uris}{name} --token {}", created.token)
}

fn is_loopback(uri: &str) -> bool {
    let host = uri.parse::<ClusterUri>().map(|uri| uri.host).unwrap_or_default();
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}
