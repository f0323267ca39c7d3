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
use crate::data_folder::identity::{both_copies, repair};
use crate::data_folder::{DataFolder, replace};
use longshore_transport::{Keyring, Secret, Session, verifier_with};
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
const CONFIGURED: u32 = 0;
/// How often the configured secret's file is checked for changes. It is also checked on every dial.
const CHECK: Duration = Duration::from_secs(5);
/// Timeout for registering a new secret with the cluster.
const TELL: Duration = Duration::from_secs(30);

/// All secrets of this worker, and which one is in use.
pub(crate) struct Secrets {
    file: PathBuf,
    configured: Keyring,
    pub(super) tickets: Tickets,
    known: Mutex<Known>,
    /// Signaled when the worker should switch to another secret.
    changes: watch::Sender<()>,
    /// Allows only one renewal at a time.
    making: tokio::sync::Mutex<()>,
}

struct Known {
    /// Newest first.
    own: Vec<Own>,
    /// The number of the secret that is in use or being tried.
    current: u32,
    /// The number of the secret with which the worker is waiting for `node admit`.
    waiting: Option<u32>,
}

/// The secret that authenticated a session.
#[derive(Debug, Clone, Copy)]
pub(super) struct UsedSecret {
    pub(super) number: u32,
    pub(super) fingerprint: Digest,
}

/// A secret that this worker has generated.
#[derive(Clone)]
struct Own {
    number: u32,
    secret: Secret,
    keyring: Keyring,
}

impl Own {
    fn new(number: u32, secret: Secret, credential: &str) -> Self {
        let keyring = Keyring::new(secret.clone(), credential.to_owned());
        Self { number, secret, keyring }
    }
}

