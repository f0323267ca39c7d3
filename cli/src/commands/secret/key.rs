//! `longshore secret key`: saves, loads and rotates the key that encrypts secrets and webhooks.

use super::read_limited;
use crate::args::secret::Key;
use crate::common::Remote;
use crate::error::{CliError, Exit};
use crate::output::{self, OutputFile, sanitize};
use anyhow::Context as _;
use longshore_api::secrets::{self, RotateKeyQuery, SecretKeyRotated};
use serde_json::json;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

/// The prefix of each line in a key file that contains an encryption key for secrets.
const KEY_PREFIX: &str = "lsk_";
/// The maximum number of secrets and webhooks that an error message names.
const MAX_NAMED: usize = 10;

/// Runs a `longshore secret key` subcommand.
pub(super) async fn run(remote: &Remote, args: Key) -> anyhow::Result<()> {
    match args {
        Key::Save { file } => save(remote, &file).await,
        Key::Load { file } => load(remote, &file).await,
        Key::Rotate { resume } => rotate(remote, RotateKeyQuery { resume }).await,
    }
}

/// Adds the keys with which the cluster encrypts secrets to `file`, which gets mode 0600.
async fn save(remote: &Remote, file: &Path) -> anyhow::Result<()> {
    let mut out = OutputFile::create(file)?;
    let downloaded = download(remote).await?;
    let existing = match out.regular_path().map(fs::read) {
        Some(Ok(bytes)) => bytes,
        Some(Err(error)) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot read {}, which may hold earlier keys", file.display()));
        }
        _ => Vec::new(),
    };
    let text = merge(&existing, &downloaded);
    out.file().write_all(text.as_bytes()).with_context(|| format!("cannot write {}", file.display()))?;
    let is_stdout = out.is_stdout();
    out.commit(0o600)?;
    if is_stdout {
        return Ok(());
    }
    let keys = text.matches(KEY_PREFIX).count();
    remote.print(&json!({"file": file.display().to_string(), "saved": true, "keys": keys}), |_| {
        let earlier = if keys > 1 { format!(", which now holds {keys} keys") } else { String::new() };
        output::line(&format!("saved the secret key to {}{earlier}; keep it apart from your snapshots", file.display()))
    })
}

/// Downloads the cluster's keys, one per line.
async fn download(remote: &Remote) -> anyhow::Result<String> {
    let mut response = remote.api.call(secrets::SAVE_KEY, []).send().await?;
    let timeout_message = "the download of the secret key stalled: no data received within --timeout";
    let mut bytes = Vec::new();
    while let Some(chunk) =
        tokio::time::timeout(remote.api.timeout(), response.chunk()).await.context(timeout_message)??
    {
        bytes.extend_from_slice(&chunk);
    }
    String::from_utf8(bytes).context("the downloaded secret key is not text")
}

/// Appends the downloaded keys that a key file lacks. All its lines are kept, because even a damaged key may be
/// recoverable. A file without any key is replaced.
fn merge(existing: &[u8], downloaded: &str) -> String {
    let existing = longshore_input::decode_lossy(existing);
    let mut lines: Vec<&str> = if existing.contains(KEY_PREFIX) { existing.lines().collect() } else { Vec::new() };
    for key in downloaded.lines() {
        if !lines.iter().any(|line| line.trim() == key) {
            lines.push(key);
        }
    }
    lines.join("\n") + "\n"
}

async fn load(remote: &Remote, file: &Path) -> anyhow::Result<()> {
    let bytes =
        if file == Path::new("-") { read_limited(output::stdin()) } else { File::open(file).and_then(read_limited) };
    let bytes = bytes.with_context(|| format!("cannot read {}", file.display()))?;
    remote.print(&remote.api.call(secrets::LOAD_KEY, []).bytes(bytes).await?, |loaded| {
        output::line(&match loaded.key_missing {
            0 => "loaded the secret key".to_owned(),
            count => format!(
                "loaded the secret key; {count} secret values were encrypted with a different key, see `longshore secret list`"
            ),
        })
    })
}

/// Starts or resumes a rotation of the key that encrypts secrets, and repeats the request until no value remains to be
/// re-encrypted.
async fn rotate(remote: &Remote, query: RotateKeyQuery) -> anyhow::Result<()> {
    let mut rotated = remote.api.call(secrets::ROTATE_KEY, []).query(&query).await?;
    while rotated.remaining > 0 {
        output::message(&format!(
            "encrypted {} values with the new key; {} remain",
            rotated.reencrypted, rotated.remaining
        ));
        let next = remote.api.call(secrets::ROTATE_KEY, []).query(&RotateKeyQuery { resume: true }).await;
        let earlier = rotated.reencrypted;
        rotated =
            next.context("the new key is in use, but `longshore secret key rotate --resume` must finish the rotation")?;
        rotated.reencrypted += earlier;
    }
    remote.print(&rotated, |rotated| {
        let key = sanitize(&rotated.key_id);
        output::line(&format!("the secret key is now {key}; values encrypted with it anew: {}", rotated.reencrypted))
    })?;
    Ok(check_complete(&rotated)?)
}

/// Fails if a value is still encrypted with an earlier key, which may be the one that has leaked.
fn check_complete(rotated: &SecretKeyRotated) -> Result<(), CliError> {
    let secrets = rotated.unreadable_secrets.iter().map(|name| format!("secret {name}"));
    let webhooks = rotated.unreadable_webhooks.iter().map(|name| format!("webhook {name}"));
    let mut names: Vec<String> = secrets.chain(webhooks).collect();
    if names.is_empty() {
        return Ok(());
    }
    if names.len() > MAX_NAMED {
        let omitted = names.split_off(MAX_NAMED).len();
        names.push(format!("and {omitted} more"));
    }
    let message = format!(
        "these values are still encrypted with an earlier key, which no reachable control node has: {}. Run `longshore \
         secret key load FILE` and `longshore secret key rotate --resume`, or replace the secrets with `longshore secret \
         put --revoke` and add the webhooks again",
        sanitize(&names.join(", "))
    );
    Err(CliError::new(Exit::Failed, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_every_line_of_a_key_file() {
        let downloaded = "lsk_a\nlsk_b\n";
        assert_eq!(merge(b"", downloaded), downloaded);
        assert_eq!(merge(b"not a key file", downloaded), downloaded);
        assert_eq!(merge(b"# old\r\nlsk_c\r\nlsk_a", downloaded), "# old\nlsk_c\nlsk_a\nlsk_b\n");
        assert_eq!(merge(b"\xff\xfel\0s\0k\0_\0c\0", downloaded), "lsk_c\nlsk_a\nlsk_b\n");
        assert!(merge(b"\x80\nlsk_c", downloaded).ends_with("\nlsk_c\nlsk_a\nlsk_b\n"));
    }
}
