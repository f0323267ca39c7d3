//! `longshore context`: manages saved contexts. It never contacts a cluster and never prints a token.

use crate::args::context::{Add, Context as Args};
use crate::client::contexts::{self, Context};
use crate::client::read_token;
use crate::error::{CliError, Exit};
use crate::output::{self, Format, Table, cell};
use anyhow::Context as _;
use longshore_api::Client;
use serde::Serialize;
use serde_json::json;

/// The printable details of a saved context, which exclude its token.
#[derive(Serialize)]
struct ContextInfo {
    name: String,
    /// Whether this is the context that commands use by default.
    current: bool,
    /// The API addresses of the cluster's control nodes.
    api: Vec<String>,
    /// Whether the context has its own CA certificates.
    ca: bool,
}

/// Runs a `longshore context` subcommand.
pub(crate) fn context(args: Args, format: Format) -> anyhow::Result<()> {
    let (value, text) = match args {
        Args::List => return list(format),
        Args::Add(args) => {
            add(&args)?;
            let name = &args.name;
            let added = describe(name)?;
            let mut text = format!("saved context '{name}'");
            if !added.current {
                text += &format!("; use it with --context {name}, or run `longshore context use {name}`");
            }
            if args.token_file.is_none() {
                text += &format!("\nIt has no token yet: run `longshore login --context {name}`");
            }
            (json!(added), text)
        }
        Args::Use { name, none: _ } => {
            if let Some(name) = &name {
                // Fail if the context is missing or corrupt.
                contexts::load(name)?;
            }
            contexts::set_current(name.as_deref())?;
            if std::env::var_os("LONGSHORE_API").is_some_and(|address| !address.is_empty()) {
                output::message("warning: LONGSHORE_API is set and overrides the current context");
            }
            let text = name.as_ref().map(|name| format!("the current context is '{name}'"));
            (json!({"current": name}), text.unwrap_or_else(|| "there is no current context".to_owned()))
        }
        Args::Remove { name } => {
            contexts::remove(&name)?;
            (json!({"name": name, "removed": true}), format!("removed context '{name}'"))
        }
    };
    if format == Format::Json { output::json(&value) } else { output::line(&text) }
}

/// Runs `longshore context add`: saves the API addresses, token and certificates under a name.
fn add(args: &Add) -> anyhow::Result<()> {
    if !args.replace && contexts::names()?.contains(&args.name) {
        let message = format!("context '{}' already exists; use --replace to overwrite it", args.name);
        return Err(CliError::new(Exit::Conflict, message).into());
    }
    if args.token_file.is_none() && contexts::load(&args.name).is_ok_and(|old| old.has_static_token()) {
        let message = format!("context '{}' has a token; give --token-file, or remove the context first", args.name);
        return Err(CliError::usage(message).into());
    }
    let mut token = String::new();
    if let Some(path) = &args.token_file {
        token = read_token(path)?;
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(CliError::usage(format!("{} must contain a token and nothing else", path.display())).into());
        }
    }
    let client = Client::with_failover(args.api.iter().map(|address| address.trim()))?.with_token(&token)?;
    let mut ca = None;
    for path in &args.ca_file {
        let pem = longshore_input::read_pem(path).with_context(|| format!("cannot read {}", path.display()))?;
        client
            .with_ca(&pem)
            .map_err(|_| CliError::usage(format!("{} has no valid PEM certificate", path.display())))?;
        ca.get_or_insert_with(String::new).push_str(&String::from_utf8_lossy(&pem));
    }
    contexts::save(&args.name, &Context { api: client.addresses(), token, ca, login: None })
}

/// Loads a saved context, and returns its printable details.
fn describe(name: &str) -> anyhow::Result<ContextInfo> {
    let Context { api, ca, .. } = contexts::load(name)?;
    let current = contexts::current()?;
    Ok(ContextInfo { name: name.to_owned(), current: current.as_deref() == Some(name), api, ca: ca.is_some() })
}

/// Lists all contexts. A corrupt context file fails the command, but the other contexts are still printed.
fn list(format: Format) -> anyhow::Result<()> {
    let mut loaded = Vec::new();
    let mut result = Ok(());
    for name in contexts::names()? {
        match describe(&name) {
            Ok(info) => loaded.push(info),
            Err(error) => result = result.and(Err(error)),
        }
    }
    print(&loaded, format).and(result)
}

fn print(entries: &[ContextInfo], format: Format) -> anyhow::Result<()> {
    if format == Format::Json {
        return output::json(&entries);
    }
    let mut table = Table::new(&["NAME", "CURRENT", "TRUSTS", "API"], format == Format::Wide);
    for ContextInfo { name, current, api, ca } in entries {
        let current = if *current { "yes" } else { "no" };
        let trusts = if *ca { "saved CA" } else { "system" };
        table.add_row(vec![cell(name), current.to_owned(), trusts.to_owned(), cell(api)]);
    }
    table.print()
}
