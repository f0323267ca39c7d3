//! Builds the API client from the global options.

pub(crate) mod contexts;
mod find;

use crate::args::Globals;
use crate::error::CliError;
use crate::output::{self, Progress};
use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use longshore_api::Client;
use std::io::IsTerminal as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The default of `api.listen`.
pub(crate) const DEFAULT_ADDRESS: &str = "http://127.0.0.1:8138";

/// Returns a client for the control node that the global options select, with the token and timeout set.
pub fn control_client(globals: &Globals) -> LocalBoxFuture<'_, anyhow::Result<Client>> {
    Box::pin(async move {
        let (client, saved_token) = resolve_target(globals).await?;
        let client = client.with_timeout(globals.timeout).with_confirmation(output::accept_dangers);
        let token = match &globals.token_file {
            Some(path) => {
                let token = read_token(path)?;
                if token.is_empty() {
                    tracing::warn!(path = %path.display(), "the token file is empty");
                }
                Some(token)
            }
            None => match std::env::var("LONGSHORE_TOKEN") {
                Ok(token) if token.is_empty() && saved_token.is_some() => {
                    return Err(empty_variable_error("LONGSHORE_TOKEN", "unset it to use the token of the context"));
                }
                token => token.ok().filter(|token| !token.is_empty()),
            },
        };
        // A worker's socket does need the token.
        let socket = client.address().strip_prefix("unix://").and_then(|path| std::fs::canonicalize(path).ok());
        let is_same = |link: std::path::PathBuf| link.canonicalize().ok() == socket;
        if token.is_some() && socket.is_some() && crate::running::control_sockets().into_iter().any(is_same) {
            output::message(
                "warning: the Unix socket ignores the token, so its scope and site do not limit this command; to apply them, give --api an http:// or https:// address",
            );
        }
        match token.or(saved_token) {
            Some(token) => Ok(client.with_token(longshore_input::trim(&token))?),
            None => Ok(client),
        }
    })
}

/// Creates the error for an environment variable that is set but empty, where ignoring it would select a saved context.
pub(crate) fn empty_variable_error(name: &str, advice: &str) -> anyhow::Error {
    CliError::usage(format!("{name} is empty (is a shell variable unset?); {advice}")).into()
}

/// Reads a token file and trims surrounding whitespace.
pub(crate) fn read_token(path: &Path) -> anyhow::Result<String> {
    // The usual error would quote it.
    if ["lst_", "eyJ"].iter().any(|prefix| path.to_string_lossy().starts_with(prefix)) && !path.exists() {
        return Err(CliError::usage("expected the name of a file, but this is the token itself").into());
    }
    let text = longshore_input::read_text(path);
    let text = text.with_context(|| format!("cannot read the token file {}", path.display()))?;
    Ok(longshore_input::trim(&text).to_owned())
}

/// Selects the API address. Returns a client for it, and the saved token if a context is used.
async fn resolve_target(globals: &Globals) -> anyhow::Result<(Client, Option<String>)> {
    let api_address = globals.api.as_deref().filter(|text| !text.is_empty());
    match (&globals.context, api_address) {
        (Some(name), api_address) => return load_context(name, api_address),
        (None, Some(address)) => match contexts::find_login(address)? {
            Some(name) => return load_context(&name, api_address),
            None => return Ok((Client::new(address)?, None)),
        },
        (None, None) => (),
    }
    let current_context = contexts::current()?;
    // An empty `--api` has been rejected, so the value is that of the environment variable.
    if globals.api.is_some() {
        if let Some(name) = &current_context {
            return Err(empty_variable_error(
                "LONGSHORE_API",
                &format!("to use the current context, add --context {name}"),
            ));
        }
        output::message("warning: LONGSHORE_API is empty, so the control node of this machine is used");
    }
    if let Some(name) = current_context {
        if let Some(dev) = find::dev_node().await? {
            output::message(&format!(
                "using the running `longshore dev`; for the context '{name}', add --context {name}"
            ));
            contexts::mark_bypassed()?;
            return Ok((Client::new(&dev)?, None));
        }
        if contexts::is_bypassed()? {
            return_to_context(&name).await?;
        }
        // Name the context, because the same command targets `longshore dev` whenever that is running.
        if std::io::stderr().is_terminal() {
            output::message(&format!("context: {name}"));
        }
        return load_context(&name, None);
    }
    let mut address = find::local_node().await?;
    if address.is_none() && globals.token_file.is_none() && std::env::var_os("LONGSHORE_TOKEN").is_none() {
        address = find::wait_for_starting_node(&Client::new(DEFAULT_ADDRESS)?, globals.timeout).await?;
    }
    if address.is_none() {
        crate::error::SEARCHED_DIRS.get_or_init(find::searched_dirs);
    }
    Ok((Client::new(address.as_deref().unwrap_or(DEFAULT_ADDRESS))?, None))
}

/// Asks before the first command after `longshore dev` has ended, because it may still be meant for that cluster.
async fn return_to_context(name: &str) -> anyhow::Result<()> {
    let fact = "your last command went to `longshore dev`, which has ended";
    if output::is_interactive() && output::confirm(&format!("{fact}. Return to the context '{name}'?")).await? {
        return contexts::set_current(Some(name));
    }
    let advice =
        format!("to return to the context '{name}', run `longshore context use {name}`, or add --context {name}");
    Err(CliError::usage(format!("{fact}; {advice}")).into())
}

/// Returns the client and token of a saved context. With `api_address`, the client uses only that address.
pub(crate) fn load_context(name: &str, api_address: Option<&str>) -> anyhow::Result<(Client, Option<String>)> {
    let mut context = contexts::load(name)?;
    if let Some(address) = api_address {
        let addresses = Client::new(address)?.addresses();
        // The two options disagree, and following either one could send the command to the wrong cluster.
        if !context.client()?.addresses().contains(&addresses[0]) {
            let reason = format!("{address} (--api or LONGSHORE_API) is not an address of the context '{name}'");
            return Err(CliError::usage(format!("{reason}; use only one of the two")).into());
        }
        context.api = addresses;
    }
    crate::error::ACTIVE_CONTEXT.get_or_init(|| name.to_owned());
    Ok((context.client()?, Some(context.token).filter(|token| !token.is_empty())))
}

/// Returns a client for the local worker's socket.
pub async fn worker_client(globals: &Globals, socket: Option<&Path>) -> anyhow::Result<Client> {
    let socket = match socket {
        Some(socket) => socket.to_owned(),
        None => find::local_worker().await?,
    };
    Ok(Client::unix(socket).with_timeout(globals.timeout))
}

/// Wraps a file in an async reader that updates `progress` as it is read.
pub(crate) fn progress_reader(
    file: std::sync::Arc<std::fs::File>,
    mut offset: u64,
    mut progress: Progress,
) -> impl tokio::io::AsyncRead + Send {
    // The file's own offset may be shared with an interrupted upload.
    let reader =
        crate::output::read_async(move |chunk| file.read_at(chunk, offset).inspect(|count| offset += *count as u64));
    tokio_util::io::InspectReader::new(reader, move |bytes| progress.add(bytes.len() as u64))
}
