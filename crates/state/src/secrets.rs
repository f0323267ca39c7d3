//! The sealed values of apps' secrets, and the ids of the keys that seal them. The state never holds plaintext or keys.
//!
//! A secret has one entry for the whole app and one for each selector, and each entry has versions. A **pin** is a
//! revision in that history: it resolves each entry to its newest version at or below the pin.

pub(crate) mod reseal;

use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use imbl::{OrdMap, OrdSet};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Limit on the total size of all versions, which every control node holds in memory.
const QUOTA_BYTES: usize = 64 << 20;
/// The fixed number of bytes that each secret version counts toward the quota, in addition to its value and selector.
const OVERHEAD_BYTES: usize = 256;
/// Maximum number of a secret's selectors other than `label=value`. Each one is evaluated for every task.
const MAX_EXPRESSIONS: usize = 256;

/// An encrypted secret value or webhook target, with the id of the key that encrypted it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// The id of the encryption key.
    pub key: u64,
    /// Nonce and ciphertext.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Identifies one entry of a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretName {
    /// The app, which need not be deployed yet.
    pub app: String,
    /// The name that flows declare.
    pub name: String,
    /// Selects the workers that get this value; empty for the whole app.
    pub selector: String,
}

impl SecretName {
    /// Returns `APP/NAME`.
    pub fn qualified(&self) -> String {
        format!("{}/{}", self.app, self.name)
    }
}

/// One version of a secret's value for one app and selector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretVersion {
    /// The app, name and selector of the secret that this version belongs to.
    pub secret: SecretName,
    /// The revision of the put or removal, which is unique in the cluster.
    pub version: u64,
    /// Creation time in Unix milliseconds.
    pub created_ms: u64,
    /// The encrypted value; `None` if this version records the secret's removal.
    pub value: Option<Sealed>,
}

/// A Raft command that changes the secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretCommand {
    /// Makes `key`, which a majority of the control nodes must have stored, the key that encrypts new values. Has no
    /// effect if the current key is not `replaces`.
    UseKey {
        /// The new key's id.
        key: u64,
        /// The current key, which has been lost; `None` if there is none yet.
        replaces: Option<u64>,
    },
    /// Stores a value and rolls it out. Putting the newest ciphertext again creates no new version.
    Put { secret: SecretName, value: Sealed },
    /// Stores a value to replace a compromised one: erases the secret's earlier values for this selector, and rolls out
    /// the new value without stopping when tasks fail.
    Revoke { secret: SecretName, value: Sealed },
    /// Removes a secret's value for one selector, and rolls out the values that apply to those workers instead.
    Remove(SecretName),
}

/// The secrets of all apps.
#[derive(Debug, Clone, Default)]
pub struct Secrets {
    /// The id of every key that was ever in use, with the current one last.
    pub(crate) keys: Vec<u64>,
    /// The version history of each secret, keyed by app, secret name and scope.
    entries: OrdMap<Key, Arc<Entry>>,
    /// The app, name and scope of each secret that has more than one stored version.
    with_history: OrdSet<Key>,
    /// The total size of all versions, as the quota counts it.
    bytes: usize,
}

/// The key of a secret's entry: app name, secret name and scope.
type Key = (String, String, Scope);

/// The workers that an entry applies to. Most selectors are `label=value`. Those are looked up by a worker's labels, so
/// 10,000 sites cost no more than one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// All workers that run the app.
    App,
    /// The workers on which this label has this value.
    Label(String, String),
    /// The workers that this selector matches.
    Expression(String),
}

/// The versions of one secret for one selector.
#[derive(Debug, Clone)]
struct Entry {
    selector: Selector,
    /// Oldest first; never empty.
    versions: Vec<Arc<SecretVersion>>,
}

impl Secrets {
    /// The id of the key for new values; `None` before its first use.
    pub fn key(&self) -> Option<u64> {
        self.keys.last().copied()
    }

    /// The ids of all keys that were ever in use.
    pub fn keys(&self) -> &[u64] {
        &self.keys
    }

    /// Iterates over the newest version of every entry that is not removed.
    pub fn iter(&self) -> impl Iterator<Item = &SecretVersion> {
        self.entries.values().filter_map(|entry| entry.value_at(u64::MAX))
    }

