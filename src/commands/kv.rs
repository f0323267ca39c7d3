//! `longshore kv`: the key-value store.

mod lease;
mod watch;

use super::{Remote, advise_local, items};
use crate::args::Reading;
use crate::args::kv::{Cas, Delete, Kv, List, Put};
use crate::client::{Call, bytes, path, query};
use crate::error::{Exit, Failed};
use crate::output::{self, Format, Table, cell};
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Method;
use hyper::body::Bytes;
use longshore_wire::kv::MAX_VALUE;
use serde_json::{Value, json};
use std::io::{IsTerminal as _, Read as _};
use std::path::PathBuf;

pub(crate) async fn kv(remote: &Remote, args: Kv) -> anyhow::Result<()> {
    if let Kv::Get { key, .. } = &args
        && key == "watch"
    {
        return Err(Failed::usage(
            "only `kv list` and `kv txn` can read the key 'watch': in the API this path is the watch",
        )
        .into());
    }
    match args {
        Kv::Get { key, reading } => get(remote, &key, reading).await,
        Kv::Put(Put { key, value, lease }) => {
            let value = Bytes::from(read_value(value).await?);
            let path = key_path(&key) + &query(&[("lease", lease.as_deref())]);
            write(remote, &key, || Call::new(Method::PUT, path.clone()).body(bytes(value.clone()))).await
        }
        Kv::Delete(Delete { key, revision }) => {
            let call = || Call::new(Method::DELETE, key_path(&key));
            write(remote, &key, || match revision {
                None => call(),
                Some(revision) => call().header("if-match", &revision.to_string()),
            })
            .await
        }
        Kv::Cas(args) => cas(remote, args).await,
        Kv::List(args) => list(remote, &args).await,
        Kv::Watch(args) => watch::watch(remote, &args).await,
        Kv::Txn { file } => txn(remote, read_file(file).await?).await,
        Kv::Lease(args) => lease::lease(remote, args).await,
    }
}

async fn cas(remote: &Remote, Cas { key, value, revision, expect }: Cas) -> anyhow::Result<()> {
    let value = Bytes::from(read_value(value).await?);
    let call = || Call::new(Method::PUT, key_path(&key)).body(bytes(value.clone()));
    match (revision, expect) {
        (_, Some(expect)) => {
            let (value, encoding) = text_of(&value);
            let put = json!({"put": key, "value": value, "encoding": encoding});
            let wish = Bytes::from(json!({"if": [{"key": key, "value": expect}], "then": [put]}).to_string());
            let call = || Call::new(Method::POST, "/v1/kv/txn").body(bytes(wish.clone()));
            let answer = remote.client.write(call).await?.json().await?;
            if let Some(unmet) = answer["unmet"].as_str() {
                return Err(Failed::new(Exit::Conflict, output::plain(unmet)).into());
            }
            remote.print(&answer["results"][0], |written| said(&key, written))
        }
        (None | Some(0), None) => write(remote, &key, || call().header("if-none-match", "*")).await,
        (Some(revision), None) => write(remote, &key, || call().header("if-match", &revision.to_string())).await,
    }
}

/// Runs a transaction. Its answer is printed even if a condition was false, because the `else` part ran then.
async fn txn(remote: &Remote, wish: Vec<u8>) -> anyhow::Result<()> {
    if wish.trim_ascii().is_empty() {
        return Err(Failed::usage("the input is empty; a transaction is a JSON object").into());
    }
    let wish = Bytes::from(wish);
    let call = || Call::new(Method::POST, "/v1/kv/txn").body(bytes(wish.clone()));
    let answer = remote.client.write(call).await?.json().await?;
    remote.print(&answer, |answer| {
        output::say(&format!("revision {}", cell(&answer["revision"])));
        for result in items(&answer["results"]) {
            output::line(&result.to_string())?;
        }
        Ok(())
    })?;
    match answer["unmet"].as_str() {
        Some(unmet) => Err(Failed::new(Exit::Conflict, output::plain(unmet)).into()),
        None => Ok(()),
    }
}

fn key_path(key: &str) -> String {
    path("/v1/kv/{}", &[key])
}

