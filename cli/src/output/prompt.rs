//! Asks the operator a question on the terminal.

use futures_util::future::BoxFuture;
use longshore_api::Refusal;
use std::io::{self, IsTerminal as _};
use tokio::sync::Mutex;

/// Concurrent requests must not share a question.
static TERMINAL: Mutex<()> = Mutex::const_new(());

/// Whether somebody can see a question and answer it.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Shows the dangers of a refusal, and asks whether to go ahead. Without a terminal, the answer is no.
pub fn accept_dangers(refusal: Refusal) -> BoxFuture<'static, bool> {
    Box::pin(async move {
        if !is_interactive() {
            return false;
        }
        let _terminal = TERMINAL.lock().await;
        for danger in refusal.dangers() {
            super::message(&format!("danger: {}", super::sanitize(&danger.text)));
        }
        confirm("Go ahead anyway?").await.unwrap_or(false)
    })
}

/// Asks a question whose default answer is no.
pub async fn confirm(question: &str) -> anyhow::Result<bool> {
    super::raw_stderr(format!("{question} [y/N] ").as_bytes());
    let answer = longshore_spawn::spawn_blocking(|| io::stdin().lines().next().transpose()).await??;
    Ok(["y", "yes"].contains(&answer.unwrap_or_default().trim().to_lowercase().as_str()))
}