    /// The newest version of an entry, unless it is removed. Whitespace and quoting in the selector are ignored.
    pub fn newest(&self, secret: &SecretName) -> Option<&SecretVersion> {
        self.entries.get(&self.locate(secret).ok()?.0)?.value_at(u64::MAX)
    }

    /// Whether a secret has any value.
    pub(crate) fn has_value(&self, app: &str, name: &str) -> bool {
        let from = self.entries.range((app.to_owned(), name.to_owned(), Scope::App)..);
        from.take_while(|(key, _)| key.0 == app && key.1 == name).any(|(_, entry)| entry.value_at(u64::MAX).is_some())
    }

    /// Resolves a secret for a worker as of the revision `pin`: the newest value whose selector matches, or else the
    /// app-wide value. If there is none at that revision, returns the first later value, so that a task waiting for it
    /// needs no rollout.
    pub(crate) fn resolve(&self, app: &str, name: &str, node: &Node, pin: u64) -> Option<&SecretVersion> {
        let (sites, whole_app) = self.entries_for(app, name, node);
        let site_value = sites.iter().filter_map(|entry| entry.value_at(pin)).max_by_key(|candidate| candidate.version);
        site_value.or_else(|| whole_app?.value_at(pin)).or_else(|| {
            let later = sites.iter().copied().chain(whole_app).filter_map(|entry| entry.first_after(pin));
            later.min_by_key(|candidate| candidate.version)
        })
    }

    /// Resolves a secret for a worker: the newest value whose selector matches, or else the app-wide value. A version
    /// in `withdrawn` (undone by a rollback) is returned only if there is no other.
    pub(crate) fn resolve_newest(
        &self,
        app: &str,
        name: &str,
        node: &Node,
        withdrawn: &BTreeSet<u64>,
    ) -> Option<&SecretVersion> {
        let (sites, whole_app) = self.entries_for(app, name, node);
        let resolve = |withdrawn: &BTreeSet<u64>| {
            let site_values = sites.iter().filter_map(|entry| entry.newest_except(withdrawn));
            site_values.max_by_key(|candidate| candidate.version).or_else(|| whole_app?.newest_except(withdrawn))
        };
        resolve(withdrawn).or_else(|| resolve(&BTreeSet::new()))
    }

    /// Looks up a version of a secret among the entries that apply to a worker.
    pub(crate) fn find_version(&self, app: &str, name: &str, node: &Node, version: u64) -> Option<&SecretVersion> {
        let (sites, whole_app) = self.entries_for(app, name, node);
        let mut versions = sites.into_iter().chain(whole_app).flat_map(|entry| &entry.versions);
        versions.find(|secret| secret.version == version).map(Arc::as_ref)
    }

    /// Looks up a version of a secret among all its entries.
    pub(crate) fn find_any_version(&self, app: &str, name: &str, version: u64) -> Option<&SecretVersion> {
        let from = self.entries.range((app.to_owned(), name.to_owned(), Scope::App)..);
        let entries = from.take_while(|(key, _)| key.0 == app && key.1 == name);
        entries.flat_map(|(_, entry)| &entry.versions).find(|secret| secret.version == version).map(Arc::as_ref)
    }

    /// The entries of a secret whose selectors match a worker, and the app-wide entry.
    fn entries_for(&self, app: &str, name: &str, node: &Node) -> (Vec<&Entry>, Option<&Entry>) {
        let entry = |scope| self.entries.get(&(app.to_owned(), name.to_owned(), scope)).map(Arc::as_ref);
        let labels = &node.set_labels;
        let by_label = labels.items().filter_map(|label| {
            entry(Scope::Label(label.to_owned(), labels.get(label)?.unwrap_or_default().to_owned()))
        });
        let by_expression = self.expressions(app, name).map(|(_, entry)| entry);
        let sites: Vec<&Entry> =
            by_label.chain(by_expression.filter(|entry| node.matches_trusted(&entry.selector))).collect();
        (sites, entry(Scope::App))
    }

    /// Erases the versions of an entry that are older than `version`.
    pub(crate) fn erase_below(&mut self, secret: &SecretName, version: u64) -> Result<(), Failure> {
        let (key, _) = self.locate(secret)?;
        let versions = self.entries.get(&key).into_iter().flat_map(|entry| &entry.versions);
        let retained = versions.filter(|secret| secret.version >= version).cloned().collect();
        self.replace(&key, retained);
        Ok(())
    }

    /// Whether any entry has more than one version.
    pub(crate) fn has_history(&self) -> bool {
        !self.with_history.is_empty()
    }

