//! Sends a person to the identity provider, and waits for the browser to return (RFC 8252).
//!
//! A browser on this machine returns to a loopback port. On another machine it ends at an error page, whose address the
//! person pastes.

use crate::error::{CliError, Exit};
use crate::output::{self, sanitize};
use axum::Router;
use axum::extract::RawQuery;
use axum::http::StatusCode;
use axum::routing::get;
use longshore_api::Client;
use longshore_api::login::{self, LoginAuthorization, LoginStarted, StartLogin};
use longshore_http::{Server, Socket};
use longshore_transport::Budget;
use serde::Deserialize;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The port is fixed, because many providers compare the whole redirect URI.
const PORT: u16 = 8137;
const TIMEOUT: Duration = Duration::from_secs(600);
const MAX_CONNECTIONS: usize = 16;
const OTHER_LOGIN: &str = "this address does not belong to the login that `longshore login` waits for";

/// The query with which the browser returns.
#[derive(Deserialize)]
struct Callback {
    state: String,
    code: Option<String>,
    iss: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

impl Callback {
    /// Returns `None` unless the query has this `state`.
    fn parse(query: &str, state: &str) -> Option<Self> {
        serde_urlencoded::from_str(query).ok().filter(|callback: &Self| callback.state == state)
    }
}

/// Lets a person sign in at `provider`, and returns the proof of that.
pub(super) async fn authorize(client: &Client, provider: &str) -> anyhow::Result<LoginAuthorization> {
    let redirect_uri = format!("http://localhost:{PORT}/callback");
    let request = StartLogin { provider: provider.to_owned(), redirect_uri: redirect_uri.clone() };
    let LoginStarted { url, state, code_verifier } = client.call(login::START, []).body(&request).await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await;
    output::message(&format!("Sign in at this address:\n\n  {}\n", sanitize(&url)));
    output::message("If the browser then cannot open localhost, paste its address here.");
    open_browser(&url);
    let wait = async {
        match listener {
            // Standard input may be closed, as in a script.
            Ok(listener) => tokio::select! {
                Some(callback) = serve_callback(listener, state.clone()) => Ok(callback),
                Some(result) = read_callback(&state) => result,
                else => Err(CliError::new(Exit::Failed, "the browser has not returned")),
            },
            Err(error) => {
                let message = format!("cannot listen on port {PORT}: {error}");
                output::message(&format!("warning: {message}; paste the address at which the browser ends"));
                read_callback(&state).await.unwrap_or_else(|| Err(CliError::new(Exit::Failed, message)))
            }
        }
    };
    let timed_out = |_| CliError::new(Exit::TimedOut, "nobody has signed in within 10 minutes");
    match tokio::time::timeout(TIMEOUT, wait).await.map_err(timed_out)?? {
        Callback { code: Some(code), iss, .. } => Ok(LoginAuthorization { code, iss, code_verifier, redirect_uri }),
        Callback { error, error_description, .. } => {
            let reason = sanitize(&Vec::from_iter(error.into_iter().chain(error_description)).join(": "));
            Err(CliError::new(Exit::Unauthenticated, format!("the identity provider refused: {reason}")).into())
        }
    }
}

/// Serves the loopback port until a request has the right state. Any web page can send others, so they change nothing.
async fn serve_callback(listener: TcpListener, state: String) -> Option<Callback> {
    let (sender, mut receiver) = mpsc::channel(1);
    let stop = CancellationToken::new();
    let received = stop.clone();
    let handle = move |RawQuery(query): RawQuery| async move {
        let Some(callback) = Callback::parse(&query.unwrap_or_default(), &state) else {
            return (StatusCode::BAD_REQUEST, OTHER_LOGIN);
        };
        let _ = sender.try_send(callback);
        received.cancel();
        (StatusCode::OK, "You can close this tab. The terminal shows the result.")
    };
    let server = Server {
        socket: Socket::Tcp(listener),
        router: Router::new().route("/callback", get(handle)),
        budget: Budget::new("the login's callback", 1 << 20),
        max_connections: MAX_CONNECTIONS,
        caller_name: None,
    };
    server.serve(stop).await;
    receiver.try_recv().ok()
}

/// Reads a pasted address. Returns `None` at the end of standard input.
async fn read_callback(state: &str) -> Option<Result<Callback, CliError>> {
    let mut lines = BufReader::new(output::async_stdin()).lines();
    loop {
        let line = lines.next_line().await.ok()??;
        let address = longshore_input::trim(&line).split('#').next().unwrap_or_default();
        if let Some((_, query)) = address.split_once('?') {
            match Callback::parse(query, state).filter(|it| it.code.is_some() || it.error.is_some()) {
                Some(callback) => return Some(Ok(callback)),
                None if output::is_interactive() => output::message(OTHER_LOGIN),
                None => return Some(Err(CliError::new(Exit::Unauthenticated, OTHER_LOGIN))),
            }
        }
        output::message(&format!("Paste the whole address, which starts with http://localhost:{PORT}/callback?"));
    }
}

/// Opens the address in a graphical browser, if there is one. A text browser would take over the terminal.
fn open_browser(url: &str) {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let program = match std::env::var("BROWSER") {
        Ok(program) if !program.is_empty() => program,
        _ if is_set("SSH_CONNECTION") => return,
        _ if cfg!(target_os = "macos") => "open".to_owned(),
        _ if is_set("DISPLAY") || is_set("WAYLAND_DISPLAY") => "xdg-open".to_owned(),
        _ => return,
    };
    // The address comes from the control node, and must not name a file or look like an option.
    if longshore_http::client::Url::parse(url).is_ok() {
        let _ = Command::new(program).arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    }
}
