//! Asks the operator a question on the terminal.

use std::io::{self, IsTerminal as _};

/// Whether somebody can see a question and answer it.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question whose default answer is no.
pub async fn confirm(question: &str) -> anyhow::Result<bool> {
    super::raw_stderr(format!("{question} [y/N] ").as_bytes());
    let answer = longshore_spawn::spawn_blocking(|| io::stdin().lines().next().transpose()).await??;
    Ok(["y", "yes"].contains(&answer.unwrap_or_default().trim().to_lowercase().as_str()))
}