async fn get(remote: &Remote, key: &str, reading: Reading) -> anyhow::Result<()> {
    let call = Call::get(key_path(key) + &query(&[("consistency", reading.consistency())]));
    let answer = remote.client.open(call).await.map_err(advise_local)?;
    let revision = |name| answer.header(name).and_then(|text| text.parse::<u64>().ok());
    let lease = revision("x-longshore-lease");
    let (revision, created) = (revision("x-longshore-revision"), revision("x-longshore-created-revision"));
    let value = answer.bytes().await?;
    if remote.format != Format::Json {
        output::raw(&value)?;
        // Scripts get the exact bytes; on a terminal, the next prompt needs a new line.
        return if std::io::stdout().is_terminal() && !value.ends_with(b"\n") { output::raw(b"\n") } else { Ok(()) };
    }
    let (text, encoding) = text_of(&value);
    output::json(&json!({
        "key": key,
        "value": text,
        "encoding": encoding,
        "revision": revision,
        "created_revision": created,
        "lease": lease,
    }))
}

/// A value as JSON text, and its encoding.
fn text_of(value: &[u8]) -> (String, &'static str) {
    match std::str::from_utf8(value) {
        Ok(text) => (text.to_owned(), "utf8"),
        Err(_) => (BASE64_STANDARD.encode(value), "base64"),
    }
}

async fn write(remote: &Remote, key: &str, call: impl Fn() -> Call) -> anyhow::Result<()> {
    let answer = remote.client.write(call).await?;
    let revision = answer.header("x-longshore-revision").and_then(|text| text.parse::<u64>().ok());
    let mut written = match answer.json().await? {
        Value::Object(fields) => fields,
        _ => serde_json::Map::new(),
    };
    written.entry("key").or_insert_with(|| key.into());
    if let Some(revision) = revision {
        written.entry("revision").or_insert_with(|| revision.into());
    }
    remote.print(&Value::Object(written), |written| said(key, written))
}

/// Says what a write has done.
fn said(key: &str, written: &Value) -> anyhow::Result<()> {
    let (key, revision) = (output::plain(key), cell(&written["revision"]));
    output::say(&match written["existed"].as_bool() {
        Some(false) => format!("there was no key '{key}'; nothing was changed"),
        Some(true) => format!("deleted '{key}' (revision {revision})"),
        None => format!("set '{key}' (revision {revision})"),
    });
    Ok(())
}

async fn list(remote: &Remote, args: &List) -> anyhow::Result<()> {
    let limit = args.limit.map(|limit| limit.to_string());
    let parameters = [("prefix", Some(&*args.prefix)), ("limit", limit.as_deref()), ("after", args.after.as_deref())];
    let found = remote.read("/v1/kv", &parameters, args.reading).await?;
    remote.print(&found, |found| {
        let mut table = Table::new(&["KEY", "REVISION", "VALUE"], remote.wide());
        let entries = if found.is_array() { found } else { &found["entries"] };
        for entry in items(entries) {
            let value: String = cell(&entry["value"]).chars().take(MAX_CELL).collect();
            table.row(vec![cell(&entry["key"]), cell(&entry["revision"]), value]);
        }
        table.print()?;
        if found["more"] == true {
            output::say("there are more keys; continue with --after LAST_KEY");
        }
        Ok(())
    })
}

/// Characters of a value that a table shows.
const MAX_CELL: usize = 60;

/// Bytes of a transaction that are read at most; the API accepts less.
const MAX_FILE: u64 = 16 * 1024 * 1024;

/// The value; `-` is read from standard input.
async fn read_value(value: String) -> anyhow::Result<Vec<u8>> {
    if value != "-" {
        return Ok(value.into_bytes());
    }
    let reading = tokio::task::spawn_blocking(|| {
        let mut bytes = Vec::new();
        // One byte more than allowed shows that it is too long.
        std::io::stdin().lock().take(MAX_VALUE as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
    });
    let bytes = reading.await?.context("cannot read standard input")?;
    if bytes.len() > MAX_VALUE {
        return Err(Failed::usage(format!("standard input is longer than a value may be ({MAX_VALUE} bytes)")).into());
    }
    Ok(bytes)
}

/// Reads a text file as UTF-8, or standard input for `-`.
async fn read_file(file: PathBuf) -> anyhow::Result<Vec<u8>> {
    let shown = file.display().to_string();
    let reading = tokio::task::spawn_blocking(move || match file.as_os_str() == "-" {
        true => {
            let mut bytes = Vec::new();
            std::io::stdin().lock().take(MAX_FILE).read_to_end(&mut bytes).map(|_| bytes)
        }
        false => std::fs::read(&file),
    });
    let text = reading.await?.and_then(|bytes| longshore_input::decode(&bytes).map(String::into_bytes));
    text.with_context(|| format!("cannot read {shown}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_slashes() {
        assert_eq!(key_path("a/b c"), "/v1/kv/a/b%20c");
    }
}
