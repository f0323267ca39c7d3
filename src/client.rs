//! Makes the API client from the global options.

mod find;

use crate::args::Globals;
use crate::output::Progress;
use anyhow::Context as _;
use longshore_api::Client;
use std::path::Path;

/// The default of `api.listen`.
const DEFAULT_ADDRESS: &str = "http://127.0.0.1:8138";

/// A client of the control node that the operator means.
pub(crate) async fn control(globals: &Globals) -> anyhow::Result<Client> {
    let address = match globals.api.clone().filter(|text| !text.is_empty()) {
        None => find::local_node().await?,
        given => given,
    };
    if address.is_none() {
        crate::error::SEARCHED.get_or_init(find::places);
    }
    let client = Client::new(address.as_deref().unwrap_or(DEFAULT_ADDRESS))?.with_timeout(globals.timeout);
    let token = match &globals.token_file {
        Some(path) => {
            let text = longshore_input::read_text(path);
            let text = text.with_context(|| format!("cannot read the token file {}", path.display()))?;
            if longshore_input::trim(&text).is_empty() {
                tracing::warn!(path = %path.display(), "the token file is empty");
            }
            Some(text)
        }
        None => std::env::var("LONGSHORE_TOKEN").ok().filter(|token| !token.is_empty()),
    };
    match token {
        Some(token) => Ok(client.with_token(longshore_input::trim(&token))?),
        None => Ok(client),
    }
}

/// A client of the worker on this machine.
pub(crate) async fn worker(globals: &Globals, socket: Option<&Path>) -> anyhow::Result<Client> {
    let socket = match socket {
        Some(socket) => socket.to_owned(),
        None => find::local_worker().await?,
    };
    Ok(Client::unix(socket).with_timeout(globals.timeout))
}

/// Reads a file and shows the progress.
pub(crate) fn reader(file: std::fs::File, mut progress: Progress) -> impl tokio::io::AsyncRead + Send {
    tokio_util::io::InspectReader::new(tokio::fs::File::from_std(file), move |bytes| progress.add(bytes.len() as u64))
}
