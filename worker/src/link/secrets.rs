//! The secrets with which this worker authenticates: the configured one, and those that it has generated during a
//! credential rotation.
//!
//! ```text
//! DATA_DIR/secrets     CREDENTIAL NUMBER SECRET     one line per generated secret, newest first
//! ```
//!
//! A new secret is written to disk, next to the one in use, before the cluster learns of it. If the cluster rejects one
//! secret, the worker tries the next. A worker that is killed at any point can therefore still authenticate.

use super::tickets::Tickets;
use crate::data_dir::identity::{primary_and_backup, repair_copies};
use crate::data_dir::{DataDir, replace_file};
use longshore_transport::{Keyring, Secret, Session, make_verifier_with_salt};
use longshore_wire::credential::{NewSecret, OwnSecret};
use longshore_wire::{Code, Digest, Failure, Role, class, encode};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use zeroize::Zeroizing;

/// The number that stands for the configured secret. The numbers assigned by the cluster start at 1.
const CONFIGURED_SECRET_NUMBER: u32 = 0;
/// How often the configured secret's file is checked for changes. It is also checked on every dial.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for registering a new secret with the cluster.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);

/// All secrets of this worker, and which one is in use.
pub(crate) struct Secrets {
    file: PathBuf,
    /// The secret from the worker's configuration.
    configured: Keyring,
    /// The admission tickets, with which this worker can rejoin a cluster that was restored from a snapshot.
    pub(super) tickets: Tickets,
    state: Mutex<SecretsState>,
    /// Signaled when the worker should switch to another secret.
    changes: watch::Sender<()>,
    /// Allows only one renewal at a time.
    renewal_lock: tokio::sync::Mutex<()>,
}

/// The generated secrets, and which secret the worker currently authenticates with.
struct SecretsState {
    /// The secrets that this worker has generated, newest first.
    generated: Vec<GeneratedSecret>,
    /// The number of the secret that is in use or being tried.
    current: u32,
    /// The number of the secret with which the worker is waiting for `node admit`.
    awaiting_admission: Option<u32>,
}

/// The secret that authenticated a session.
#[derive(Debug, Clone, Copy)]
pub(super) struct SessionSecret {
    /// The number that the cluster assigned to the secret, or 0 for the configured secret.
    pub(super) number: u32,
    pub(super) fingerprint: Digest,
}

/// A secret that this worker has generated.
#[derive(Clone)]
struct GeneratedSecret {
    /// The number that the cluster has assigned to this secret, starting at 1.
    number: u32,
    secret: Secret,
    keyring: Keyring,
}

impl GeneratedSecret {
    fn new(number: u32, secret: Secret, credential: &str) -> Self {
        let keyring = Keyring::new(secret.clone(), credential.to_owned());
        Self { number, secret, keyring }
    }
}

