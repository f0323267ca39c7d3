//! The secrets with which this worker can prove itself: that of its configuration, and those that it has made for itself while its
//! credential was rotated.
//!
//! ```text
//! DATA_DIR/secrets     CREDENTIAL NUMBER SECRET     a line for each of its own, newest first
//! ```
//!
//! A new secret is on disk before the cluster hears of it, and the one in use stays beside it. When the cluster refuses one, the
//! next is tried. So a worker that is killed at any moment gets in again.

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

/// Number of the configured secret. Those of the cluster begin with 1.
const CONFIGURED: u32 = 0;
/// How often the configured secret's file is checked. Every dial checks it, too.
const CHECK: Duration = Duration::from_secs(5);
/// Time for the cluster to note a new secret.
const TELL: Duration = Duration::from_secs(30);

/// All secrets of this worker.
pub(crate) struct Secrets {
    file: PathBuf,
    configured: Keyring,
    pub(super) tickets: Tickets,
    known: Mutex<Known>,
    /// Another secret shall be used.
    changes: watch::Sender<()>,
    /// One new secret at a time.
    making: tokio::sync::Mutex<()>,
}

struct Known {
    /// Newest first.
    own: Vec<Own>,
    /// Number of the secret that is used, or tried.
    current: u32,
    /// Number of the secret with which the worker waits for `node admit`.
    waiting: Option<u32>,
}

/// The secret that authenticated a session.
#[derive(Debug, Clone, Copy)]
pub(super) struct UsedSecret {
    pub(super) number: u32,
    pub(super) fingerprint: Digest,
}