    /// Removes old secret versions, except those `in_use` and those that tasks get instead of a withdrawn version. Each
    /// set in `withdrawals` holds versions that a rollback undoes.
    pub(crate) fn prune_unused(&mut self, in_use: &BTreeSet<u64>, withdrawals: &[BTreeSet<u64>]) {
        for key in &self.with_history.clone() {
            let Some(entry) = self.entries.get(key) else { continue };
            let fallbacks = withdrawals.iter().filter_map(|withdrawn| entry.newest_except(withdrawn));
            let mut needed: Vec<u64> = fallbacks.chain(entry.value_at(u64::MAX)).map(|secret| secret.version).collect();
            needed
                .extend(entry.versions.iter().map(|secret| secret.version).filter(|version| in_use.contains(version)));
            self.retain_versions(key, &needed);
        }
    }

    /// Makes `key` the encryption key for new values, if the current key is still `replaces`.
    pub(crate) fn use_key(&mut self, key: u64, replaces: Option<u64>) {
        if self.key() == replaces && replaces != Some(key) {
            self.keys.push(key);
        }
    }

    /// Rejects a value that would exceed the quota or the limit on selectors.
    pub(crate) fn check_limits(&self, secret: &SecretName, value: &Sealed) -> Result<(), Failure> {
        let (key, _) = self.locate(secret)?;
        let is_new_expression = matches!(key.2, Scope::Expression(_)) && !self.entries.contains_key(&key);
        let message = if self.bytes + value.bytes.len() > QUOTA_BYTES {
            format!("secrets are limited to {} MiB in total, including old versions; remove some", QUOTA_BYTES >> 20)
        } else if is_new_expression && self.expressions(&secret.app, &secret.name).count() >= MAX_EXPRESSIONS {
            format!("a secret can have at most {MAX_EXPRESSIONS} selectors other than LABEL=VALUE")
        } else {
            return Ok(());
        };
        Err(Failure::new(Code::TooLarge, message))
    }

    /// Adds a version, which must be newer than all others of its entry.
    pub(crate) fn insert(&mut self, version: SecretVersion) -> Result<(), Failure> {
        let (key, selector) = self.locate(&version.secret)?;
        self.bytes += version.size();
        let entry = self.entries.entry(key.clone()).or_insert_with(|| Arc::new(Entry { selector, versions: vec![] }));
        Arc::make_mut(entry).versions.push(Arc::new(version));
        if entry.has_history() {
            self.with_history.insert(key);
        }
        Ok(())
    }

    /// Removes old versions that are no longer in use. `pins` returns the revisions at which an app's secret is still
    /// resolved.
    pub(crate) fn prune(&mut self, mut pins: impl FnMut(&str, &str) -> Vec<u64>) {
        for key in &self.with_history.clone() {
            let (app, name, _) = key;
            let Some(entry) = self.entries.get(key) else { continue };
            let whole_app = self.entries.get(&(app.clone(), name.clone(), Scope::App));
            let mut needed = Vec::new();
            for pin in pins(app, name) {
                let has_fallback = whole_app.is_some_and(|entry| entry.value_at(pin).is_some());
                let mut resolved = entry.value_at(pin);
                if resolved.is_none() && !has_fallback {
                    resolved = entry.first_after(pin);
                }
                needed.extend(resolved.map(|secret| secret.version));
            }
            needed.extend(entry.value_at(u64::MAX).map(|secret| secret.version));
            self.retain_versions(key, &needed);
        }
    }

    /// Removes the versions of an entry that are not `needed`.
    fn retain_versions(&mut self, key: &Key, needed: &[u64]) {
        let Some(entry) = self.entries.get(key) else { return };
        let mut retained: Vec<Arc<SecretVersion>> = Vec::new();
        for secret in &entry.versions {
            // A removal is needed only while it hides an earlier value.
            let hides_value = secret.value.is_none() && retained.last().is_some_and(|last| last.value.is_some());
            if hides_value || needed.contains(&secret.version) {
                retained.push(Arc::clone(secret));
            }
        }
        if retained.len() < entry.versions.len() {
            self.replace(key, retained);
        }
    }

