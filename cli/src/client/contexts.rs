//! Saved contexts: one `~/.longshore/contexts/NAME.toml` each, and a file `current` that names the selected one.
//!
//! Each change replaces one file atomically, so concurrent commands need no lock. Error messages never quote a context
//! file, because it contains a token.

use crate::error::{CliError, Exit};
use crate::output::OutputFile;
use crate::running;
use anyhow::Context as _;
use longshore_api::Client;
use longshore_wire::app::check_name;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The name of the file that stores the name of the current context.
const CURRENT_CONTEXT_FILE: &str = "current";

/// Exists from a command that went to `longshore dev` instead of the current context, until a context is selected.
const BYPASSED_FILE: &str = "bypassed";

/// The addresses and credentials for one cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct Context {
    /// The API addresses of the cluster's control nodes.
    pub(crate) api: Vec<String>,
    /// The API access token. Empty until the first login.
    pub(crate) token: String,
    /// PEM certificates that replace the system's trust store.
    pub(crate) ca: Option<String>,
    /// The identity provider that `longshore login` got the token from.
    pub(crate) login: Option<String>,
}

impl Context {
    pub(crate) fn has_static_token(&self) -> bool {
        self.login.is_none() && !self.token.is_empty()
    }

    /// Builds a client without the token, because the command line may override the token.
    pub(crate) fn client(&self) -> Result<Client, longshore_api::Error> {
        let client = Client::with_failover(&self.api)?;
        match &self.ca {
            Some(pem) => client.with_ca(pem.as_bytes()),
            None => Ok(client),
        }
    }
}

/// Returns the name of the current context, if one is selected.
pub(crate) fn current() -> anyhow::Result<Option<String>> {
    // A system service may have no home directory, or one that it cannot read.
    let Ok(dir) = contexts_dir() else { return Ok(None) };
    let path = dir.join(CURRENT_CONTEXT_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let text = longshore_input::read_text(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Some(longshore_input::trim(&text).to_owned()).filter(|name| !name.is_empty()))
}

/// Selects the current context, or clears the selection if `name` is `None`.
pub(crate) fn set_current(name: Option<&str>) -> anyhow::Result<()> {
    let dir = contexts_dir()?;
    match name {
        Some(name) => write_private_file(&dir.join(CURRENT_CONTEXT_FILE), &format!("{name}\n"))?,
        None => remove_if_present(&dir.join(CURRENT_CONTEXT_FILE))?,
    }
    remove_if_present(&dir.join(BYPASSED_FILE))
}

/// Records that a command has gone to `longshore dev` instead of the current context.
pub(crate) fn mark_bypassed() -> anyhow::Result<()> {
    if is_bypassed()? { Ok(()) } else { write_private_file(&contexts_dir()?.join(BYPASSED_FILE), "") }
}

/// Whether a command has gone to `longshore dev` since the current context was selected.
pub(crate) fn is_bypassed() -> anyhow::Result<bool> {
    Ok(contexts_dir()?.join(BYPASSED_FILE).exists())
}

/// Returns the names of all saved contexts, sorted.
pub(crate) fn names() -> anyhow::Result<Vec<String>> {
    let dir = contexts_dir()?;
    let entries = ignore_not_found(fs::read_dir(&dir)).with_context(|| format!("cannot read {}", dir.display()))?;
    let context_name = |entry: fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(".toml")?.to_owned());
    let mut names: Vec<String> = entries.into_iter().flatten().flatten().filter_map(context_name).collect();
    names.retain(|name| check_name("context", name).is_ok());
    names.sort();
    Ok(names)
}

/// Reads the saved context (API addresses, token and certificates) with this name.
pub(crate) fn load(name: &str) -> anyhow::Result<Context> {
    let path = context_path(name)?;
    let text = ignore_not_found(longshore_input::read_text(&path))
        .with_context(|| format!("cannot read {}", path.display()))?;
    let text = text.ok_or_else(|| not_found_error(name))?;
    toml::from_str(&text).map_err(|error| {
        let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
        let path = path.display();
        let line = 1 + before.matches('\n').count();
        anyhow::anyhow!(
            "{path}, line {line}: not a valid context; `longshore context add {name} --replace …` overwrites the file"
        )
    })
}

/// Finds a context that has this address and no static token, the current one if there are several. Such a context belongs to the
/// address as a cookie does; a static token is sent only if its context is selected.
pub(crate) fn find_login(address: &str) -> anyhow::Result<Option<String>> {
    let address = Client::new(address)?.addresses().swap_remove(0);
    let matches = |context: Context| !context.has_static_token() && context.api.contains(&address);
    let mut found = names().unwrap_or_default();
    found.retain(|name| load(name).is_ok_and(matches));
    match current().ok().flatten().filter(|name| found.contains(name)) {
        None if found.len() > 1 => {
            let message =
                format!("several contexts have this address; choose one with --context: {}", found.join(", "));
            Err(CliError::usage(message).into())
        }
        current => Ok(current.or(found.pop())),
    }
}

/// Writes a context to its file in `~/.longshore/contexts`, replacing any with the same name.
pub(crate) fn save(name: &str, context: &Context) -> anyhow::Result<()> {
    write_private_file(&context_path(name)?, &toml::to_string_pretty(context)?)
}

/// Deletes the saved context with this name.
pub(crate) fn remove(name: &str) -> anyhow::Result<()> {
    let path = context_path(name)?;
    let removed =
        ignore_not_found(fs::remove_file(&path)).with_context(|| format!("cannot remove {}", path.display()))?;
    if current()?.as_deref() == Some(name) {
        set_current(None)?;
    }
    Ok(removed.ok_or_else(|| not_found_error(name))?)
}

fn contexts_dir() -> anyhow::Result<PathBuf> {
    Ok(running::user_dir().context("contexts are saved in ~/.longshore, but HOME is not set")?.join("contexts"))
}

fn context_path(name: &str) -> anyhow::Result<PathBuf> {
    check_name("context", name).map_err(CliError::usage)?;
    Ok(contexts_dir()?.join(format!("{name}.toml")))
}

fn write_private_file(path: &Path, text: &str) -> anyhow::Result<()> {
    let dir = contexts_dir()?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    let mut file = OutputFile::create(path)?;
    file.file().write_all(text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
    file.commit(0o600)
}

fn remove_if_present(path: &Path) -> anyhow::Result<()> {
    ignore_not_found(fs::remove_file(path)).map(drop).with_context(|| format!("cannot remove {}", path.display()))
}

/// Maps a `NotFound` error to `None`.
fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn not_found_error(name: &str) -> CliError {
    CliError::new(Exit::NotFound, format!("there is no context '{name}'; see `longshore context list`"))
}