impl Secrets {
    /// Loads the generated secrets and repairs their files. Blocking.
    pub(crate) fn open(data_dir: &DataDir, configured: Keyring) -> Self {
        let file = data_dir.secrets_file();
        let credential = configured.credential();
        let generated: Vec<GeneratedSecret> = read_secrets(&file, credential)
            .into_iter()
            .map(|(number, secret)| GeneratedSecret::new(number, secret, credential))
            .collect();
        if !generated.is_empty() {
            repair_copies(&file, format_secrets(credential, &generated).as_bytes());
        }
        let current = generated.first().map_or(CONFIGURED_SECRET_NUMBER, |generated| generated.number);
        let state = Mutex::new(SecretsState { generated, current, awaiting_admission: None });
        let changes = watch::Sender::new(());
        let tickets = Tickets::open(data_dir.root());
        Self { file, configured, tickets, state, changes, renewal_lock: tokio::sync::Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, SecretsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number and keyring of the secret to authenticate with.
    pub(super) fn current(&self) -> (u32, Keyring) {
        let state = self.state();
        match state.generated.iter().find(|generated| generated.number == state.current) {
            Some(generated) => (generated.number, generated.keyring.clone()),
            None => (CONFIGURED_SECRET_NUMBER, self.configured.clone()),
        }
    }

    /// Advances to the next secret after the cluster has rejected one. Returns whether that secret can be tried
    /// immediately. `false` means that all were rejected, and the next attempt starts again with the first.
    pub(super) fn on_rejected(&self, number: u32) -> bool {
        let mut state = self.state();
        if state.current != number {
            return true;
        }
        let order: Vec<u32> =
            state.generated.iter().map(|generated| generated.number).chain([CONFIGURED_SECRET_NUMBER]).collect();
        let next = order.iter().skip_while(|candidate| **candidate != number).nth(1).copied();
        state.awaiting_admission.take_if(|waiting| *waiting == number);
        let next = next.or(state.awaiting_admission);
        state.current = next.unwrap_or(order[0]);
        next.is_some()
    }

    /// Records that the cluster would accept a secret only after `node admit`. The other secrets are tried once,
    /// because the cluster may know one of them. The return value is as for [`Secrets::on_rejected`].
    pub(super) fn on_not_admitted(&self, number: u32) -> bool {
        if self.state().awaiting_admission == Some(number) {
            return false;
        }
        let has_other_secret = self.on_rejected(number);
        self.state().awaiting_admission.get_or_insert(number);
        has_other_secret
    }

    /// Records that the cluster has accepted the current secret.
    pub(super) fn on_accepted(&self) {
        self.state().awaiting_admission = None;
    }

    /// Returns a receiver that is signaled when the worker should reconnect with another secret.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Makes the secret with this number the current one, and signals the connection loop to reconnect.
    fn switch_to(&self, number: u32) {
        self.state().current = number;
        self.changes.send_replace(());
    }

    /// Switches to the configured secret whenever its file changes. Also repeats a failed write of the tickets: without
    /// them, a restart followed by a restore would lock this worker out.
    pub(super) async fn maintain_files(self: Arc<Self>) {
        let mut file_changes = self.configured.subscribe();
        loop {
            tokio::select! {
                Ok(()) = file_changes.changed() => self.switch_to(CONFIGURED_SECRET_NUMBER),
                () = sleep(FILE_POLL_INTERVAL) => self.configured.refresh().await,
            }
            if self.tickets.is_unsaved() {
                let this = Arc::clone(&self);
                // The first failure has been logged.
                let _ = longshore_spawn::spawn_blocking(move || this.tickets.save()).await;
            }
        }
    }

    /// Generates a secret at the owner's request, and switches to it once the cluster has registered it. On failure,
    /// the owner repeats its request.
    pub(super) async fn renew(self: Arc<Self>, session: Session, session_secret: SessionSecret, request: NewSecret) {
        let Ok(_renewal_guard) = self.renewal_lock.try_lock() else { return };
        // A restored cluster may assign the number of the secret in use a second time.
        let number = request.secret.saturating_add(u32::from(request.secret == session_secret.number));
        if self.state().current == number {
            return;
        }
        match self.generate_and_register(&session, number, request).await {
            Ok(()) => {
                tracing::info!("registered a new secret with the cluster; reconnecting with it");
                self.switch_to(number);
            }
            Err(failure) => {
                tracing::warn!(%failure, "cannot register a new secret yet; continuing with the old one")
            }
        }
    }

    /// Generates a secret, writes it to disk, and registers its verifier with the cluster.
    async fn generate_and_register(
        self: &Arc<Self>,
        session: &Session,
        number: u32,
        request: NewSecret,
    ) -> Result<(), Failure> {
        let NewSecret { secret: replaced, salt, iterations } = request;
        let this = Arc::clone(self);
        let generate_task = longshore_spawn::spawn_blocking(move || {
            let secret = Secret::generate();
            let verifier =
                make_verifier_with_salt(&secret, this.configured.credential(), Role::Worker, salt, iterations);
            this.persist(number, secret).map(|()| verifier)
        });
        let write_failure = |error: io::Error| {
            Failure::new(Code::Internal, format!("cannot write {}: {error}; check the disk", self.file.display()))
        };
        let verifier =
            generate_task.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(write_failure)?;
        let verifier = session.peer().key.seal(&encode(&verifier));
        session
            .request(class::OWN_SECRET, encode(&OwnSecret { secret: replaced, verifier }), REGISTER_TIMEOUT)
            .await
            .map(drop)
    }

    /// Persists a new secret together with the one in use. Blocking.
    fn persist(&self, number: u32, secret: Secret) -> io::Result<()> {
        let credential = self.configured.credential();
        let mut generated = vec![GeneratedSecret::new(number, secret, credential)];
        {
            let state = self.state();
            generated.extend(state.generated.iter().find(|generated| generated.number == state.current).cloned());
        }
        let content = format_secrets(credential, &generated);
        replace_file(&self.file, content.as_bytes())?;
        repair_copies(&self.file, content.as_bytes());
        self.state().generated = generated;
        Ok(())
    }
}

/// Reads the secrets that the worker with this data directory has generated for `credential`, newest first.
pub fn generated_secrets(data_dir: &Path, credential: &str) -> Vec<Secret> {
    read_secrets(&data_dir.join("secrets"), credential).into_iter().map(|(_, secret)| secret).collect()
}

/// Formats the content of the secrets file: one line per secret, with the credential name and the secret's number.
fn format_secrets(credential: &str, generated: &[GeneratedSecret]) -> Zeroizing<String> {
    // Allocate the full length up front, because a reallocation would leave copies of the secrets in memory.
    let line_len = |generated: &GeneratedSecret| credential.len() + generated.secret.text().len() + 16;
    let mut text = Zeroizing::new(String::with_capacity(generated.iter().map(line_len).sum()));
    for GeneratedSecret { number, secret, .. } in generated {
        writeln!(text, "{credential} {number} {}", secret.text()).expect("writing to a string cannot fail");
    }
    text
}

/// Reads the union of the secrets in the file and in its backup copy, newest first. If the two differ, only the cluster
/// can tell which is right.
fn read_secrets(file: &Path, credential: &str) -> Vec<(u32, Secret)> {
    let parse = |line: &[u8]| {
        let mut words = std::str::from_utf8(line).ok()?.split_whitespace();
        let matches_credential = words.next() == Some(credential);
        let number = words.next()?.parse::<u32>().ok()?;
        let secret = Secret::from_bytes(words.next()?.as_bytes()).ok()?;
        matches_credential.then_some((number, secret))
    };
    let mut secrets: Vec<(u32, Secret)> = Vec::new();
    for file in primary_and_backup(file) {
        let bytes = Zeroizing::new(fs::read(&file).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %file.display(), %error, "cannot read the worker's generated secrets");
            }
            Vec::new()
        }));
        for (number, secret) in bytes.split(|byte| *byte == b'\n').filter_map(parse) {
            if secrets.iter().all(|(_, existing)| existing.text() != secret.text()) {
                let is_unused = |candidate: &u32| secrets.iter().all(|(taken, _)| taken != candidate);
                let unused_number = (number.max(1)..u32::MAX).find(is_unused);
                if let Some(number) = unused_number {
                    secrets.push((number, secret));
                }
            }
        }
    }
    secrets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loads the secrets in the data directory `dir`, with a fixed configured secret.
    fn open(dir: &Path) -> Arc<Secrets> {
        let configured = Secret::from_bytes(b"the configured secret").unwrap();
        Arc::new(Secrets::open(&DataDir::open(dir).unwrap(), Keyring::new(configured, "worker".to_owned())))
    }

    #[test]
    fn after_restart_secrets_are_tried_newest_first_and_configured_last() {
        let dir = tempfile::tempdir().unwrap();
        let secrets = open(dir.path());
        assert_eq!(secrets.current().0, CONFIGURED_SECRET_NUMBER);
        assert!(!secrets.on_rejected(CONFIGURED_SECRET_NUMBER), "there is no other secret to try");
        for number in 2..5 {
            secrets.persist(number, Secret::generate()).unwrap();
            assert_ne!(secrets.current().0, number, "a secret must not be used before it is registered");
            secrets.switch_to(number);
        }
        secrets.persist(5, Secret::generate()).unwrap();
        let newest = generated_secrets(dir.path(), "worker").remove(0);
        drop(secrets);

        let secrets = open(dir.path());
        let mut tried = vec![secrets.current().0];
        while secrets.on_rejected(*tried.last().unwrap()) {
            tried.push(secrets.current().0);
        }
        assert_eq!(tried, [5, 4, CONFIGURED_SECRET_NUMBER]);
        assert_eq!(secrets.current().0, 5, "the next round starts with the newest secret");
        assert_eq!(secrets.state().generated[0].secret.text(), newest.text());
        assert!(generated_secrets(dir.path(), "another").is_empty());
    }

    #[test]
    fn secret_survives_corruption_of_either_copy() {
        let dir = tempfile::tempdir().unwrap();
        let secret = Secret::generate();
        open(dir.path()).persist(2, secret.clone()).unwrap();
        let truncated = format!("worker 2 {}", &secret.text()[..40]);
        for garbage in [&b""[..], &[0xff; 70], truncated.as_bytes()] {
            for file in primary_and_backup(&dir.path().join("secrets")) {
                fs::write(file, garbage).unwrap();
                let secrets = open(dir.path());
                let expected = Keyring::new(secret.clone(), "worker".to_owned()).fingerprint();
                while secrets.current().1.fingerprint() != expected {
                    assert!(secrets.on_rejected(secrets.current().0), "every secret was tried and none matched");
                }
            }
        }
    }

    #[test]
    fn worker_awaiting_admission_tries_other_secrets_once() {
        let dir = tempfile::tempdir().unwrap();
        open(dir.path()).persist(2, Secret::generate()).unwrap();
        let secrets = open(dir.path());
        assert!(secrets.on_not_admitted(2) && secrets.current().0 == CONFIGURED_SECRET_NUMBER);
        assert!(secrets.on_rejected(CONFIGURED_SECRET_NUMBER) && !secrets.on_not_admitted(2));
        assert_eq!(secrets.current().0, 2);
    }
}