    /// Removes all versions of an app's secrets, except the secrets with a name in `shared`.
    pub(crate) fn purge(&mut self, app: &str, shared: &BTreeSet<String>) {
        let keys: Vec<Key> =
            self.entries.keys().filter(|key| key.0 == app && !shared.contains(&key.1)).cloned().collect();
        for key in &keys {
            self.replace(key, Vec::new());
        }
    }

    /// Iterates over all versions of all entries, each entry's oldest first.
    pub fn versions(&self) -> impl Iterator<Item = &SecretVersion> {
        self.entries.values().flat_map(|entry| &entry.versions).map(Arc::as_ref)
    }

    /// Whether the secrets are certainly unchanged from `other`, an earlier or later clone.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.entries.ptr_eq(&other.entries) && self.keys == other.keys
    }

    /// Replaces the versions of an entry, and removes the entry if `versions` is empty.
    fn replace(&mut self, key: &Key, versions: Vec<Arc<SecretVersion>>) {
        let Some(old) = self.entries.remove(key) else { return };
        let size = |versions: &[Arc<SecretVersion>]| versions.iter().map(|version| version.size()).sum::<usize>();
        self.bytes = self.bytes - size(&old.versions) + size(&versions);
        let entry = Entry { selector: old.selector.clone(), versions };
        if !entry.has_history() {
            self.with_history.remove(key);
        }
        if !entry.versions.is_empty() {
            self.entries.insert(key.clone(), Arc::new(entry));
        }
    }

    /// Returns the map key and the parsed selector of a secret's entry. Equivalent selectors get the same key.
    fn locate(&self, SecretName { app, name, selector }: &SecretName) -> Result<(Key, Selector), Failure> {
        if selector.is_empty() {
            return Ok(((app.clone(), name.clone(), Scope::App), Selector::default()));
        }
        let selector = Selector::parse_trusted(selector)?;
        let scope = match selector.as_label() {
            Some((label, value)) => Scope::Label(label.to_owned(), value.to_owned()),
            None => match self.expressions(app, name).find(|(_, entry)| entry.selector.is_equivalent(&selector)) {
                Some((key, _)) => key.2.clone(),
                None => Scope::Expression(selector.to_string()),
            },
        };
        Ok(((app.clone(), name.clone(), scope), selector))
    }

    /// Iterates over a secret's entries whose selectors are not of the form `label=value`.
    fn expressions(&self, app: &str, name: &str) -> impl Iterator<Item = (&Key, &Entry)> + use<'_> {
        let app = app.to_owned();
        let name = name.to_owned();
        let from = self.entries.range((app.clone(), name.clone(), Scope::Expression(String::new()))..);
        from.take_while(move |(key, _)| key.0 == app && key.1 == name).map(|(key, entry)| (key, entry.as_ref()))
    }
}

impl Entry {
    /// The newest version at or below the revision `pin`; `None` if there is none or it is a removal.
    fn value_at(&self, pin: u64) -> Option<&SecretVersion> {
        self.versions
            .iter()
            .rfind(|secret| secret.version <= pin)
            .filter(|secret| secret.value.is_some())
            .map(Arc::as_ref)
    }

    /// The newest version that is not in `withdrawn`, the versions undone by a rollback; `None` if there is none or it
    /// is a removal.
    fn newest_except(&self, withdrawn: &BTreeSet<u64>) -> Option<&SecretVersion> {
        let newest = self.versions.iter().rfind(|secret| !withdrawn.contains(&secret.version))?;
        newest.value.is_some().then_some(newest.as_ref())
    }

    /// The first value after both the revision `pin` and the last removal. A task that starts after a removal must not
    /// get the removed value.
    fn first_after(&self, pin: u64) -> Option<&SecretVersion> {
        let later = self.versions.iter().rev().take_while(|secret| secret.version > pin && secret.value.is_some());
        later.last().map(Arc::as_ref)
    }

    /// Whether the entry has more than one version.
    fn has_history(&self) -> bool {
        self.versions.len() > 1
    }
}

impl SecretVersion {
    /// The number of bytes that this version counts toward the secrets quota.
    fn size(&self) -> usize {
        OVERHEAD_BYTES + self.secret.selector.len() + self.value.as_ref().map_or(0, |value| value.bytes.len())
    }
}

impl std::fmt::Display for SecretName {
    /// Formats the name as the arguments of `secret put`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.app, self.name)?;
        if self.selector.is_empty() { Ok(()) } else { write!(f, " --where '{}'", self.selector.replace('\'', r"'\''")) }
    }
}
