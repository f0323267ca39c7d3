//! `longshore context`: saves and lists contexts. It never contacts a cluster, and never prints a token.

use crate::args::context::{Add, Context as Args};
use crate::client::contexts::{self, Context};
use crate::client::read_token;
use crate::error::{Exit, Failed};
use crate::output::{self, Format, Table, cell};
use anyhow::Context as _;
use longshore_api::Client;
use serde::Serialize;
use serde_json::json;

#[derive(Serialize)]
struct Listed {
    name: String,
    current: bool,
    api: Vec<String>,
    /// Whether it has its own certificates.
    ca: bool,
}

pub(crate) fn context(args: Args, format: Format) -> anyhow::Result<()> {
    let (value, text) = match args {
        Args::List => return list(format),
        Args::Add(args) => {
            add(&args)?;
            let (name, added) = (&args.name, describe(&args.name)?);
            let hint = format!("; use it with --context {name}, or run `longshore context use {name}`");
            (json!(added), format!("saved context '{name}'{}", if added.current { "" } else { &hint }))
        }
        Args::Use { name, none: _ } => {
            name.as_deref().map(contexts::load).transpose()?;
            contexts::set_current(name.as_deref())?;
            if std::env::var_os("LONGSHORE_API").is_some_and(|address| !address.is_empty()) {
                output::say("warning: LONGSHORE_API is set, and overrides the current context");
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

fn add(args: &Add) -> anyhow::Result<()> {
    if !args.replace && contexts::names()?.contains(&args.name) {
        let why = format!("there is a context '{}' already; --replace overwrites it", args.name);
        return Err(Failed::new(Exit::Conflict, why).into());
    }
    let token = read_token(&args.token_file)?;
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let why = format!("{} must contain a token and nothing else", args.token_file.display());
        return Err(Failed::usage(why).into());
    }
    let client = Client::with_failover(args.api.iter().map(|address| address.trim()))?.with_token(&token)?;
    let mut ca = None;
    for path in &args.ca_file {
        let pem = longshore_input::read_pem(path).with_context(|| format!("cannot read {}", path.display()))?;
        client.with_ca(&pem).map_err(|_| Failed::usage(format!("{} has no valid PEM certificate", path.display())))?;
        ca.get_or_insert_with(String::new).push_str(&String::from_utf8_lossy(&pem));
    }
    contexts::save(&args.name, &Context { api: client.addresses(), token, ca })
}

fn describe(name: &str) -> anyhow::Result<Listed> {
    let (Context { api, ca, .. }, current) = (contexts::load(name)?, contexts::current()?);
    Ok(Listed { name: name.to_owned(), current: current.as_deref() == Some(name), api, ca: ca.is_some() })
}

/// A damaged file fails the command, but does not hide the others.
fn list(format: Format) -> anyhow::Result<()> {
    let (mut all, mut result) = (Vec::new(), Ok(()));
    for name in contexts::names()? {
        result = result.and(describe(&name).map(|listed| all.push(listed)));
    }
    print(&all, format).and(result)
}

fn print(all: &[Listed], format: Format) -> anyhow::Result<()> {
    if format == Format::Json {
        return output::json(&all);
    }
    let mut table = Table::new(&["NAME", "CURRENT", "TRUSTS", "API"], format == Format::Wide);
    for Listed { name, current, api, ca } in all {
        let [current, trusts] = [if *current { "yes" } else { "no" }, if *ca { "saved CA" } else { "system" }];
        table.row(vec![cell(name), current.to_owned(), trusts.to_owned(), cell(api)]);
    }
    table.print()
}