impl Secrets {
    /// Loads the generated secrets and repairs their files. Blocking.
    pub(crate) fn open(folder: &DataFolder, configured: Keyring) -> Self {
        let file = folder.secrets();
        let credential = configured.credential();
        let own: Vec<Own> =
            read(&file, credential).into_iter().map(|(number, secret)| Own::new(number, secret, credential)).collect();
        if !own.is_empty() {
            repair(&file, text(credential, &own).as_bytes());
        }
        let current = own.first().map_or(CONFIGURED, |own| own.number);
        let known = Mutex::new(Known { own, current, waiting: None });
        let changes = watch::Sender::new(());
        let tickets = Tickets::open(folder.root());
        Self { file, configured, tickets, known, changes, making: tokio::sync::Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number and keyring of the secret to authenticate with.
    pub(super) fn current(&self) -> (u32, Keyring) {
        let known = self.known();
        match known.own.iter().find(|own| own.number == known.current) {
            Some(own) => (own.number, own.keyring.clone()),
            None => (CONFIGURED, self.configured.clone()),
        }
    }

    /// Advances to the next secret after the cluster has rejected one. Returns whether that secret can be tried
    /// immediately. `false` means that all were rejected, and the next attempt starts again with the first.
    pub(super) fn refused(&self, number: u32) -> bool {
        let mut known = self.known();
        if known.current != number {
            return true;
        }
        let order: Vec<u32> = known.own.iter().map(|own| own.number).chain([CONFIGURED]).collect();
        let next = order.iter().skip_while(|candidate| **candidate != number).nth(1).copied();
        known.waiting.take_if(|waiting| *waiting == number);
        let next = next.or(known.waiting);
        known.current = next.unwrap_or(order[0]);
        next.is_some()
    }

    /// Records that the cluster would accept a secret only after `node admit`. The other secrets are tried once,
    /// because the cluster may know one of them. The return value is as for [`Secrets::refused`].
    pub(super) fn not_admitted(&self, number: u32) -> bool {
        if self.known().waiting == Some(number) {
            return false;
        }
        let has_another = self.refused(number);
        self.known().waiting.get_or_insert(number);
        has_another
    }

    /// Records that the cluster has accepted the current secret.
    pub(super) fn accepted(&self) {
        self.known().waiting = None;
    }

    /// Returns a receiver that is signaled when the worker should reconnect with another secret.
    pub(super) fn changed(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn change_to(&self, number: u32) {
        self.known().current = number;
        self.changes.send_replace(());
    }

    /// Switches to the configured secret whenever its file changes.
    pub(super) async fn follow_file(self: Arc<Self>) {
        let mut file_changes = self.configured.changed();
        loop {
            tokio::select! {
                Ok(()) = file_changes.changed() => self.change_to(CONFIGURED),
                () = sleep(CHECK) => self.configured.refresh().await,
            }
        }
    }

    /// Generates a secret at the owner's request, and switches to it once the cluster has registered it. On failure,
    /// the owner repeats its request.
    pub(super) async fn renew(self: Arc<Self>, session: Session, used: UsedSecret, asked: NewSecret) {
        let Ok(_renewal_guard) = self.making.try_lock() else { return };
        // A restored cluster may assign the number of the secret in use a second time.
        let number = asked.secret.saturating_add(u32::from(asked.secret == used.number));
        if self.known().current == number {
            return;
        }
        match self.make(&session, number, asked).await {
            Ok(()) => {
                tracing::info!("registered a new secret with the cluster; reconnecting with it");
                self.change_to(number);
            }
            Err(failure) => {
                tracing::warn!(%failure, "cannot register a new secret yet; continuing with the old one")
            }
        }
    }

    async fn make(self: &Arc<Self>, session: &Session, number: u32, asked: NewSecret) -> Result<(), Failure> {
        let NewSecret { secret: replaced, salt, iterations } = asked;
        let this = Arc::clone(self);
        let making = tokio::task::spawn_blocking(move || {
            let secret = Secret::generate();
            let verifier = verifier_with(&secret, this.configured.credential(), Role::Worker, salt, iterations);
            this.keep(number, secret).map(|()| verifier)
        });
        let failed = |error: io::Error| {
            Failure::new(Code::Internal, format!("cannot write {}: {error}; check the disk", self.file.display()))
        };
        let verifier = making.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(failed)?;
        let verifier = session.peer().key.seal(&encode(&verifier));
        session.request(class::OWN_SECRET, encode(&OwnSecret { secret: replaced, verifier }), TELL).await.map(drop)
    }

    /// Persists a new secret together with the one in use. Blocking.
    fn keep(&self, number: u32, secret: Secret) -> io::Result<()> {
        let credential = self.configured.credential();
        let mut own = vec![Own::new(number, secret, credential)];
        {
            let known = self.known();
            own.extend(known.own.iter().find(|own| own.number == known.current).cloned());
        }
        let content = text(credential, &own);
        replace(&self.file, content.as_bytes())?;
        repair(&self.file, content.as_bytes());
        self.known().own = own;
        Ok(())
    }
}

/// Reads the secrets that the worker with this data directory has generated for `credential`, newest first.
pub fn own_secrets(data_dir: &Path, credential: &str) -> Vec<Secret> {
    read(&data_dir.join("secrets"), credential).into_iter().map(|(_, secret)| secret).collect()
}

fn text(credential: &str, own: &[Own]) -> Zeroizing<String> {
    // Allocate the full length up front, because a reallocation would leave copies of the secrets in memory.
    let line = |own: &Own| credential.len() + own.secret.text().len() + 16;
    let mut text = Zeroizing::new(String::with_capacity(own.iter().map(line).sum()));
    for Own { number, secret, .. } in own {
        writeln!(text, "{credential} {number} {}", secret.text()).expect("writing to a string cannot fail");
    }
    text
}

/// Reads the union of the secrets in the file and in its backup copy, newest first. If the two differ, only the cluster
/// can tell which is right.
fn read(file: &Path, credential: &str) -> Vec<(u32, Secret)> {
    let parse = |line: &[u8]| {
        let mut words = std::str::from_utf8(line).ok()?.split_whitespace();
        let matches_credential = words.next() == Some(credential);
        let number = words.next()?.parse::<u32>().ok()?;
        let secret = Secret::from_bytes(words.next()?.as_bytes()).ok()?;
        matches_credential.then_some((number, secret))
    };
    let mut found: Vec<(u32, Secret)> = Vec::new();
    for file in both_copies(file) {
        let bytes = Zeroizing::new(fs::read(&file).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %file.display(), %error, "cannot read the worker's generated secrets");
            }
            Vec::new()
        }));
        for (number, secret) in bytes.split(|byte| *byte == b'\n').filter_map(parse) {
            if found.iter().all(|(_, existing)| existing.text() != secret.text()) {
                let is_unused = |candidate: &u32| found.iter().all(|(taken, _)| taken != candidate);
                let unused_number = (number.max(1)..u32::MAX).find(is_unused);
                if let Some(number) = unused_number {
                    found.push((number, secret));
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> Arc<Secrets> {
        let configured = Secret::from_bytes(b"the configured secret").unwrap();
        Arc::new(Secrets::open(&DataFolder::open(dir).unwrap(), Keyring::new(configured, "worker".to_owned())))
    }

    #[test]
    fn after_restart_secrets_are_tried_newest_first_and_configured_last() {
        let dir = tempfile::tempdir().unwrap();
        let secrets = open(dir.path());
        assert_eq!(secrets.current().0, CONFIGURED);
        assert!(!secrets.refused(CONFIGURED), "there is no other secret to try");
        for number in 2..5 {
            secrets.keep(number, Secret::generate()).unwrap();
            assert_ne!(secrets.current().0, number, "a secret must not be used before it is registered");
            secrets.change_to(number);
        }
        secrets.keep(5, Secret::generate()).unwrap();
        let newest = own_secrets(dir.path(), "worker").remove(0);
        drop(secrets);

        let secrets = open(dir.path());
        let mut tried = vec![secrets.current().0];
        while secrets.refused(*tried.last().unwrap()) {
            tried.push(secrets.current().0);
        }
        assert_eq!(tried, [5, 4, CONFIGURED]);
        assert_eq!(secrets.current().0, 5, "the next round starts with the newest secret");
        assert_eq!(secrets.known().own[0].secret.text(), newest.text());
        assert!(own_secrets(dir.path(), "another").is_empty());
    }

    #[test]
    fn secret_survives_corruption_of_either_copy() {
        let dir = tempfile::tempdir().unwrap();
        let secret = Secret::generate();
        open(dir.path()).keep(2, secret.clone()).unwrap();
        let cut = format!("worker 2 {}", &secret.text()[..40]);
        for damage in [&b""[..], &[0xff; 70], cut.as_bytes()] {
            for file in both_copies(&dir.path().join("secrets")) {
                fs::write(file, damage).unwrap();
                let secrets = open(dir.path());
                let right = Keyring::new(secret.clone(), "worker".to_owned()).fingerprint();
                while secrets.current().1.fingerprint() != right {
                    assert!(secrets.refused(secrets.current().0), "every secret was tried and none matched");
                }
            }
        }
    }

    #[test]
    fn worker_awaiting_admission_tries_other_secrets_once() {
        let dir = tempfile::tempdir().unwrap();
        open(dir.path()).keep(2, Secret::generate()).unwrap();
        let secrets = open(dir.path());
        assert!(secrets.not_admitted(2) && secrets.current().0 == CONFIGURED);
        assert!(secrets.refused(CONFIGURED) && !secrets.not_admitted(2));
        assert_eq!(secrets.current().0, 2);
    }
}