/// A secret that this worker has made.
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
    /// Reads the worker's own secrets. Blocks.
    pub(crate) fn open(folder: &DataFolder, configured: Keyring) -> Self {
        let (file, credential) = (folder.secrets(), configured.credential());
        let own: Vec<Own> =
            read(&file, credential).into_iter().map(|(number, secret)| Own::new(number, secret, credential)).collect();
        if !own.is_empty() {
            repair(&file, text(credential, &own).as_bytes());
        }
        let current = own.first().map_or(CONFIGURED, |own| own.number);
        let (known, changes) = (Mutex::new(Known { own, current, waiting: None }), watch::Sender::new(()));
        let tickets = Tickets::open(folder.root());
        Self { file, configured, tickets, known, changes, making: tokio::sync::Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The secret to prove now, and its number.
    pub(super) fn current(&self) -> (u32, Keyring) {
        let known = self.known();
        let own = known.own.iter().find(|own| own.number == known.current);
        own.map_or_else(|| (CONFIGURED, self.configured.clone()), |own| (own.number, own.keyring.clone()))
    }

    /// The cluster has refused a secret. Returns whether another one can be tried at once; if not, all were refused, and they are
    /// tried again from the first.
    pub(super) fn refused(&self, number: u32) -> bool {
        let mut known = self.known();
        if known.current != number {
            return true;
        }
        let order: Vec<u32> = known.own.iter().map(|own| own.number).chain([CONFIGURED]).collect();
        let next = order.iter().skip_while(|each| **each != number).nth(1).copied();
        known.waiting.take_if(|waiting| *waiting == number);
        let next = next.or(known.waiting);
        known.current = next.unwrap_or(order[0]);
        next.is_some()
    }

    /// The cluster would accept a secret after `node admit`. The others are tried once, since it may know one of them. Returns as
    /// [`Secrets::refused`].
    pub(super) fn not_admitted(&self, number: u32) -> bool {
        if self.known().waiting == Some(number) {
            return false;
        }
        let has_another = self.refused(number);
        self.known().waiting.get_or_insert(number);
        has_another
    }

    /// The cluster has accepted a secret.
    pub(super) fn accepted(&self) {
        self.known().waiting = None;
    }

    /// Tells when another secret shall be used.
    pub(super) fn changed(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn change_to(&self, number: u32) {
        self.known().current = number;
        self.changes.send_replace(());
    }

    /// Changes to the configured secret whenever its file has changed.
    pub(super) async fn follow_file(self: Arc<Self>) {
        let mut changed = self.configured.changed();
        loop {
            tokio::select! {
                Ok(()) = changed.changed() => self.change_to(CONFIGURED),
                () = sleep(CHECK) => self.configured.refresh().await,
            }
        }
    }

    /// Makes a secret as the owner has asked, and changes to it once the cluster knows it. If that fails, the owner asks again.
    pub(super) async fn renew(self: Arc<Self>, session: Session, used: UsedSecret, asked: NewSecret) {
        let Ok(_making) = self.making.try_lock() else { return };
        // A restored cluster may give out the number of the secret in use again.
        let number = asked.secret.saturating_add(u32::from(asked.secret == used.number));
        if self.known().current == number {
            return;
        }
        match self.make(&session, number, asked).await {
            Ok(()) => {
                tracing::info!("the cluster has a new secret of this worker; connecting with it");
                self.change_to(number);
            }
            Err(failure) => {
                tracing::warn!(%failure, "this worker could not get a new secret yet; it keeps the old one")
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

    /// Stores a new secret, and the one in use. Blocks.
    fn keep(&self, number: u32, secret: Secret) -> io::Result<()> {
        let credential = self.configured.credential();
        let mut own = vec![Own::new(number, secret, credential)];
        {
            let known = self.known();
            own.extend(known.own.iter().find(|own| own.number == known.current).cloned());
        }
        let text = text(credential, &own);
        replace(&self.file, text.as_bytes())?;
        repair(&self.file, text.as_bytes());
        self.known().own = own;
        Ok(())
    }
}

/// The secrets that the worker of this data directory has made for its credential, newest first.
pub fn own_secrets(data_dir: &Path, credential: &str) -> Vec<Secret> {
    read(&data_dir.join("secrets"), credential).into_iter().map(|(_, secret)| secret).collect()
}

fn text(credential: &str, own: &[Own]) -> Zeroizing<String> {
    // With its whole length from the beginning: a text that grows leaves copies of the secrets in memory.
    let line = |own: &Own| credential.len() + own.secret.text().len() + 16;
    let mut text = Zeroizing::new(String::with_capacity(own.iter().map(line).sum()));
    for Own { number, secret, .. } in own {
        writeln!(text, "{credential} {number} {}", secret.text()).expect("writing to a string cannot fail");
    }
    text
}

/// The secrets in the file and in its copy, newest first. Where the two differ, only the cluster can tell which is right.
fn read(file: &Path, credential: &str) -> Vec<(u32, Secret)> {
    let parse = |line: &[u8]| {
        let mut words = std::str::from_utf8(line).ok()?.split_whitespace();
        let is_ours = words.next() == Some(credential);
        let (number, secret) = (words.next()?.parse::<u32>().ok()?, Secret::from_bytes(words.next()?.as_bytes()).ok()?);
        is_ours.then_some((number, secret))
    };
    let mut found: Vec<(u32, Secret)> = Vec::new();
    for file in both_copies(file) {
        let bytes = Zeroizing::new(fs::read(&file).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %file.display(), %error, "cannot read the secrets that this worker has made");
            }
            Vec::new()
        }));
        for (number, secret) in bytes.split(|byte| *byte == b'\n').filter_map(parse) {
            if found.iter().all(|(_, known)| known.text() != secret.text()) {
                let free = (number.max(1)..u32::MAX).find(|free| found.iter().all(|(taken, _)| taken != free));
                found.extend(free.map(|number| (number, secret)));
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
    fn after_a_kill_the_newest_secret_is_tried_then_the_one_before_then_the_configured_one() {
        let dir = tempfile::tempdir().unwrap();
        let secrets = open(dir.path());
        assert_eq!(secrets.current().0, CONFIGURED);
        assert!(!secrets.refused(CONFIGURED), "there is no other one");
        for number in 2..5 {
            secrets.keep(number, Secret::generate()).unwrap();
            assert_ne!(secrets.current().0, number, "not before the cluster knows it");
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
        assert_eq!(secrets.current().0, 5, "they are tried again");
        assert_eq!(secrets.known().own[0].secret.text(), newest.text());
        assert!(own_secrets(dir.path(), "another").is_empty());
    }

    #[test]
    fn a_secret_survives_any_damage_of_one_file() {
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
                    assert!(secrets.refused(secrets.current().0), "all secrets were tried");
                }
            }
        }
    }

    #[test]
    fn a_waiting_worker_tries_its_other_secrets_once() {
        let dir = tempfile::tempdir().unwrap();
        open(dir.path()).keep(2, Secret::generate()).unwrap();
        let secrets = open(dir.path());
        assert!(secrets.not_admitted(2) && secrets.current().0 == CONFIGURED);
        assert!(secrets.refused(CONFIGURED) && !secrets.not_admitted(2));
        assert_eq!(secrets.current().0, 2);
    }
}
